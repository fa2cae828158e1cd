//! The part of the node that limits the requests, scans and background work that it takes on.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use borough_proto::exchange::memory::{Amount, MemoryBudget};
use tokio::sync::Semaphore;

use crate::blocking::Scans;
use crate::config::Config;
use crate::pace::Pacer;
use crate::traffic::Traffic;

pub(crate) struct Admission {
    pub traffic: Arc<Traffic>,
    pub requests: Semaphore,
    pub proposed_bytes: AtomicU64,
    pub scans: Arc<Scans>,
    pub pacer: Arc<Pacer>,
    /// The memory budget of the router in this process. It must be set before the first call of [`Self::memory`].
    pub router_memory: OnceLock<Arc<MemoryBudget>>,
    memory: OnceLock<Arc<MemoryBudget>>,
    /// The budget of the whole process.
    memory_bytes: usize,
}

impl Admission {
    pub fn new(config: &Config, pacer: Arc<Pacer>) -> Self {
        Self {
            traffic: Arc::new(Traffic::new(&config.limits)),
            requests: Semaphore::new(config.limits.requests_max),
            proposed_bytes: AtomicU64::new(0),
            scans: Scans::new(),
            pacer,
            router_memory: OnceLock::new(),
            memory: OnceLock::new(),
            memory_bytes: config.effective_memory_budget_bytes(),
        }
    }

    /// The part of the memory budget that the router in this process leaves to the node.
    pub fn memory(&self) -> &Arc<MemoryBudget> {
        self.memory.get_or_init(|| {
            let router = self.router_memory.get().map_or(0, |budget| budget.max().memory);
            MemoryBudget::new(Amount { memory: self.memory_bytes - router, ..Amount::UNLIMITED })
        })
    }

    /// Records a caller's read or write of documents, to which background work and scans give way.
    pub fn answered(&self, write: bool, took: Duration) {
        self.pacer.answered(write, took);
        self.scans.note_other_request();
    }
}
