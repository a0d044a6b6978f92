//! Bank accounts whose only store is a topic of events. Any number of instances make transfers at the same time.
//!
//! No balance becomes negative, and a transfer acts once however often it is repeated.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use kauri_client::{
    Builder, Bytes, Client, ErrorKind, NewTopic, Position, Subscription, Transactions, partition_of_key,
};

const TOPIC: &str = "accounts";
const PARTITIONS: i32 = 4;
const OPENING_BALANCE: i64 = 100;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [id, from, to, amount] = &arguments[..] else { return Err("usage: bank ID FROM TO AMOUNT".into()) };
    let kauri = Builder::from_env()?.connect().await?;
    let mut bank = Bank::open(&kauri, id).await?;
    println!("{:?}", bank.transfer(Transfer { id, from, to, amount: amount.parse()? }).await?);
    Ok(())
}

#[derive(Clone, Copy)]
struct Transfer<'a> {
    id: &'a str,
    from: &'a str,
    to: &'a str,
    amount: u32,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    Done,
    NotCovered,
}

struct Bank {
    kauri: Client,
    events: Subscription,
    transactions: Transactions,
    balances: BTreeMap<Bytes, i64>,
    /// The ids of all transfers that were read.
    done: BTreeSet<String>,
}

impl Bank {
    /// Each running instance needs a name of its own.
    async fn open(kauri: &Client, instance: &str) -> Result<Self> {
        kauri.admin().ensure_topic(NewTopic::new(TOPIC).partitions(PARTITIONS).config("retention.ms", "-1")).await?;
        Ok(Self {
            kauri: kauri.clone(),
            events: kauri.subscribe(TOPIC).await?,
            transactions: kauri.transactions(&format!("bank-{instance}")).await?,
            balances: BTreeMap::new(),
            done: BTreeSet::new(),
        })
    }

    /// After an error, repeat it with the same id.
    async fn transfer(&mut self, transfer: Transfer<'_>) -> Result<Verdict> {
        loop {
            let read = self.catch_up(transfer.from).await?;
            if self.done.contains(transfer.id) {
                return Ok(Verdict::Done);
            }
            if self.balance(transfer.from) < transfer.amount.into() {
                return Ok(Verdict::NotCovered);
            }
            match self.write(transfer, read).await {
                Ok(()) => return Ok(Verdict::Done),
                Err(error) if error.kind() == ErrorKind::Conflict || error.is_retriable() => {
                    // A random pause, so that two instances do not keep defeating each other.
                    tokio::time::sleep(Duration::from_millis(RandomState::new().hash_one(()) % 20)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn write(
        &mut self,
        Transfer { id, from, to, amount }: Transfer<'_>,
        read: Position,
    ) -> kauri_client::Result<()> {
        let mut transaction = self.transactions.begin().await?;
        transaction.send(TOPIC, format!("-{amount} {id}")).key(from).if_key_unchanged(read).await?;
        // A credit is right whatever the balance is.
        transaction.send(TOPIC, format!("{amount} {id}")).key(to).unconditional().await?;
        transaction.commit().await
    }

    /// Reads the account's partition to its end, and returns the position there.
    async fn catch_up(&mut self, account: &str) -> Result<Position> {
        let partition = partition_of_key(account.as_bytes(), PARTITIONS);
        // These are the high watermarks. A credit may be committed behind a transaction that is still open.
        let offsets = self.kauri.admin().offsets(TOPIC).await?;
        let own = offsets.into_iter().filter(|(index, _)| *index == partition);
        let ends: Vec<_> = own.map(|(_, offsets)| (TOPIC, partition, offsets.end)).collect();
        while let Some(event) = self.events.next_until(&ends).await? {
            let (amount, id) = event.text()?.split_once(' ').ok_or("an event is not AMOUNT ID")?;
            let account = Bytes::copy_from_slice(event.key.as_ref().ok_or("an event has no account")?);
            *self.balances.entry(account).or_insert(OPENING_BALANCE) += amount.parse::<i64>()?;
            self.done.insert(id.to_owned());
        }
        let offset = self.events.position(TOPIC, partition).ok_or("the partition is not read")?;
        Ok(Position { partition, offset })
    }

    fn balance(&self, account: &str) -> i64 {
        self.balances.get(account.as_bytes()).copied().unwrap_or(OPENING_BALANCE)
    }
}

#[cfg(test)]
mod tests {
    use kauri::testing::Cluster;

    use super::*;

    #[tokio::test]
    async fn two_instances_do_not_spend_the_same_money() -> Result<()> {
        let cluster = Cluster::start(1).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        let mut first = Bank::open(&kauri, "1").await?;
        let mut second = Bank::open(&kauri, "2").await?;
        let rent = Transfer { id: "rent", from: "ann", to: "bob", amount: 70 };
        let gift = Transfer { id: "gift", ..rent };

        let stale = second.catch_up("ann").await?;
        assert_eq!(first.transfer(rent).await?, Verdict::Done);
        assert!(second.write(gift, stale).await.is_err());
        assert_eq!(second.transfer(gift).await?, Verdict::NotCovered);
        assert_eq!(second.transfer(rent).await?, Verdict::Done);
        assert_eq!(second.balance("ann"), 30);
        Ok(())
    }
}
