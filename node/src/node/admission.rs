//! The part of the node that limits the requests, scans and background work that it takes on.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use borough_net::load::memory::{Amount, MemoryBudget};
use tokio::sync::Semaphore;

use crate::base::apply_memory::ApplyMemory;
use crate::base::blocking::Scans;
use crate::base::config::Config;
use crate::base::pace::Pacer;
use crate::cluster::traffic::Traffic;

pub(crate) struct Admission {
    pub traffic: Arc<Traffic>,
    pub requests: Semaphore,
    pub proposed_bytes: AtomicU64,
    pub scans: Arc<Scans>,
    pub apply_memory: Arc<ApplyMemory>,
    pub pacer: Arc<Pacer>,
    /// The part of the memory budget that the router in this process leaves to the node.
    pub memory: Arc<MemoryBudget>,
    pub router_memory: Option<Arc<MemoryBudget>>,
}

impl Admission {
    pub fn new(config: &Config, pacer: Arc<Pacer>, router_memory: Option<Arc<MemoryBudget>>) -> Self {
        let of_router = router_memory.as_ref().map_or(0, |budget| budget.max().memory);
        let memory = config.effective_memory_budget_bytes() - of_router;
        Self {
            traffic: Arc::new(Traffic::new(&config.limits)),
            requests: Semaphore::new(config.limits.requests_max),
            proposed_bytes: AtomicU64::new(0),
            scans: Scans::new(),
            apply_memory: ApplyMemory::new(config.buffers().apply_bytes()),
            pacer,
            memory: MemoryBudget::new(Amount { memory, ..Amount::UNLIMITED }),
            router_memory,
        }
    }

    /// Whether bulk writes and sweeps are to take short steps now.
    pub fn gives_way(&self) -> bool {
        self.pacer.gives_way && self.scans.has_company()
    }

    /// Records a caller's read or write of documents, to which background work and scans give way.
    pub fn answered(&self, write: bool, took: Duration) {
        self.pacer.answered(write, took);
        self.scans.note_other_request();
    }
}
