//! What a backup, a verification or a restore reports while it runs.

use borough_proto::rest::http_api::format_time;
use serde::{Serialize, Serializer};

use crate::NotRestored;
use crate::format::Cut;

pub type Observer<'a> = &'a (dyn Fn(Event) + Sync);

#[derive(Debug, Clone)]
pub enum Event {
    /// A phase with this many steps begins.
    Phase(Phase, usize),
    /// A hash range, a file or an index is done.
    Step,
    /// This many more records were copied.
    Records(usize),
    /// A cut is stored and can be restored.
    Cut(CutSummary),
    /// A standby holds exactly this cut, which was taken at `time_ms`.
    Installed { cut: u64, time_ms: u64 },
    /// Something that the operator should know.
    Notice(String),
    /// Something that may lose data.
    Warning(String),
    /// Something that was asked for is not back. [`restore`](crate::restore()) returns these instead of passing them on.
    NotRestored(NotRestored),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    Documents,
    Changes,
    Verify,
    Restore,
    Indexes,
    Replay,
}

/// A cut. `records` and `bytes` count what it added to its chain.
#[derive(Debug, Clone, Serialize)]
pub struct CutSummary {
    pub cut: u64,
    pub chain: String,
    #[serde(rename = "time", serialize_with = "rfc3339")]
    pub time_ms: u64,
    pub full: bool,
    /// Any moment since the previous cut can be restored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub continuous: bool,
    /// If it is set, a restore replaced collections at this time, and `continuous` holds only for earlier moments.
    #[serde(rename = "continuousUntilMs", skip_serializing_if = "Option::is_none")]
    pub continuous_until_ms: Option<u64>,
    pub collections: Vec<String>,
    /// The collections that the cut lacks because of a restore.
    #[serde(rename = "leftOut", skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
    pub subscriptions: Vec<String>,
    pub records: u64,
    pub bytes: u64,
    /// The fingerprints of the keys that it is encrypted to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// It was read without a private key, so `collections` and `subscriptions` are unknown.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sealed: bool,
    /// For [`RestoreOptions::pin`](crate::RestoreOptions::pin). Only the writer of an encrypted cut reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pin: Option<String>,
}

impl From<&Cut> for CutSummary {
    fn from(cut: &Cut) -> Self {
        Self {
            cut: cut.number,
            chain: cut.chain.clone(),
            time_ms: cut.time_ms,
            full: cut.previous.is_none(),
            continuous: cut.has_times,
            continuous_until_ms: cut.restores.closed_ms,
            left_out: cut.restoring.clone(),
            collections: cut.collections.iter().map(|collection| collection.name.clone()).collect(),
            subscriptions: cut.subscriptions.iter().flatten().map(|found| found.name.clone()).collect(),
            records: cut.files().map(|file| file.records).fold(0, u64::saturating_add),
            bytes: cut.files().map(|file| file.bytes).fold(0, u64::saturating_add),
            keys: cut.keys.clone(),
            sealed: cut.is_sealed(),
            pin: None,
        }
    }
}

pub(crate) fn rfc3339<S: Serializer>(time_ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format_time(*time_ms))
}
