//! The planted defects that need more than a condition.

use borough_node_storage::fault::defect::{Defect, has};
use borough_proto::wire;

/// The change records of a unit that wrongly survive its rollback.
pub fn leaked_records<E>(
    records: impl FnOnce() -> Result<Vec<wire::ChangeRecord>, E>,
) -> Vec<wire::ChangeRecord> {
    if has(Defect::TellAborted) { records().unwrap_or_default() } else { Vec::new() }
}
