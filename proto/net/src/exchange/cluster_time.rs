//! The time by which routers judge tokens and expiry: their own clock, unless the nodes' majority disagrees with it.
//!
//! The nodes' time arrives with every update of the map, at least every few seconds, and runs on with the monotonic clock.

use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;

/// An update can be late, so a smaller difference does not show that this machine's clock is wrong.
const TOLERANCE_MS: u64 = 3000;

/// The nodes' time, and when it arrived.
static HEARD: ArcSwapOption<(u64, Instant)> = ArcSwapOption::const_empty();

/// Milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    let own_ms = borough_proto::cluster::token::now_ms();
    let heard = HEARD.load();
    let Some(&(time_ms, arrived)) = heard.as_deref() else { return own_ms };
    let nodes_ms = time_ms.saturating_add(borough_proto::text::units::millis(arrived.elapsed()));
    if own_ms.abs_diff(nodes_ms) <= TOLERANCE_MS { own_ms } else { nodes_ms }
}

pub(super) fn hear(time_ms: Option<u64>) {
    HEARD.store(time_ms.map(|time_ms| Arc::new((time_ms, Instant::now()))));
}
