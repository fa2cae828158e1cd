//! The progress of a node that is opening its data directory.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::health::conditions::text;

/// A shorter pause is not worth showing.
const STALL_SHOWN_MS: u64 = 10_000;

/// How far a node in the state `starting` has got.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct StartProgress {
    pub node: u64,
    /// What it is doing, in words for people, for example `opening replicas`.
    pub phase: String,
    /// The finished steps of this phase.
    pub done: u64,
    /// All steps of this phase; 0 if their number is unknown.
    pub total: u64,
    /// Since it started; 0 where the operating system does not count.
    pub bytes_read: u64,
    /// The time since it last made progress. At `raft.down-after` the node is `down`.
    pub stalled_ms: u64,
}

/// For example `opening replicas, 25%, 1.50 GiB read`.
impl fmt::Display for StartProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.phase)?;
        if let Some(percent) = self.done.saturating_mul(100).checked_div(self.total) {
            write!(f, ", {}%", percent.min(100))?;
        }
        if self.bytes_read > 0 {
            write!(f, ", {} read", text::bytes(self.bytes_read))?;
        }
        if self.stalled_ms >= STALL_SHOWN_MS {
            write!(f, ", no progress for {}", text::duration(self.stalled_ms / 1000))?;
        }
        Ok(())
    }
}
