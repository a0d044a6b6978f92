//! Event-sourced accounts: commands become events, the store holds the balances, and a view reads them.
//!
//! Start `kauri dev`, then `cargo run -p kauri-streams --example accounts`. Run it again to see the balances go on.

mod demo;

use std::path::Path;

use kauri_client::Client;
use kauri_streams::{App, Json, Store, Topic, Topology};
use serde::{Deserialize, Serialize};

/// Amounts are cents.
#[derive(Serialize, Deserialize)]
enum Command {
    Deposit(u64),
    Withdraw(u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Event {
    Deposited(u64),
    Withdrawn(u64),
    Refused(u64),
}

const COMMANDS: Topic<String, Json<Command>> = Topic::new("account-commands").or_dead_letter("bad-account-commands");
const EVENTS: Topic<String, Json<Event>> = Topic::new("account-events");
const BALANCES: Store<String, u64> = Store::new("balances");

/// The balance and its event commit together, so the events always add up to the balances.
fn bank(t: &Topology) {
    t.stream(COMMANDS)
        .process_values(BALANCES, |context, account, command| {
            let balance = context.get(&account)?.unwrap_or(0);
            let (cents, changed, event) = match command {
                Command::Deposit(cents) => (cents, balance.checked_add(cents), Event::Deposited(cents)),
                Command::Withdraw(cents) => (cents, balance.checked_sub(cents), Event::Withdrawn(cents)),
            };
            if let Some(balance) = changed {
                context.put(&account, &balance)?;
            }
            context.send(if changed.is_some() { event } else { Event::Refused(cents) });
            Ok(())
        })
        .outputs()
        .to(EVENTS);
}

#[tokio::main]
async fn main() -> demo::Result {
    let (kauri, state) = demo::connect().await?;
    demonstrate(&kauri, &state, kauri_streams::stop_signal()).await.map(drop)
}

pub(crate) async fn demonstrate(kauri: &Client, state: &Path, stop: impl Future) -> demo::Result<Vec<(String, u64)>> {
    demo::create_topics(kauri, &[COMMANDS.name(), EVENTS.name(), "bad-account-commands"]).await?;
    let events = demo::Results::of(kauri, EVENTS).await?;
    let commands = [("ann", Command::Deposit(500)), ("ann", Command::Withdraw(200)), ("bob", Command::Withdraw(1))];
    for (account, command) in commands {
        demo::send(kauri, COMMANDS, account, command).await?;
    }

    let app = App::new("bank", bank).state_directory(state).start(kauri).await?;
    // A service would give a clone of the view to its HTTP handlers.
    let view = app.view(BALANCES);
    let served = async {
        events.print(3).await?;
        // The view shows a commit shortly after consumers can read its output.
        while view.partitions().len() < 3 || app.metrics().processed < 3 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        demo::Result::Ok(view.range(..).collect::<Result<Vec<_>, _>>()?)
    };
    let balances = tokio::select! {
        balances = served => balances?,
        error = app.failed() => return Err(error.into()),
        _ = stop => Vec::new(),
    };
    println!("balances: {balances:?}");
    app.close().await?;
    Ok(balances)
}

#[cfg(test)]
mod tests {
    use kauri_streams::TestDriver;

    use super::*;

    #[test]
    fn an_account_is_never_overdrawn() {
        let mut test = TestDriver::new(bank);
        for command in [Command::Deposit(500), Command::Withdraw(200), Command::Withdraw(301)] {
            test.send(COMMANDS, "ann", command);
        }
        let events = test.receive(EVENTS).into_iter().map(|record| record.value);
        assert_eq!(Vec::from_iter(events), [Event::Deposited(500), Event::Withdrawn(200), Event::Refused(301)]);
        assert_eq!(test.view(BALANCES).get(&"ann".to_owned()), Ok(Some(300)));
    }
}
