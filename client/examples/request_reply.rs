//! Request and reply over two topics. A header with a random id ties each reply to its request.
//!
//! A call returns its own reply or an error. A request may be served twice, or after its call has timed out.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use kauri_client::{Builder, Bytes, Client, Record, Start};
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};
use uuid::Uuid;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const REQUESTS: &str = "shout.requests";
const REPLIES: &str = "shout.replies";
const ID: &str = "correlation-id";

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve"] => serve(Builder::from_env()?.connect().await?).await,
        ["call", text] => {
            let (caller, receiving) = Caller::start(Builder::from_env()?.connect().await?).await?;
            tokio::select! {
                reply = caller.call(text, Duration::from_secs(30)) => println!("{}", reply?.text()?),
                ended = receiving => ended??,
            }
            Ok(())
        }
        _ => Err("usage: request-reply serve | request-reply call TEXT".into()),
    }
}

/// Replies in upper case. Several servers share the partitions of the requests.
async fn serve(kauri: Client) -> Result<()> {
    let mut requests = kauri.subscribe(REQUESTS).group("shouters").await?;
    while let Some(request) = requests.next().await {
        let request = request?;
        // The request counts as processed only after this acknowledgement.
        kauri.send(REPLIES, request.bytes().to_ascii_uppercase()).header(ID, request.header(ID)).await?;
    }
    Ok(())
}

type Waiting = Mutex<BTreeMap<Bytes, oneshot::Sender<Record>>>;

/// Sends requests and awaits their replies. One per process is enough: its clones can call concurrently.
#[derive(Clone)]
struct Caller {
    kauri: Client,
    waiting: Arc<Waiting>,
}

impl Caller {
    /// Spawns a task that receives replies until the client closes. If it fails, calls get no more replies.
    async fn start(kauri: Client) -> Result<(Self, JoinHandle<Result<()>>)> {
        // Without a group every caller sees every reply. Once this returns, no later reply is missed.
        let mut replies = kauri.subscribe(REPLIES).start(Start::Latest).await?;
        let caller = Self { kauri, waiting: Arc::default() };
        let waiting = Arc::clone(&caller.waiting);
        let receiving = tokio::spawn(async move {
            while let Some(reply) = replies.next().await {
                let reply = reply?;
                // Duplicates, late replies and replies to other processes match no waiting call, and are ignored.
                if let Some(call) = reply.header(ID).and_then(|id| waiting.lock().unwrap().remove(&id)) {
                    let _ = call.send(reply);
                }
            }
            Ok(())
        });
        Ok((caller, receiving))
    }

    async fn call(&self, request: &str, wait_max: Duration) -> Result<Record> {
        let id = Bytes::from(Uuid::new_v4().to_string());
        let (sender, reply) = oneshot::channel();
        // Register the call before sending: the reply may arrive before the request is acknowledged.
        self.waiting.lock().unwrap().insert(id.clone(), sender);
        let _entry = RemoveOnDrop(&self.waiting, &id);
        let exchange = async {
            self.kauri.send(REQUESTS, request).header(ID, &id).await?;
            Ok(reply.await?)
        };
        timeout(wait_max, exchange).await.map_err(|_| "no reply in time; the request may still be served")?
    }
}

/// Unregisters a call when it ends, even if its future is dropped.
struct RemoveOnDrop<'a>(&'a Waiting, &'a Bytes);

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        self.0.lock().unwrap().remove(self.1);
    }
}

#[cfg(test)]
mod tests {
    use kauri::testing::Cluster;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn concurrent_calls_get_their_own_replies_while_a_node_dies() -> Result<()> {
        let cluster = Cluster::builder().nodes(3).set("default_partitions", 3).start().await?;
        let connect = || kauri_client::connect(cluster.bootstrap());
        let callers = [Caller::start(connect().await?).await?.0, Caller::start(connect().await?).await?.0];
        tokio::spawn(serve(connect().await?));
        assert_eq!(callers[0].call("first", WAIT_MAX).await?.text()?, "FIRST");
        let leader = cluster.leader(REPLIES, 0).await?;

        let call = |number: usize| {
            let caller = callers[number % 2].clone();
            tokio::spawn(async move { caller.call(&format!("call {number}"), WAIT_MAX).await })
        };
        let calls: Vec<_> = (0..40).map(call).collect();
        for (number, call) in calls.into_iter().enumerate() {
            assert_eq!(call.await??.text()?, format!("CALL {number}"));
            cluster.kill(leader);
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_late_reply_is_not_returned_to_the_next_call() -> Result<()> {
        let cluster = Cluster::start(1).await?;
        let kauri = kauri_client::connect(cluster.bootstrap()).await?;
        let (caller, _) = Caller::start(kauri.clone()).await?;
        assert!(caller.call("early", Duration::from_millis(50)).await.is_err());
        assert!(caller.waiting.lock().unwrap().is_empty());

        tokio::spawn(serve(kauri.clone()));
        assert_eq!(caller.call("next", WAIT_MAX).await?.text()?, "NEXT");
        assert_eq!(kauri.subscribe(REPLIES).await?.next().await.unwrap()?.text()?, "EARLY");
        Ok(())
    }
}

#[cfg(all(test, feature = "simulated"))]
mod simulated {
    use kauri_sim_services::{Outside, Simulation};

    use super::*;

    #[test]
    fn each_call_gets_its_own_reply_or_an_error() {
        const REPLIES_WANTED: usize = 80;
        let replies = Outside::new(Vec::new());
        Simulation::new()
            .topic(REQUESTS, 3)
            .service("server", 2, async |_| serve(Builder::from_env()?.connect().await?).await)
            .service("caller", 2, async move |_| -> Result<()> {
                let (caller, _receiving) = Caller::start(Builder::from_env()?.connect().await?).await?;
                loop {
                    let request = format!("call {}", Uuid::new_v4());
                    if let Ok(reply) = caller.call(&request, Duration::from_secs(3)).await {
                        replies.call_sync(|replies| replies.push((request, reply)))?;
                    }
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            })
            .until(move |_| replies.lock().len() >= REPLIES_WANTED)
            .check(|_| {
                for (request, reply) in replies.lock().iter() {
                    assert_eq!(reply.text().unwrap(), request.to_uppercase());
                }
            });
    }
}
