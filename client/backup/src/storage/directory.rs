//! Durable writes to a directory. Unlike `object_store`, they never recreate a location that has vanished.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// Creates missing directories durably, and readable only by their owner. Returns whether any was missing.
pub fn create(path: &Path) -> io::Result<bool> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|path| !path.exists()).count();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    path.ancestors().skip(1).take(missing).try_for_each(|parent| fs::File::open(parent)?.sync_all())?;
    Ok(missing > 0)
}

pub fn write(root: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut folder = root.to_owned();
    for part in Path::new(name).parent().into_iter().flatten() {
        let parent = fs::File::open(&folder)?;
        folder.push(part);
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            // Whoever else created it may not have synced it yet.
            _ => parent.sync_all()?,
        }
    }
    // Listings hide names that end with `#` and digits.
    let temporary = root.join(format!("{name}#{}", rand::random::<u64>()));
    let mut file = fs::File::create_new(&temporary)?;
    let synced = file.write_all(bytes).and_then(|()| file.sync_all());
    synced
        .and_then(|()| fs::rename(&temporary, root.join(name)))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    fs::File::open(folder)?.sync_all()
}
