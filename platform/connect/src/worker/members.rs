//! The names of the live workers. Each joins one consumer group only to be listed in it, with its name as client id.
//!
//! Invariant: a worker that has not seen itself listed for a session knows no members, and so runs no task.

use std::{collections::BTreeSet, time::Duration};

use kauri_client::{Client, Start};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The others take over the tasks of a worker that has been silent for this long.
pub(super) const SESSION: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Stays in the group. A member must subscribe to something, and `topic` has few records.
pub(super) async fn stay_in_group(client: Client, group: String, topic: String) {
    loop {
        let membership = async {
            let subscribe = client.subscribe(&topic).group(&group).start(Start::Latest);
            let mut records = subscribe.manual_commits().session_timeout(SESSION).await?;
            while records.next().await.transpose()?.is_some() {}
            Ok::<_, kauri_client::Error>(())
        };
        if let Err(error) = membership.await {
            tracing::warn!(group, %error, "cannot join the group of the workers");
        }
        sleep(INTERVAL).await;
    }
}

pub(super) async fn list(client: Client, group: String, name: String, members: watch::Sender<BTreeSet<String>>) {
    let admin = client.admin();
    let mut listed_at = Instant::now();
    let mut unique_at = Instant::now();
    loop {
        let described = timeout(REQUEST_TIMEOUT, admin.describe_group(&group)).await.ok().and_then(Result::ok);
        let names: Vec<_> = described.iter().flat_map(|it| &it.members).map(|it| it.client_id.to_string()).collect();
        let count = names.iter().filter(|listed| **listed == name).count();
        // After a restart, the earlier process is listed for one more session.
        if count <= 1 {
            unique_at = Instant::now();
        } else if unique_at.elapsed() > 2 * SESSION {
            tracing::warn!(name, "another worker has this name and runs the same tasks; give each its own --name");
            unique_at = Instant::now();
        }
        if count > 0 {
            listed_at = Instant::now();
        }
        if count > 0 || listed_at.elapsed() >= SESSION {
            let live = names.into_iter().filter(|_| count > 0).collect();
            if *members.borrow() != live {
                tracing::info!(workers = ?live, "the workers have changed");
                members.send_replace(live);
            }
        }
        sleep(INTERVAL).await;
    }
}
