//! Opens the configured engine in its directory, which a marker file ties to that engine.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use super::files::{create_dir, failed, sync_dir};
use super::{Engine, FjallEngine, SledEngine, StoreError, unsynced};
use crate::config::EngineKind;

pub const MARKER: &str = "ENGINE";
const MARKER_NEW: &str = "ENGINE.new";

/// Opens the engine in `dir`, creating both if needed. `cache_bytes` limits the page cache of all spaces
/// together, and `spaces_expected` estimates their number.
///
/// # Errors
/// [`StoreError::Engine`] when the directory belongs to another engine, otherwise as the engine fails.
pub fn open_engine(
    kind: EngineKind,
    dir: &Path,
    cache_bytes: u64,
    spaces_expected: usize,
) -> Result<Arc<dyn Engine>, StoreError> {
    create_dir(dir)?;
    unsynced::rewrite_if_marked(dir)?;
    match claim(kind, dir) {
        // The directory is not ours and was not touched, so leave no marker in it.
        Err(error @ StoreError::Engine { .. }) => return Err(error),
        claimed => unsynced::mark_on_failure(dir, claimed)?,
    }
    let open = || -> Result<Arc<dyn Engine>, StoreError> {
        Ok(match kind {
            EngineKind::Sled => Arc::new(SledEngine::open(dir, cache_bytes, spaces_expected)?),
            EngineKind::Fjall => Arc::new(FjallEngine::open(dir, cache_bytes)?),
        })
    };
    unsynced::mark_on_failure(dir, open())
}

/// Whether no engine was ever opened in `dir`.
pub fn is_new(dir: &Path) -> bool {
    !dir.join(MARKER).exists()
}

/// The engine that `dir` belongs to.
pub fn kind_in(dir: &Path) -> Option<EngineKind> {
    let found = fs::read_to_string(dir.join(MARKER)).ok()?;
    KINDS.into_iter().find(|kind| found.trim_end() == name(*kind))
}

const KINDS: [EngineKind; 2] = [EngineKind::Sled, EngineKind::Fjall];

fn name(kind: EngineKind) -> &'static str {
    match kind {
        EngineKind::Sled => "sled",
        EngineKind::Fjall => "fjall",
    }
}

/// Marks a new directory as belonging to this engine, and refuses one that belongs to another.
fn claim(kind: EngineKind, dir: &Path) -> Result<(), StoreError> {
    let refuse =
        |detail: String| StoreError::Engine { operation: "open engine", space: "any".to_owned(), detail };
    let marker = dir.join(MARKER);
    match fs::read(&marker).map(|found| String::from_utf8_lossy(&found).into_owned()) {
        Ok(found) if found.trim_end() == name(kind) => return Ok(()),
        Ok(found) if !KINDS.iter().any(|kind| found.trim_end() == name(*kind)) => {
            return Err(StoreError::Damaged {
                space: "any".to_owned(),
                detail: format!("{} contains the unknown engine name {found:?}", marker.display()),
            });
        }
        Ok(found) => {
            let (dir, found, asked) = (dir.display(), found.trim_end(), name(kind));
            return Err(refuse(format!(
                "{dir} belongs to the engine {found:?}, not {asked:?}: set engine back to {found:?}, \
                 or drain this node and start it with an empty data directory"
            )));
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(failed("read", &marker)(e)),
    }
    for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
        let found = entry.map_err(failed("list", dir))?.file_name();
        if found != MARKER_NEW {
            let dir = dir.display();
            return Err(refuse(format!(
                "{dir} contains {found:?} but no engine marker; a new engine directory must be empty"
            )));
        }
    }
    let new = dir.join(MARKER_NEW);
    fs::File::create(&new)
        .and_then(|mut file| {
            writeln!(file, "{}", name(kind))?;
            file.sync_all()
        })
        .map_err(failed("write", &new))?;
    fs::rename(&new, &marker).map_err(failed("rename", &marker))?;
    // Sync the directory too, or a crash loses the new name (I3).
    sync_dir(dir)
}
