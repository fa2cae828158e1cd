//! Opens the engine of a directory, which a marker file names.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use super::convert::other;
use super::files::{create_dir, failed, sync_dir};
use super::{ConvertibleEngine, Engine, FjallEngine, SledEngine, StoreError, unsynced};
use crate::config::{EngineKind, FjallSizes};
use crate::keeper::Keeper;

pub const MARKER: &str = "ENGINE";
/// Either file's name until it is durable.
const MARKER_NEW: &str = "ENGINE.new";
/// Names the target engine of the last conversion that was begun. [`MARKER`] keeps naming the root engine, whose files
/// lie beside it. `convert` defines these terms.
pub const CONVERTED: &str = "CONVERTED";

/// Opens the engine in `dir`, creating both if needed. A directory that was converted opens with its own engine,
/// whatever `kind` is. `cache_bytes` limits the page cache of all spaces together, and `spaces_expected` estimates
/// their number.
///
/// # Errors
/// [`StoreError::Engine`] when the directory belongs to another engine, otherwise as the engine fails.
pub fn open_engine(
    kind: EngineKind,
    dir: &Path,
    cache_bytes: u64,
    spaces_expected: usize,
    sizes: FjallSizes,
) -> Result<Arc<dyn Engine>, StoreError> {
    create_dir(dir)?;
    unsynced::rewrite_if_marked(dir)?;
    let root = read_name(dir, MARKER).filter(|_| is_converted(dir)).unwrap_or(kind);
    match claim(root, dir) {
        // The directory is not ours and was not touched, so leave no marker in it.
        Err(error @ StoreError::Engine { .. }) => return Err(error),
        claimed => unsynced::mark_on_failure(dir, claimed)?,
    }
    let opener = move |kind: EngineKind, dir: &Path| {
        unsynced::rewrite_if_marked(dir)?;
        let open = || -> Result<Arc<dyn Engine>, StoreError> {
            Ok(match kind {
                EngineKind::Sled => Arc::new(SledEngine::open(dir, cache_bytes, spaces_expected)?),
                EngineKind::Fjall => Arc::new(FjallEngine::open(dir, cache_bytes, sizes)?),
            })
        };
        unsynced::mark_on_failure(dir, open())
    };
    let target = kind_in(dir).unwrap_or(root);
    Ok(Arc::new(ConvertibleEngine::open(dir, root, target, Box::new(opener))?))
}

/// Whether no engine was ever opened in `dir`.
pub fn is_new(dir: &Path) -> bool {
    !dir.join(MARKER).exists()
}

/// The engine that `dir` belongs to. During a conversion, some spaces are still in the other.
pub fn kind_in(dir: &Path) -> Option<EngineKind> {
    let root = read_name(dir, MARKER)?;
    // A guess is enough if the file is damaged: spaces are looked for in both engines.
    Some(if is_converted(dir) { read_name(dir, CONVERTED).unwrap_or(other(root)) } else { root })
}

/// Whether a conversion of `dir` has ever begun.
pub fn is_converted(dir: &Path) -> bool {
    dir.join(CONVERTED).exists()
}

/// Durably makes `dir` open with the engine `kind`, whichever one is asked for.
///
/// # Errors
/// [`StoreError::Io`] when the file cannot be written.
pub fn mark_converted(dir: &Path, kind: EngineKind, keeper: &Keeper) -> Result<(), StoreError> {
    write_name(dir, CONVERTED, kind, |new, path| keeper.replace(new, path))
}

fn read_name(dir: &Path, file: &str) -> Option<EngineKind> {
    let found = fs::read_to_string(dir.join(file)).ok()?;
    EngineKind::ALL.into_iter().find(|kind| found.trim_end() == kind.name())
}

/// Marks a new directory as belonging to this engine, and refuses one that belongs to another.
fn claim(kind: EngineKind, dir: &Path) -> Result<(), StoreError> {
    let refuse =
        |detail: String| StoreError::Engine { operation: "open engine", space: "any".to_owned(), detail };
    let marker = dir.join(MARKER);
    match fs::read(&marker).map(|found| String::from_utf8_lossy(&found).into_owned()) {
        Ok(found) if found.trim_end() == kind.name() => return Ok(()),
        Ok(found) if !EngineKind::ALL.iter().any(|kind| found.trim_end() == kind.name()) => {
            return Err(StoreError::Damaged {
                space: "any".to_owned(),
                detail: format!("{} contains the unknown engine name {found:?}", marker.display()),
            });
        }
        Ok(found) => {
            let (dir, found, asked) = (dir.display(), found.trim_end(), kind.name());
            return Err(refuse(format!(
                "{dir} belongs to the engine {found:?}, not {asked:?}: set engine back to {found:?} or \
                 remove that setting. `borough cluster set-engine {asked}` converts a running cluster"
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
    write_name(dir, MARKER, kind, |new, marker| fs::rename(new, marker))
}

/// Writes the engine's name to a new file, which `rename` then makes `file`.
pub(super) fn write_name(
    dir: &Path,
    file: &str,
    kind: EngineKind,
    rename: impl FnOnce(&Path, &Path) -> io::Result<()>,
) -> Result<(), StoreError> {
    let (new, marker) = (dir.join(MARKER_NEW), dir.join(file));
    fs::File::create(&new)
        .and_then(|mut file| {
            writeln!(file, "{}", kind.name())?;
            file.sync_all()
        })
        .map_err(failed("write", &new))?;
    rename(&new, &marker).map_err(failed("rename", &marker))?;
    // Sync the directory too, or a crash loses the new name (I3).
    sync_dir(dir)
}
