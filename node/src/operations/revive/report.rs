//! The report of a revival, which the catalog keeps as JSON until the next one replaces it.

use borough_proto::rest::http_api::{Revival, RevivedShard, format_time};
use borough_proto::wire;

/// Every change of the catalog writes the report again (I8).
const BYTES_MAX: usize = 512 << 10;

/// The report of the last revival, or of the running one so far.
pub(super) fn current(catalog: &wire::Catalog) -> Revival {
    let mut report: Revival = serde_json::from_str(&catalog.revival_report).unwrap_or_default();
    let Some(reviving) = catalog.map.as_ref().and_then(wire::ClusterMap::reviving) else { return report };
    if report.state == "done" {
        // That is an earlier revival's report. Its duplicates, listed or not, stay unprotected until they are checked again.
        let earlier = std::mem::take(&mut report);
        (report.conflicts, report.omitted) = (earlier.conflicts, earlier.omitted);
    }
    let serves = reviving.shards.iter().all(|lost| lost.serves);
    (if serves { "checking" } else { "reviving" }).clone_into(&mut report.state);
    report.nodes.clone_from(&reviving.nodes);
    report.shards = reviving.shards.iter().map(shard).collect();
    report
}

pub(super) fn shard(lost: &wire::LostShard) -> RevivedShard {
    let (hashes, survivor) = (lost.hashes.unwrap_or_default(), lost.survivor.unwrap_or_default());
    let mut shown = RevivedShard::default();
    (shown.shard, shown.successor) = (lost.id, lost.successor.as_ref().map(|info| info.id));
    (shown.first, shown.last) = (format!("{:016x}", hashes.first), format!("{:016x}", hashes.last));
    shown.survivor = (survivor.replica != 0).then_some(survivor.node);
    (shown.position, shown.documents) = (survivor.position, survivor.documents);
    shown.last_change = (survivor.time_ms > 0).then(|| format_time(survivor.time_ms));
    shown
}

pub(super) fn json(report: &impl serde::Serialize) -> String {
    serde_json::to_string(report).unwrap_or_default()
}

/// The report for the catalog. Transactions get at most three quarters of its room, which leaves some for conflicts.
pub(super) fn stored(mut report: Revival) -> String {
    let count = report.transactions.len() + report.conflicts.len();
    let mut bytes = 0;
    let mut fits = |item: String, bytes_max: usize| {
        let fits = bytes + item.len() <= bytes_max;
        bytes += if fits { item.len() } else { 0 };
        fits
    };
    report.transactions.retain(|found| fits(json(found), BYTES_MAX / 4 * 3));
    report.conflicts.retain(|found| fits(json(found), BYTES_MAX));
    report.omitted += (count - report.transactions.len() - report.conflicts.len()) as u64;
    json(&report)
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::http_api::{DoubtfulTransaction, UniqueConflict};

    use super::*;

    #[test]
    fn a_report_counts_what_does_not_fit() {
        let mut report = Revival::default();
        report.transactions = vec![DoubtfulTransaction::default(); 20_000];
        report.conflicts = vec![UniqueConflict::default(); 10];
        let catalog = wire::Catalog { revival_report: stored(report), ..Default::default() };
        let kept = current(&catalog);
        assert!(catalog.revival_report.len() < BYTES_MAX && kept.omitted > 0);
        assert_eq!((kept.transactions.len() as u64 + kept.omitted, kept.conflicts.len()), (20_000, 10));
    }

    #[test]
    fn the_next_revival_takes_over_only_the_conflicts() {
        let mut report = Revival::default();
        "done".clone_into(&mut report.state);
        report.transactions = vec![DoubtfulTransaction::default()];
        (report.conflicts, report.omitted) = (vec![UniqueConflict::default(); 2], 5);
        let mut catalog = wire::Catalog { revival_report: stored(report), ..Default::default() };
        let resharding = catalog.map.get_or_insert_default().resharding.get_or_insert_default();
        resharding.reviving.get_or_insert_default().nodes.push(7);
        let next = current(&catalog);
        assert_eq!((next.nodes, next.transactions.len(), next.conflicts.len()), (vec![7], 0, 2));
        assert_eq!(next.omitted, 5);
    }
}
