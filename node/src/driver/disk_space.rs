//! Tells the core the size and the free space of the data directory's file system.
//!
//! Invariant: the core's thread never queries the file system, because that can block on a slow disk.

use std::{path::PathBuf, time::Duration};

use kauri_core::io::Input;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use super::{
    event::{Events, send_input},
    node::NodeState,
};
use crate::os;

const INTERVAL: Duration = Duration::from_secs(3);

/// Reports the disk space after recovery and on every change. Skips a file system without a size.
pub(super) async fn report(directory: PathBuf, mut state: watch::Receiver<NodeState>, events: Events) {
    if state.wait_for(|state| state.recovered).await.is_err() {
        return;
    }
    let mut reported = None;
    loop {
        let directory = directory.clone();
        if let Ok(Ok(space)) = spawn_blocking(move || os::disk_space(&directory)).await
            && space.total_bytes > 0
            && reported.replace(space) != Some(space)
        {
            send_input(&events, Input::DiskSpace(space));
        }
        sleep(INTERVAL).await;
    }
}
