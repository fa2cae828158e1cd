//! Restores a database whose files were deleted or replaced (I17). sled keeps reading the file that it has open, so a
//! rewrite makes a complete copy.

use std::path::{Path, PathBuf};

use super::{SledEngine, SledSpace};
use crate::keeper::{FixedFiles, Keeper, Part, ensure_room, entries};
use crate::store::files::create_dir;

/// What an open database needs in `dir`. sled writes its index, `snap.POSITION`, only when it opens.
pub(super) fn files_in(dir: &Path) -> FixedFiles {
    let indexes = entries(dir).filter(|path| path.file_stem().is_some_and(|stem| stem == "snap"));
    FixedFiles::new(
        ["db", "conf", "checkpoint", "blobs"].map(|name| dir.join(name)).into_iter().chain(indexes),
    )
}

impl SledSpace {
    pub(super) fn lost_files(&self) -> Vec<PathBuf> {
        // The lock keeps out a rewrite's switch and the space's removal.
        let open = self.open.read();
        if open.is_some() { self.files.lock().lost() } else { Vec::new() }
    }
}

impl SledEngine {
    pub(super) fn restore(&self, keeper: &Keeper) -> bool {
        let (mut spaces, mut lost) = (self.slots.all(), Vec::new());
        spaces.retain(|space| !self.unreadable.lock().contains_key(&space.id));
        spaces.retain(|space| {
            let before = lost.len();
            lost.extend(space.lost_files());
            lost.len() > before
        });
        keeper.restore(Part::Engine, &lost, || {
            create_dir(&self.dir).map_err(|error| error.to_string())?;
            // One that does not fit must not hold up the others, which free their old files.
            let results: Vec<_> = spaces.iter().map(|space| self.restore_space(space)).collect();
            results.into_iter().collect()
        })
    }

    fn restore_space(&self, space: &SledSpace) -> Result<(), String> {
        let needed = match space.live_bytes() {
            Ok(live) => space.rewrite.bytes_needed(live),
            Err(error) if error.is_dropped() => return Ok(()),
            // Only its peers can replace it.
            Err(error) if error.is_damage() => {
                self.unreadable.lock().insert(space.id, error.to_string());
                return Ok(());
            }
            Err(error) => return Err(error.to_string()),
        };
        ensure_room(&self.dir, needed)?;
        match self.rewrite(space, true, || ensure_room(&self.dir, 0).is_ok()) {
            Ok(true) => Ok(()),
            Ok(false) => Err("the disk has too little free space for the copy".to_owned()),
            Err(error) if error.is_dropped() => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }
}
