//! Ends the process when a flush takes too long.
//!
//! Nothing above the log notices a completion that never arrives. A hung disk would therefore leave a leader
//! holding its lease while its clients get no reply (I1).

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};

use super::timing::FlushClock;

/// The watchdog thread's main loop. Returns when `stop` is disconnected, or after calling `fire`.
pub(super) fn watch(clock: &FlushClock, deadline: Duration, stop: &Receiver<()>, fire: impl FnOnce(String)) {
    let pause = (deadline / 8).clamp(Duration::from_millis(1), Duration::from_secs(1));
    while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let running = clock.running().unwrap_or_default();
        if running > deadline {
            return fire(format!("a log flush has taken {running:?}, the deadline is {deadline:?}"));
        }
    }
}
