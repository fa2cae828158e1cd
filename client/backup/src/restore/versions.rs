//! Where new versions start after a restore from another cluster.
//!
//! That cluster may have gone on after the cut, and other clusters may be restored from the same backup. None of them
//! can be asked and no clock is trusted. So a gap passes the lost writes, and a random distance separates the restores.
//! Both are shares of the versions that are left, so that no number of generations uses them all up.
//!
//! Restored documents keep their ETags. An ETag that the target cluster gave out before the restore can equal
//! a restored one, so the manual tells operators to keep applications away until the restore has finished.

use borough_proto::cluster::key::hash_id;

use crate::{Event, Observer};

/// The highest version that a backup can hold. It also fits a signed 64-bit number.
const VERSION_MAX: u64 = u64::MAX / 2;
/// In the first generation, the gap is 2^37 log entries of one shard, and the random distance up to 2^39.
const GAP_PARTS: u64 = 1024;
const SPREAD_PARTS: u64 = 256;
/// With fewer versions left, the gap is below 2^30 log entries.
const LEFT_MIN: u64 = 1 << 56;

/// The floor for the cluster with this id, above a cut whose last position is `highest`. The id is random, and
/// gives a resumed restore the same floor.
pub fn floor(highest: u64, cluster_id: &str, observer: Observer<'_>) -> u64 {
    let left = VERSION_MAX.saturating_sub(highest);
    if left < LEFT_MIN {
        observer(Event::Warning(
            "this data has been restored into so many clusters in a row that new ETags may repeat those of lost writes; \
             to start again, export it and import it into a new cluster"
                .to_owned(),
        ));
    }
    let distance = (u128::from(left / SPREAD_PARTS) * u128::from(hash_id(cluster_id))) >> u64::BITS;
    highest + left / GAP_PARTS + distance as u64
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use super::*;

    /// The versions of a million log entries.
    const WRITTEN: u64 = 1_000_000 << 16;

    #[test]
    fn restores_of_one_cut_start_far_above_it_and_apart() {
        let mut floors = Vec::from_iter((0..100).map(|id| floor(WRITTEN, &id.to_string(), &drop)));
        floors.sort_unstable();
        assert!(floors[0] > 100_000 * WRITTEN, "{floors:?}");
        assert!(floors.windows(2).all(|pair| pair[1] - pair[0] > WRITTEN), "{floors:?}");
    }

    #[test]
    fn generations_never_use_up_the_versions_and_are_warned_before_the_gap_gets_small() {
        let (mut highest, warned) = (0, AtomicBool::new(false));
        for generation in 0..3000 {
            let next = floor(highest, &generation.to_string(), &|_| warned.store(true, Relaxed));
            if warned.load(Relaxed) {
                assert!(generation > 1500, "{generation}");
            } else {
                assert!(next - highest > 1000 * WRITTEN, "{generation}");
            }
            highest = next + WRITTEN;
        }
        assert!(warned.load(Relaxed) && i64::try_from(highest).is_ok(), "{highest}");
        assert_eq!(floor(u64::MAX, "", &drop), u64::MAX);
    }
}
