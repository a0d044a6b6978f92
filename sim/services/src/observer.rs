//! The test's own client: it creates the topics, writes the input, waits for the services, and reads the result.
//!
//! Invariant: it uses only the SDK's public API, and its machine has no faults.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use futures_util::future::try_join_all;
use kauri_client::{Client, NewRecord, NewTopic, Result, admin::GroupOffsets};
use kauri_sim_client::{rng::Rng, time::Span};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{Run, journal, process::Program};

pub(crate) const NAME: &str = "test";
/// Longer than any run, so that sending an input record never times out with an unknown outcome.
const TIMEOUT: Duration = Duration::from_secs(600);
/// A run ends after two polls this far apart find the services done, so that work after a commit can finish.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

type Condition = Box<dyn Fn(&Run) -> bool>;

#[derive(Default)]
pub(crate) struct Observer {
    pub(crate) topics: Vec<NewTopic>,
    pub(crate) inputs: BTreeMap<String, Vec<NewRecord<'static>>>,
    pub(crate) until: Option<Condition>,
}

#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) has_topics: Cell<bool>,
    /// Instances that have neither finished nor used a consumer group since their last start. Committed offsets say
    /// nothing about their work.
    awaited: RefCell<BTreeSet<&'static str>>,
    /// Why the run has not ended yet.
    pub(crate) obstacle: RefCell<String>,
    pub(crate) result: OnceCell<Run>,
}

impl Progress {
    pub(crate) fn set_awaited(&self, instance: &'static str, is_awaited: bool) {
        if is_awaited {
            self.awaited.borrow_mut().insert(instance);
        } else {
            self.awaited.borrow_mut().remove(instance);
        }
    }
}

struct Group {
    name: String,
    is_rebalancing: bool,
    topics: BTreeSet<String>,
    offsets: GroupOffsets,
}

impl Observer {
    pub(crate) fn into_program(self, seed: u64, duration: Span, progress: Rc<Progress>) -> Program {
        let observer = Rc::new(self);
        Box::new(move || {
            let (observer, progress) = (Rc::clone(&observer), Rc::clone(&progress));
            Box::pin(async move {
                match observer.run(seed, duration, &progress).await {
                    Ok(run) => progress.result.set(run).expect("the observer runs once"),
                    Err(error) => journal::fail("the cluster refused a topic or the input of the test", error),
                }
                Ok(())
            })
        })
    }

    async fn run(&self, seed: u64, duration: Span, progress: &Progress) -> Result<Run> {
        let start = Instant::now();
        let wait_until = |at: Span| sleep_until(start + Duration::from_nanos(at.0));
        let kauri = Client::builder("kauri").client_id(NAME).delivery_timeout(TIMEOUT).connect_lazy()?;
        progress.obstacle.replace("the cluster has not accepted all topics and input".to_owned());
        for topic in &self.topics {
            kauri.admin().timeout(TIMEOUT).ensure_topic(topic.clone()).await?;
        }
        progress.has_topics.set(true);
        for (at, topic, record) in self.schedule(seed, duration) {
            wait_until(at).await;
            kauri.send(topic, record.clone()).enqueue().await?;
        }
        kauri.flush().await?;
        wait_until(duration).await;

        progress.obstacle.replace("the topics cannot be read to their ends; a transaction may be open".to_owned());
        let mut was_done = false;
        loop {
            match self.poll_progress(&kauri, progress).await {
                Ok(run) if was_done => return Ok(run),
                Ok(_) => was_done = true,
                Err(obstacle) => {
                    was_done = false;
                    progress.obstacle.replace(obstacle.to_string());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn schedule(&self, seed: u64, duration: Span) -> Vec<(Span, &str, &NewRecord<'static>)> {
        let mut rng = Rng::new(seed, "input", 0, 0);
        let mut schedule = Vec::new();
        for (topic, records) in &self.inputs {
            let mut times: Vec<Span> = records.iter().map(|_| rng.span(Span::ZERO, duration)).collect();
            times.sort();
            schedule.extend(times.into_iter().zip(records).map(|(at, record)| (at, topic.as_str(), record)));
        }
        schedule.sort_by_key(|(at, ..)| *at);
        schedule
    }

    /// Returns the topics' records if the services are done, or else the reason why they are not.
    async fn poll_progress(&self, kauri: &Client, progress: &Progress) -> Result<Run, Box<dyn std::error::Error>> {
        if let Some(is_done) = &self.until {
            return Ok(Some(read_topics(kauri).await?).filter(is_done).ok_or("the condition of `until` is false")?);
        }
        if let Some(instance) = progress.awaited.borrow().first() {
            let advice = "a service that does neither needs `until`";
            return Err(format!("{instance} has not returned Ok and is in no consumer group; {advice}").into());
        }
        // Read committed offsets before topics, so the topics hold all output for those offsets, even of chained
        // services.
        let groups = read_groups(kauri).await?;
        let run = read_topics(kauri).await?;
        for Group { name, is_rebalancing, topics, offsets } in &groups {
            if *is_rebalancing {
                return Err(format!("group {name} is rebalancing").into());
            }
            // Compare with records, not high watermarks: groups need not commit past markers and aborted records.
            for record in topics.iter().flat_map(|topic| run.records(topic)) {
                let (topic, partition, offset) = (&record.topic, record.partition, record.offset);
                if offsets.get(&(topic.clone(), partition)).is_none_or(|next| *next <= offset) {
                    return Err(format!("group {name} has not committed offset {offset} of {topic}-{partition}").into());
                }
            }
        }
        match self.inputs.keys().find(|input| groups.iter().all(|group| !group.topics.contains(*input))) {
            Some(input) => Err(format!("no consumer group reads {input}; a service without one needs `until`").into()),
            None => Ok(run),
        }
    }
}

async fn read_groups(kauri: &Client) -> Result<Vec<Group>> {
    let mut groups = Vec::new();
    for listing in kauri.admin().list_groups().await? {
        let name = listing.group.to_string();
        let description = kauri.admin().describe_group(&name).await?;
        let offsets = kauri.admin().group_offsets(&name).await?;
        let assigned = description.members.iter().flat_map(|member| &member.assignment);
        let topics = assigned.chain(offsets.keys()).map(|(topic, _)| topic.to_string()).collect();
        groups.push(Group { name, is_rebalancing: description.state.ends_with("Rebalance"), topics, offsets });
    }
    Ok(groups)
}

async fn read_topics(kauri: &Client) -> Result<Run> {
    let read = async |topic: &str| {
        let offsets = kauri.admin().offsets(topic).await?;
        let ends: Vec<_> = offsets.iter().map(|(partition, range)| (topic, *partition, range.end)).collect();
        let (mut subscription, mut records) = (kauri.subscribe(topic).await?, Vec::new());
        while let Some(record) = subscription.next_until(&ends).await? {
            records.push(record);
        }
        records.sort_by_key(|record| (record.partition, record.offset));
        Ok::<_, kauri_client::Error>((topic.to_owned(), records))
    };
    // At once, because on a slow network the topics of one streams application would take 20 s of the services' time.
    let topics = kauri.admin().list_topics().await?;
    let mut run = Run::default();
    run.topics.extend(try_join_all(topics.iter().map(|topic| read(topic))).await?);
    Ok(run)
}
