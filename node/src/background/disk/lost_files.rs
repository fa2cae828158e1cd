//! Looks for deleted and replaced files every second, and has them restored (I17). See `borough_node_storage::keeper`.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::store::Engine as _;

use crate::background::ticker;
use crate::base::pause::Pause;
use crate::node::{Disk, Node};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// An attempt that failed may have read all the data, so the next one waits longer than usual.
const PAUSE: Pause = Pause { times: 4, min: Duration::ZERO, max: Duration::MAX };

pub(crate) async fn run(node: Arc<Node>) {
    // The engine has its own loop, because copying a database can take minutes.
    futures::future::join(repeat(&node, restore_log_and_small_files), repeat(&node, restore_engine)).await;
}

/// Restores lost files for the last time, when the node stops. Blocks. Closing the log then waits for its files.
pub(crate) fn restore_all(disk: &Disk) {
    restore_log_and_small_files(disk);
    restore_engine(disk);
}

async fn repeat(node: &Arc<Node>, restore: fn(&Disk) -> bool) {
    let mut ticks = ticker(CHECK_EVERY);
    while node.stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let (node, started) = (Arc::clone(node), tokio::time::Instant::now());
        if let Ok(false) = crate::base::blocking::run(move || restore(&node.disk)).await {
            ticks.reset_after(CHECK_EVERY + PAUSE.after(started.elapsed()));
        }
    }
}

fn restore_log_and_small_files(disk: &Disk) -> bool {
    disk.wal.restore_files();
    disk.dir.keeper().restore_small_files()
}

fn restore_engine(disk: &Disk) -> bool {
    disk.engine.restore_files(disk.dir.keeper())
}
