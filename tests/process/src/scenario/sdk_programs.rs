//! The SDK as a member of a consumer group and as a worker of a share group, as tests/clients/README.md specifies them.

use std::{env, error::Error};

use kauri_client::{Assignor, Client, Event, GroupProtocol, Rebalance};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{feed::runtime, queue::REJECTED_EVERY};

type Outcome = Result<(), Box<dyn Error>>;

fn run(program: impl AsyncFnOnce(&Client, &str, &str, Signal) -> Outcome) {
    let outcome = runtime().block_on(async {
        let terminate = signal(SignalKind::terminate())?;
        let kauri = kauri_client::connect(env::var("KAURI_BOOTSTRAP")?).await?;
        program(&kauri, &env::var("KAURI_TOPIC")?, &env::var("KAURI_GROUP")?, terminate).await
    });
    outcome.expect("the SDK outlasts the loss of one node at a time");
}

pub(super) fn member() {
    run(async |kauri, topic, group, mut terminate| {
        let subscribe = kauri.subscribe(topic).group(group);
        let subscribe = match env::var("KAURI_PROTOCOL").as_deref() {
            Ok("consumer") => subscribe.protocol(GroupProtocol::Consumer),
            _ => subscribe.group_config(|config| config.assignors = vec![Assignor::Range]),
        };
        let mut records = subscribe.await?;
        loop {
            tokio::select! {
                event = records.next_event() => match event.ok_or("the subscription has ended")?? {
                    Event::Record(record) => println!("{} {}", record.partition, record.offset),
                    Event::Rebalance(Rebalance::Lost(_)) => println!("lost"),
                    Event::Rebalance(_) => {}
                },
                _ = terminate.recv() => break,
            }
        }
        Ok(records.close().await?)
    });
}

pub(super) fn worker() {
    run(async |kauri, topic, group, mut terminate| {
        let mut queue = kauri.queue(topic, group).await?;
        loop {
            let jobs = tokio::select! {
                jobs = queue.next_batch(500) => jobs.ok_or("the queue has ended")??,
                _ = terminate.recv() => break,
            };
            let mut acknowledgements = Vec::new();
            for job in jobs {
                let (partition, offset, is_good) = (job.partition, job.offset, job.offset % REJECTED_EVERY != 0);
                println!("got {partition} {offset}");
                acknowledgements.push((partition, offset, is_good, if is_good { job.accept() } else { job.reject() }));
            }
            for (partition, offset, is_good, acknowledgement) in acknowledgements {
                if acknowledgement.await.is_ok() && is_good {
                    println!("accepted {partition} {offset}");
                }
            }
        }
        Ok(queue.close().await?)
    });
}
