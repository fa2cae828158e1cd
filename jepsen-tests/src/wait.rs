//! Waiting on a condition, with a deadline; never for a fixed time.

use std::future::Future;
use std::time::{Duration, Instant};

/// The pause between two checks grows with the wait, so that polling leaves the CPU to the servers.
const PAUSE_MIN: Duration = Duration::from_millis(15);
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// Looks at `condition` until it gives a value, and says after `limit` what was waited for and why it was not so.
///
/// # Errors
/// The last reason that `condition` gave, when `limit` has passed.
pub async fn until<T, F, Fut>(limit: Duration, what: &str, mut condition: F) -> anyhow::Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = anyhow::Result<T>>,
{
    let start = Instant::now();
    loop {
        match tokio::time::timeout(limit, condition()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(reason)) if start.elapsed() >= limit => {
                return Err(reason.context(format!("waited {limit:?} for: {what}")));
            }
            Ok(Err(_)) => {}
            Err(_) => anyhow::bail!("waited {limit:?} for: {what}; the check never returned"),
        }
        tokio::time::sleep((start.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}
