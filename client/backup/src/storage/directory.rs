//! Durable writes to a directory. Unlike `object_store`, they never recreate a location that has vanished.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

/// Creates missing directories durably, and readable only by their owner. Returns whether any was missing.
pub fn create(path: &Path) -> io::Result<bool> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|path| !path.exists()).count();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    path.ancestors().skip(1).take(missing).try_for_each(|parent| fs::File::open(parent)?.sync_all())?;
    Ok(missing > 0)
}

/// Keeps a new folder or file usable for the backup job when a restore runs as root, or as another user of the job's
/// group. `access` has the permission bits that this group may need.
fn share(new: &fs::File, parent: &fs::File, access: u32) -> io::Result<()> {
    let (own, parent) = (new.metadata()?, parent.metadata()?);
    // Only root can change the owner. Another user grants access to the group instead.
    if own.uid() != parent.uid()
        && fchown(new, Some(parent.uid()), Some(parent.gid())).is_err()
        && own.gid() == parent.gid()
    {
        new.set_permissions(fs::Permissions::from_mode(own.mode() | (parent.mode() & access)))?;
    }
    Ok(())
}

/// Opens a folder, but refuses a symbolic link, so that root never changes the owner of a link's target.
fn open_folder(path: &Path) -> io::Result<fs::File> {
    let folder = fs::File::open(path)?;
    let [opened, named] = [folder.metadata()?, fs::symlink_metadata(path)?].map(|own| (own.dev(), own.ino()));
    if opened == named { Ok(folder) } else { Err(io::ErrorKind::NotADirectory.into()) }
}

pub fn write(root: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut folder = root.to_owned();
    for part in Path::new(name).parent().into_iter().flatten() {
        let parent = fs::File::open(&folder)?;
        folder.push(part);
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Err(_) => {}
            // Some file systems have no owners or modes.
            Ok(()) => drop(open_folder(&folder).and_then(|new| share(&new, &parent, 0o070))),
        }
        // Whoever else created it may not have synced it yet.
        parent.sync_all()?;
    }
    // Listings hide names that end with `#` and digits.
    let temporary = root.join(format!("{name}#{}", rand::random::<u64>()));
    let (mut file, folder) = (fs::File::create_new(&temporary)?, fs::File::open(folder)?);
    drop(share(&file, &folder, 0o040));
    let synced = file.write_all(bytes).and_then(|()| file.sync_all());
    synced
        .and_then(|()| fs::rename(&temporary, root.join(name)))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    folder.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_belongs_to_the_owner_of_the_location() {
        let dir = tempfile::tempdir().unwrap();
        // It takes root to make the owner differ from the writer.
        drop(std::os::unix::fs::chown(dir.path(), Some(12345), Some(12345)));
        write(dir.path(), "chain/changes/file", b"").unwrap();
        let owner = |name| fs::metadata(dir.path().join(name)).map(|own| (own.uid(), own.gid())).unwrap();
        assert_eq!(["chain", "chain/changes", "chain/changes/file"].map(owner), [owner("."); 3]);
    }
}
