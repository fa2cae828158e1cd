//! `runs.json`: the lineage of a data directory.

use std::time::{SystemTime, UNIX_EPOCH};

use borough_node_storage::identity::{DataDir, DataDirError};
use borough_proto::cluster::run::{Lineage, Run};
use serde::{Deserialize, Serialize};

use super::Refusal;

const FILE: &str = "runs.json";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    runs: String,
    /// A leader proved that acknowledged writes are missing. The next leader could not, so it is recorded.
    #[serde(default)]
    lost_writes: bool,
}

/// The lineage for this start; it must be [`store`]d before the node registers. `admitted` is the run in the
/// stored map. With `take_identity` the lineage descends from every earlier run of every copy.
///
/// # Errors
/// [`DataDirError`] when the file is unreadable or the directory is known to be outdated.
pub fn next(dir: &DataDir, admitted: Option<Run>, take_identity: bool) -> Result<Lineage, DataDirError> {
    if take_identity {
        // Run numbers grow by one per start, so the time in milliseconds is above all of them.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        return Ok(Lineage::starting_at(borough_proto::text::units::millis(now)));
    }
    let Some(bytes) = dir.read(FILE)? else { return Ok(Lineage::starting_at(1)) };
    let damaged = |cause: String| {
        dir.error(format!(
            "{FILE} is damaged ({cause}); start the node with an empty directory, or once with \
             --take-identity if this is its current directory"
        ))
    };
    let stored: Stored = serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
    if stored.lost_writes {
        return Err(dir.error(Refusal::LostWrites.to_string()));
    }
    Ok(stored.runs.parse::<Lineage>().map_err(|error| damaged(error.to_string()))?.next(admitted))
}

/// Stores `lineage` durably.
///
/// # Errors
/// [`DataDirError`] when the file cannot be written.
pub fn store(dir: &DataDir, lineage: &Lineage) -> Result<(), DataDirError> {
    write(dir, &Stored { runs: lineage.to_string(), lost_writes: false })
}

/// Makes every later start fail with [`Refusal::LostWrites`].
///
/// # Errors
/// [`DataDirError`] when the file cannot be written.
pub fn mark_outdated(dir: &DataDir, lineage: &Lineage) -> Result<(), DataDirError> {
    write(dir, &Stored { runs: lineage.to_string(), lost_writes: true })
}

/// Whether [`mark_outdated`] was called for the directory at `path`.
pub fn is_marked_outdated(path: &std::path::Path) -> bool {
    let bytes = std::fs::read(path.join(FILE)).unwrap_or_default();
    serde_json::from_slice::<Stored>(&bytes).is_ok_and(|stored| stored.lost_writes)
}

fn write(dir: &DataDir, stored: &Stored) -> Result<(), DataDirError> {
    dir.write(FILE, &serde_json::to_vec(stored).map_err(|error| dir.error(error.to_string()))?)
}
