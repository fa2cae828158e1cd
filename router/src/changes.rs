//! The change feed's state in a router. A watcher's progress is all in its token, so any router can continue it.

use std::sync::Arc;

use borough_proto::error::ProblemType;
use borough_proto::exchange::changes::ChangesError;
use borough_proto::http_api::format_time;
use borough_proto::problem::ProblemKind;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::config::LimitsConfig;
use crate::http::refusal::Refusal;
use crate::http::room::Room;

pub mod batch;
pub mod cursor;
pub mod feed;
mod snapshot;
pub mod tail;

/// Reads in flight for all watchers that are catching up.
const READS_MAX: usize = 256;

/// What all watchers share.
pub struct Watches {
    /// Cancelled at shutdown, to end streams, long polls and tails.
    pub stop: CancellationToken,
    /// Batches that are waiting to be sent. Separate from other responses, so slow consumers cannot crowd those out.
    pub unsent: Arc<Room>,
    pub tails: Arc<tail::Tails>,
    pub reads: Semaphore,
    slots: Arc<Semaphore>,
    slots_max: usize,
}

impl Watches {
    pub fn new(limits: &LimitsConfig) -> Self {
        let slots_max = limits.watches_max.min(Semaphore::MAX_PERMITS);
        Self {
            stop: CancellationToken::new(),
            unsent: Arc::new(Room::new(limits.answer_bytes_max, batch::UNCOUNTED_BYTES_MAX)),
            tails: Arc::default(),
            reads: Semaphore::new(READS_MAX),
            slots: Arc::new(Semaphore::new(slots_max)),
            slots_max,
        }
    }

    /// The fraction of `limits.watches-max` in use.
    pub fn used_ratio(&self) -> f64 {
        1.0 - self.slots.available_permits() as f64 / self.slots_max as f64
    }

    /// Counts a stream or long poll until the permit is dropped.
    ///
    /// # Errors
    /// 503 at the limit.
    pub fn admit(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            crate::metrics::refused("watches");
            let detail = "too many open watches; use another router, or raise limits.watches-max";
            Refusal::new(ProblemType::Overloaded, detail).limit(self.slots_max)
        })
    }
}

/// 410 for a position that the feed cannot continue from.
pub fn expired(cause: &str) -> Refusal {
    Refusal::new(ProblemKind::POSITION_EXPIRED, cause)
        .detail("start again without the token, and use from=documents to rebuild your copy")
}

/// 409 for the collection `name`.
pub fn not_recorded(name: &str) -> Refusal {
    let detail = format!(
        "changes are not recorded; turn that on with `borough collection changes {name} after` or PUT /admin/v1/collections/{name}"
    );
    Refusal::new(ProblemKind::CHANGES_NOT_RECORDED, detail)
}

/// The problem for a failed read of the collection `name`.
pub fn refusal(error: ChangesError, name: &str) -> Refusal {
    match error {
        ChangesError::Expired { oldest_ms } => {
            let cause = "changes after this position were trimmed (limits.changes-retention, \
                         limits.changes-bytes-max), or recording was turned off meanwhile";
            let mut problem = expired(cause).into_problem();
            problem.oldest = (oldest_ms > 0).then(|| format_time(oldest_ms));
            problem.into()
        }
        ChangesError::NotRecorded => not_recorded(name),
        ChangesError::Failed(error) => error.into(),
    }
}
