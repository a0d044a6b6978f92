//! The task of a source.
//!
//! Invariant: records and the position after them commit in one transaction, and a task reads the position only after
//! it has fenced its predecessor. So each record arrives once, however many copies of the task run.

use std::time::Duration;

use kauri_client::NewRecord;
use tokio::time::{Instant, timeout_at};

use super::{Task, cluster_error, output::Output};
use crate::{Error, Result, Source, config::Checked};

const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run<S: Source>(task: &Task, config: &mut Checked) -> Result<()> {
    let worker = &task.worker;
    let name = task.id.connector.as_str();
    let start = async {
        let transactions = worker.fence(name).await?;
        let stored = worker.position(name).await?;
        // Offsets are deleted after a stop, under a fence. A task that has missed the stop must not write new ones.
        if !worker.is_current(task).await? {
            std::future::pending::<()>().await;
        }
        let position = stored.as_deref().map(serde_json::from_slice).transpose().map_err(|error| {
            Error::fatal(format!("the stored position is not one of this class ({error}); delete the offsets"))
        })?;
        let origins = position.as_ref().map(S::table_topics);
        Ok::<_, Error>((transactions, stored, origins, S::open(&config.settings, position).await?))
    };
    let (mut transactions, mut stored, origins, mut source) = tokio::select! {
        started = start => started?,
        () = task.stopping() => return Ok(()),
    };
    task.opened();

    let linger = Duration::from_millis(config.settings.integer("linger.ms"));
    let settings = config.settings.clone();
    let mut report_at = Instant::now();
    let mut output = Output::new(task, config, origins).await?;
    loop {
        if report_at <= Instant::now() {
            let mut health = source.health();
            health.warnings.extend(output.warnings().await);
            task.set_health(&settings, health);
            report_at = Instant::now() + HEALTH_INTERVAL;
        }
        let (mut records, mut position) = tokio::select! {
            biased;
            () = task.stopping() => return Ok(()),
            read = timeout_at(report_at, source.read()) => match read {
                Ok(read) => read?,
                Err(_) => continue,
            },
        };
        if records.is_empty() && stored.as_deref() == Some(&to_json(&position)?) {
            tokio::task::yield_now().await;
            continue;
        }
        let mut transaction = transactions.begin().await.map_err(cluster_error)?;
        let deadline = Instant::now() + linger;
        let mut count = 0;
        let mut failure = None;
        output.follow::<S>(&mut transaction, &position).await?;
        while !records.is_empty() {
            count += output.send(&mut transaction, std::mem::take(&mut records)).await?;
            // A timeout alone would never end the transaction of a source that is always ready.
            if Instant::now() < deadline {
                match timeout_at(deadline, source.read()).await {
                    Ok(Ok(read)) => {
                        (records, position) = read;
                        output.follow::<S>(&mut transaction, &position).await?;
                    }
                    Ok(Err(error)) => failure = Some(error),
                    Err(_) => {}
                }
            }
        }
        let json = to_json(&position)?;
        let record = NewRecord::new(&json).key(name).partition(0);
        transaction.send(&worker.topic("offsets"), record).await.map_err(cluster_error)?;
        transaction.commit().await.map_err(cluster_error)?;
        task.committed(count);
        failure.map_or(Ok(()), Err)?;
        source.confirm(&position).await?;
        stored = Some(json.into());
    }
}

fn to_json(position: &impl serde::Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(position).map_err(|error| Error::fatal(format!("the position is not JSON: {error}")))
}
