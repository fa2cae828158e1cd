//! The waiting pulls of each subscription. Only the first in line asks the nodes, so idle workers cost them little.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub struct Pulls(parking_lot::Mutex<HashMap<u64, Weak<Mutex<()>>>>);

impl Pulls {
    /// The lock that the subscription's waiting pulls queue for.
    pub fn line(&self, subscription: u64) -> Arc<Mutex<()>> {
        let mut lines = self.0.lock();
        lines.retain(|_, line| line.strong_count() > 0);
        let line = lines.get(&subscription).and_then(Weak::upgrade).unwrap_or_default();
        lines.insert(subscription, Arc::downgrade(&line));
        line
    }
}
