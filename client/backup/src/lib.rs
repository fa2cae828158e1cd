//! Backup, restore and the warm standby for Borough. They run as a client of the nodes. The [`mod@format`]
//! module describes the files.
//!
//! A *cut* is one moment across all shards. A *chain* is a full backup and the increments that follow it, each of
//! which ends with a cut. Errors are written for operators, and name the cause and the remedy.

mod chains;
mod connection;
mod erasures;
mod event;
pub mod format;
mod hinted;
pub mod in_place;
mod keys;
pub mod restore;
mod standby;
mod storage;
#[cfg(test)]
mod tests;
pub mod verify;
mod worker;

pub use chains::chain::Chain;
pub use chains::plan::{Documents, Point, Side, read_documents};
pub use chains::writer::Writer;
pub use connection::{Connection, connect};
pub use event::{CutSummary, Event, Observer, Phase};
pub use hinted::without_hint;
pub use keys::{BadKeyFile, GeneratedKey, Keys, generate_key};
pub use restore::{NotRestored, RestoreOptions, Restored, restore};
pub use standby::{Promoted, Standby, StandbyState, StandbyStatus};
pub use storage::{Storage, StorageOptions};
pub use verify::{Report, verify};
pub use worker::{BackupOptions, Part, Worker};

fn now_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or_default()
}

/// The cluster's time, which one wrong clock cannot change.
async fn cluster_time_ms(client: &borough_net::exchange::backup::BackupClient) -> anyhow::Result<u64> {
    Ok(Box::pin(client.time_ms()).await?)
}

/// The seconds since `time_ms` by this machine's clock, unless it is in the future.
pub fn seconds_since(time_ms: u64) -> Option<f64> {
    borough_proto::text::age::seconds_since(time_ms, now_ms())
}

/// The time since `time_ms` by this machine's clock, or zero if it is in the future.
pub fn age(time_ms: u64) -> std::time::Duration {
    std::time::Duration::from_millis(now_ms().saturating_sub(time_ms))
}
