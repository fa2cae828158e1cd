//! The change feed's state in a router. A watcher's progress is all in its token, so any router can continue it.

use std::sync::Arc;

use borough_net::exchange::changes::ChangesError;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::format_time;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::config::LimitsConfig;
use crate::fair::{Client, Slot, Slots};
use crate::http::refusal::Refusal;

pub mod batch;
pub mod cursor;
pub mod feed;
pub mod slices;
mod snapshot;
pub mod tail;

/// Reads in flight for all watchers that are catching up.
const READS_MAX: usize = 256;

/// What all watchers share.
pub struct Watches {
    /// Cancelled at shutdown, to end streams, long polls and tails.
    pub stop: CancellationToken,
    pub tails: Arc<tail::Tails>,
    pub reads: Semaphore,
    slots: Arc<Slots>,
}

impl Watches {
    pub fn new(limits: &LimitsConfig) -> Self {
        Self {
            stop: CancellationToken::new(),
            tails: Arc::default(),
            reads: Semaphore::new(READS_MAX),
            slots: Slots::new(limits.watches_max),
        }
    }

    /// The fraction of `limits.watches-max` in use.
    pub fn used_ratio(&self) -> f64 {
        self.slots.taken() as f64 / self.slots.max() as f64
    }

    /// Counts a stream, long poll or waiting pull until the slot is dropped or goes to a client with fewer.
    ///
    /// # Errors
    /// 503 at the limit, unless another client has more than its share.
    pub fn admit(&self, client: Client) -> Result<Slot, Refusal> {
        let taken = self.slots.take(client, &self.stop);
        if taken.as_ref().is_none_or(|&(_, displaced)| displaced) {
            crate::metrics::refused("watches");
        }
        taken.map(|(slot, _)| slot).ok_or_else(|| self.too_many())
    }

    /// 503 for a client that has its share of the slots.
    pub fn too_many(&self) -> Refusal {
        let detail = "too many open watches, and this caller has its share of them; \
                      use another router, or raise limits.watches-max";
        Refusal::new(ProblemType::Overloaded, detail).limit(self.slots.max())
    }
}

/// 410 for a position that the feed cannot continue from.
pub fn expired(cause: &str) -> Refusal {
    Refusal::new(ProblemType::PositionExpired, cause)
        .detail("start again without the token, and use from=documents to rebuild your copy")
}

/// 409 for the collection `name`.
pub fn not_recorded(name: &str) -> Refusal {
    let detail = format!(
        "changes are not recorded; turn that on with `borough collection changes {name} after` or PUT /admin/v1/collections/{name}"
    );
    Refusal::new(ProblemType::ChangesNotRecorded, detail)
}

/// The problem for a failed read of the collection `name`.
pub fn refusal(error: ChangesError, name: &str) -> Refusal {
    match error {
        ChangesError::Expired { oldest_ms } => {
            let cause = "changes after this position were trimmed (limits.changes-retention, \
                         limits.changes-bytes-max), recording was turned off meanwhile, or a shard was revived \
                         and may have lost changes, in which case you must clear your copy; \
                         a watch of one id also expires once too many other ids' \
                         changes were trimmed to rule out its own";
            let mut problem = expired(cause).into_problem();
            problem.oldest = (oldest_ms > 0).then(|| format_time(oldest_ms));
            problem.into()
        }
        ChangesError::NotRecorded => not_recorded(name),
        ChangesError::Failed(error) => error.into(),
    }
}
