//! The age of a recorded time, which a wrong clock may have put in the future.

/// How far two right clocks may differ.
const SKEW_MAX_MS: u64 = 5000;

/// Whether `time_ms` is later than `now_ms` by more than right clocks can explain.
pub fn is_future(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms.saturating_add(SKEW_MAX_MS)
}

/// The seconds since `time_ms`. They are unknown if it lies in the future.
pub fn seconds_since(time_ms: u64, now_ms: u64) -> Option<f64> {
    (!is_future(time_ms, now_ms)).then(|| now_ms.saturating_sub(time_ms) as f64 / 1e3)
}
