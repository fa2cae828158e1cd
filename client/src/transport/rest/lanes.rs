//! Lanes for reads by key. A request gives its lane back when it ends, or has become slow.
//!
//! That needs no timer of the request's, because its caller may stop polling it, as a buffered stream does.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::health::lock;

const LANES: usize = 8;
const HELD_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Lanes {
    /// When each is free at the latest.
    held_until: Mutex<[Option<Instant>; LANES]>,
    /// Held by the first of those that wait.
    queue: tokio::sync::Mutex<()>,
    freed: Notify,
}

pub(super) struct Lane<'a> {
    lanes: &'a Lanes,
    until: Instant,
}

impl Lanes {
    /// A free lane that nobody waits for.
    pub fn try_acquire(&self) -> Option<Lane<'_>> {
        let _first = self.queue.try_lock().ok()?;
        self.take().ok()
    }

    pub async fn acquire(&self) -> Lane<'_> {
        let _first = self.queue.lock().await;
        loop {
            match self.take() {
                Ok(lane) => return lane,
                Err(free_at) => drop(timeout_at(free_at, self.freed.notified()).await),
            }
        }
    }

    /// A lane, or the time at which one is free.
    fn take(&self) -> Result<Lane<'_>, Instant> {
        let now = Instant::now();
        let mut all = lock(&self.held_until);
        let first = all.iter_mut().min().ok_or(now)?;
        if let Some(until) = first.filter(|&until| until > now) {
            return Err(until);
        }
        Ok(Lane { lanes: self, until: *first.insert(now + HELD_MAX) })
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        if let Some(own) = lock(&self.lanes.held_until).iter_mut().find(|until| **until == Some(self.until)) {
            *own = None;
            self.lanes.freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lane_is_freed_even_if_nobody_polls_its_request() {
        let (lanes, start) = (Lanes::default(), Instant::now());
        let _held: Vec<_> = (0..LANES).map(|_| lanes.try_acquire().unwrap()).collect();
        lanes.acquire().await;
        assert!(start.elapsed() >= HELD_MAX);
    }
}
