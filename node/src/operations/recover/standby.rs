//! Reads a standby as its forced promotion would open it.

use borough_placement::catalog::standby::abandon_round;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire;

use super::report::{self, Report};

/// Opens the collections of a standby, and returns the round that they hold. Does nothing to another cluster.
pub(super) fn open(map: &mut wire::ClusterMap, report: &mut Report) -> Option<wire::StandbyRound> {
    abandon_round(map);
    let standby = map.restores.pop_if(|restore| restore.standby.is_some())?.standby?;
    let round = standby.round.clone()?;
    report.standby = Some(report::Standby {
        cut: round.cut,
        time: format_time(round.time_ms),
        caveats: standby.caveats(),
    });
    // The standby may lack some indexes of its cut, or still build them.
    let indexes = standby.indexes.into_iter().zip(map.next_collection..);
    map.indexes = indexes.map(|(index, id)| wire::IndexInfo { id, ..index }).collect();
    Some(round)
}
