//! Share groups (KIP-932): acknowledgements, locks, and their administration.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use kauri_client::{
    Client, Error, ErrorCode, ErrorKind, Job, NewRecord, Queue, Result,
    admin::{ConfigResource, GroupType, ShareOffset},
};
use tokio::time::{sleep, timeout};

use super::{STEP_TIMEOUT, await_value, with_topic};

/// Creates a topic, and a group of the same name that starts at its first record.
async fn with_queue(bootstrap: &str, name: &str, partitions: i32, lock_ms: &str) -> Result<Client> {
    let client = with_topic(bootstrap, name, partitions).await?;
    let group = ConfigResource::Group(name.to_owned());
    let (start, lock) = ("share.auto.offset.reset", "share.record.lock.duration.ms");
    client.admin().alter_configs(group.clone(), [(start, Some("earliest")), (lock, Some(lock_ms))]).await?;
    let value = async || Ok(client.admin().describe_configs(group.clone()).await?[lock].value.clone());
    await_value(Some(lock_ms.into()), value).await;
    Ok(client)
}

async fn next(jobs: &mut Queue) -> Result<Job> {
    timeout(STEP_TIMEOUT, jobs.next()).await.expect("a job arrives in time").expect("the queue is open")
}

/// The next job, which must have this value and delivery count.
async fn expect(jobs: &mut Queue, value: &str, delivery_count: u16) -> Result<Job> {
    let job = next(jobs).await?;
    assert_eq!((job.text()?, job.delivery_count()), (value, delivery_count));
    Ok(job)
}

async fn lag(client: &Client, group: &str) -> Result<Option<i64>> {
    Ok(client.admin().share_group_offsets(group).await?.values().map(|offset| offset.lag).sum())
}

pub(super) async fn acknowledgements(bootstrap: &str) -> Result<()> {
    const NAME: &str = "jobs";
    let client = with_queue(bootstrap, NAME, 1, "30000").await?;
    let admin = client.admin();
    client.send_all(NAME, ["a", "b"]).await?;
    // The marker of a transaction takes an offset, which is no job.
    let mut transactions = client.transactions(NAME).await?;
    let mut transaction = transactions.begin().await?;
    transaction.send(NAME, "c").await?;
    transaction.commit().await?;

    let mut jobs = client.queue(NAME, NAME).jobs_max(1).await?;
    expect(&mut jobs, "a", 1).await?.release().await?;
    drop(expect(&mut jobs, "a", 2).await?);
    jobs.flush().await?;
    let (one, other) = (next(&mut jobs).await?, next(&mut jobs).await?);
    let (a, b) = if one.offset == 0 { (one, other) } else { (other, one) };
    assert_eq!((a.delivery_count(), b.delivery_count()), (3, 1), "a dropped job is released");
    a.accept().await?;
    b.reject().await?;
    let held = expect(&mut jobs, "c", 1).await?;

    let group = admin.describe_group(NAME).await?;
    assert_eq!((group.group_type, group.members.len()), (GroupType::Share, 1));
    assert_eq!(group.members[0].assignment, BTreeSet::from_iter(jobs.assignment()));
    assert!(admin.list_groups().await?.iter().any(|it| it.group == NAME && it.group_type == GroupType::Share));
    let error = admin.set_share_group_offsets(NAME, [(NAME, 0, 0)]).await.expect_err("the share group has a member");
    assert_eq!(error.code(), Some(ErrorCode::NonEmptyGroup));
    jobs.close().await?;
    assert_eq!(held.accept().await, Err(Error::Closed));

    let mut jobs = client.queue(NAME, NAME).await?;
    expect(&mut jobs, "c", 2).await?.accept();
    client.send(NAME, "d").await?;
    expect(&mut jobs, "d", 1).await?.accept();
    jobs.close().await?;
    await_value(Some(0), async || lag(&client, NAME).await).await;

    admin.set_share_group_offsets(NAME, [(NAME, 0, 1)]).await?;
    let start = async || Ok(admin.share_group_offsets(NAME).await?.values().map(|it| it.start).collect());
    await_value(vec![Some(1)], start).await;
    let mut jobs = client.queue(NAME, NAME).await?;
    expect(&mut jobs, "b", 1).await?.accept().await?;
    jobs.close().await?;
    admin.delete_share_group_offsets(NAME, [NAME]).await?;
    await_value(None::<ShareOffset>, async || Ok(admin.share_group_offsets(NAME).await?.into_values().next())).await;
    admin.delete_group(NAME).await?;
    assert_eq!(admin.describe_group(NAME).await.expect_err("the group is deleted").kind(), ErrorKind::NotFound);
    client.close().await
}

pub(super) async fn locks(bootstrap: &str) -> Result<()> {
    const NAME: &str = "locks";
    const LOCK: Duration = Duration::from_secs(3);
    let client = with_queue(bootstrap, NAME, 1, &LOCK.as_millis().to_string()).await?;
    client.send_all(NAME, ["quick", "slow", "waiting", "forgotten"]).await?;
    let mut jobs = client.queue(NAME, NAME).await?;
    // After a quick job, the queue fetches the others together.
    expect(&mut jobs, "quick", 1).await?.accept();
    let slow = expect(&mut jobs, "slow", 1).await?;
    let began = Instant::now();
    while began.elapsed() < LOCK + LOCK / 4 {
        sleep(LOCK / 10).await;
        slow.renew().await?;
    }
    slow.accept().await?;
    expect(&mut jobs, "waiting", 1).await?.accept().await?;

    let forgotten = expect(&mut jobs, "forgotten", 1).await?;
    let again = expect(&mut jobs, "forgotten", 2).await?;
    forgotten.release();
    let error = jobs.flush().await.expect_err("the lock has expired");
    assert_eq!((error.kind(), jobs.flush().await), (ErrorKind::NotAssigned, Ok(())));
    again.accept().await?;
    jobs.close().await?;
    client.close().await
}

/// A worker that has finished no job yet locks one, although several brokers have some.
pub(super) async fn slow_worker(bootstrap: &str) -> Result<()> {
    const NAME: &str = "slow-worker";
    let client = with_queue(bootstrap, NAME, 3, "30000").await?;
    client.send_all(NAME, (0..3).map(|partition| NewRecord::new("slow").partition(partition))).await?;
    for _ in 0..3 {
        let mut jobs = client.queue(NAME, NAME).await?;
        expect(&mut jobs, "slow", 1).await?.accept().await?;
        // This would count an attempt for every other job that it had locked.
        jobs.close().await?;
    }
    client.close().await
}

/// More workers than partitions share the jobs. No lock expires, so each job comes once.
pub(super) async fn workers(bootstrap: &str) -> Result<()> {
    const NAME: &str = "workers";
    const JOBS: usize = 50_000;
    let client = with_queue(bootstrap, NAME, 3, "30000").await?;
    let (done, mut results) = tokio::sync::mpsc::unbounded_channel();
    let mut workers = Vec::new();
    for _ in 0..5 {
        let (joining, done) = (client.queue(NAME, NAME), done.clone());
        workers.push(tokio::spawn(async move {
            let mut jobs = joining.await?;
            while let Some(batch) = jobs.next_batch(100).await {
                for job in batch? {
                    done.send(job.text()?.to_owned()).expect("the check waits for its workers");
                    job.accept();
                }
            }
            jobs.close().await
        }));
    }
    let job = |number: usize| NewRecord::new(number.to_string()).key(number.to_string());
    client.send_all(NAME, (0..JOBS).map(job)).await?;
    let mut seen = BTreeSet::new();
    while seen.len() < JOBS {
        let value = timeout(STEP_TIMEOUT, results.recv()).await.expect("a job arrives").expect("the channel is open");
        assert!(seen.insert(value.clone()), "job {value} came twice");
    }
    await_value(Some(0), async || lag(&client, NAME).await).await;
    client.close().await?;
    for worker in workers {
        worker.await.expect("a worker does not panic")?;
    }
    assert_eq!(client.metrics().acknowledgements_confirmed, JOBS as u64);
    Ok(())
}
