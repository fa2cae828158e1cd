//! Whether one router responds. After a failure, calls avoid it until it has answered a probe.
//!
//! Calls start the probes, so an idle client sends nothing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

/// The pause before a probe. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct State {
    /// Since it last answered a call. A probe resets nothing, because a router may answer only those.
    failures: u32,
    /// Set while calls avoid it.
    probe_at: Option<Instant>,
}

impl State {
    fn pause(&mut self, now: Instant) {
        self.probe_at = Some(now + (PAUSE_MIN * 2_u32.saturating_pow(self.failures)).min(PAUSE_MAX));
        self.failures = self.failures.saturating_add(1);
    }
}

#[derive(Debug, Default)]
pub(super) struct Health {
    state: Arc<Mutex<State>>,
    /// The latest probe, which ends with the client.
    probe: Mutex<JoinSet<()>>,
}

impl Health {
    pub fn is_avoided(&self) -> bool {
        lock(&self.state).probe_at.is_some()
    }

    pub fn failures(&self) -> u32 {
        lock(&self.state).failures
    }

    pub fn attempt(&self) -> Attempt<'_> {
        Attempt { health: self, answered: false }
    }

    /// Whether to probe it now. The probe counts as failed until it succeeds.
    pub fn claim_probe(&self, now: Instant) -> bool {
        let mut state = lock(&self.state);
        let is_due = state.probe_at.is_some_and(|at| at <= now);
        if is_due {
            state.pause(now);
        }
        is_due
    }

    /// Runs `succeeds` in the background.
    pub fn probe(&self, succeeds: impl Future<Output = bool> + Send + 'static) {
        let (state, mut task) = (Arc::clone(&self.state), JoinSet::new());
        task.spawn(async move {
            if succeeds.await {
                lock(&state).probe_at = None;
            }
        });
        *lock(&self.probe) = task;
    }
}

/// Records its result when dropped. Cancelling counts as a failure, or a caller with a shorter timeout of its own would
/// meet a silent router again and again.
pub(super) struct Attempt<'a> {
    health: &'a Health,
    answered: bool,
}

impl Attempt<'_> {
    pub fn end(mut self, answered: bool) {
        self.answered = answered;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.health.state);
        if self.answered {
            *state = State::default();
        } else if state.probe_at.is_none() {
            // Calls that fail together count once.
            state.pause(Instant::now());
        }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn the_pause_before_a_probe_doubles_up_to_its_limit() {
        let health = Health::default();
        assert!(!health.claim_probe(Instant::now() + PAUSE_MAX));
        drop([health.attempt(), health.attempt(), health.attempt()]);
        let mut due = lock(&health.state).probe_at.unwrap();
        for seconds in [2, 4, 8].into_iter().chain([10; 100]) {
            assert!(!health.claim_probe(due - Duration::from_millis(1)));
            assert!(health.claim_probe(due) && health.is_avoided());
            due += Duration::from_secs(seconds);
        }
        health.attempt().end(true);
        assert_eq!((health.is_avoided(), health.failures()), (false, 0));
    }

    #[tokio::test]
    async fn a_probe_readmits_a_router_and_keeps_its_failures() {
        let health = Health::default();
        health.attempt().end(false);
        for succeeds in [false, true] {
            health.probe(std::future::ready(succeeds));
            let mut task = std::mem::take(&mut *lock(&health.probe));
            task.join_next().await.unwrap().unwrap();
            assert_eq!((health.is_avoided(), health.failures()), (!succeeds, 1));
        }
    }

    #[tokio::test]
    async fn a_probe_ends_with_its_client() {
        let (health, (held, ended)) = (Health::default(), oneshot::channel::<()>());
        health.probe(async move {
            let _held = held;
            std::future::pending().await
        });
        drop(health);
        assert!(ended.await.is_err());
    }
}
