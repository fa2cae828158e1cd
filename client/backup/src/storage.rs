//! Where backup files are kept: a directory or a bucket. Writes are atomic, and durable when they return.

mod definitions;
mod directory;
mod failure;
mod files;
#[cfg(feature = "s3")]
mod s3;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use object_store::{ObjectStore, ObjectStoreExt as _};

use crate::Chain;
use crate::format::{Damage, FILE_BYTES_MAX, short_sha256};
use crate::keys::Keys;
use failure::explain;
pub(crate) use failure::is_full;

/// How to open a [`Storage`].
#[derive(Debug, Clone, Default)]
pub struct StorageOptions {
    /// Create a missing directory. Buckets are never created.
    pub create: bool,
    /// The URL of an S3-compatible server.
    pub endpoint: Option<String>,
    /// Allow asking the cloud's metadata service for credentials.
    pub instance_role: bool,
    /// Files of age keys. New files are encrypted to all of them, and reading needs one private key.
    pub key_files: Vec<PathBuf>,
}

/// A backup location. File names are relative to it.
#[derive(Clone)]
pub struct Storage {
    store: Arc<dyn ObjectStore>,
    location: String,
    directory: Option<PathBuf>,
    created: bool,
    pub(crate) keys: Arc<Keys>,
}

pub(crate) struct Entry {
    pub name: String,
    pub bytes: u64,
    pub modified_ms: u64,
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.location)
    }
}

impl Storage {
    /// Opens a directory, a `file://` URL or `s3://BUCKET/PREFIX`.
    pub fn open(location: &str, options: &StorageOptions) -> Result<Self> {
        let keys = Arc::new(Keys::read(&options.key_files)?);
        Ok(Self { keys, ..Self::locate(location, options)? })
    }

    fn locate(location: &str, options: &StorageOptions) -> Result<Self> {
        const EXPECTED: &str = "expected a directory, file:///PATH or s3://BUCKET/PREFIX";
        let (scheme, rest) = location.split_once(":/").unwrap_or(("", location));
        let path = match scheme.to_ascii_lowercase().as_str() {
            "s3" => return Self::bucket(rest.trim_matches('/'), options),
            "file" => (url::Url::parse(location).ok().and_then(|url| url.to_file_path().ok()))
                .context("a file URL needs an absolute path, as in file:///var/backups")?,
            "" => PathBuf::from(location),
            _ => bail!("{scheme}:// is not supported; {EXPECTED} (with --endpoint for your own server)"),
        };
        ensure!(!location.trim().is_empty(), "the location is empty; {EXPECTED}");
        ensure!(options.endpoint.is_none(), "--endpoint needs a location of the form s3://BUCKET/PREFIX");
        let created =
            options.create && directory::create(&path).map_err(|error| explain("create", location, error))?;
        Ok(Self { created, ..Self::directory(&path)? })
    }

    /// Whether [`Self::open`] created the directory. Its disk may not be mounted.
    pub fn was_created(&self) -> bool {
        self.created
    }

    /// Whether it was opened with a private key.
    pub fn can_decrypt(&self) -> bool {
        self.keys.can_decrypt()
    }

    /// Whether it was opened with the private key of one of these fingerprints.
    pub fn has_private_key(&self, fingerprints: &[String]) -> bool {
        self.keys.has_private(fingerprints)
    }

    /// For writing to a chain with these keys, if they are among the given ones.
    pub(crate) fn encrypting_to(&self, fingerprints: &[String]) -> Option<Self> {
        Some(Self { keys: Arc::new(self.keys.only(fingerprints)?), ..self.clone() })
    }

    pub(crate) fn without_keys(&self) -> Self {
        Self { keys: Arc::default(), ..self.clone() }
    }

    /// Whether the location holds a chain, finished or not.
    pub async fn has_chains(&self) -> Result<bool> {
        Ok(Chain::newest(self).await?.is_some())
    }

    /// Opens an existing directory.
    pub fn directory(path: &Path) -> Result<Self> {
        let location = path.display().to_string();
        let opened = fs::read_dir(path).and_then(|_| path.canonicalize());
        let path = opened.map_err(|error| explain("open", &location, error))?;
        let store = Arc::new(LocalFileSystem::new_with_prefix(&path)?);
        Ok(Self { store, location, directory: Some(path), created: false, keys: Arc::default() })
    }

    #[cfg(feature = "s3")]
    fn bucket(path: &str, options: &StorageOptions) -> Result<Self> {
        Ok(Self {
            store: s3::open(path, options)?,
            location: format!("s3://{path}"),
            directory: None,
            created: false,
            keys: Arc::default(),
        })
    }

    #[cfg(not(feature = "s3"))]
    fn bucket(_: &str, _: &StorageOptions) -> Result<Self> {
        bail!(borough_proto::health::build_info::missing_feature("S3 support", "s3"))
    }

    /// How long a frequent writer of one file should leave it alone. In a bucket, a rewrite within a second waits.
    pub(crate) fn rewrite_interval(&self) -> Duration {
        Duration::from_secs(if self.directory.is_some() { 0 } else { 5 })
    }

    /// The same for every spelling of one location.
    pub(crate) fn identity(&self) -> String {
        self.directory.as_ref().map_or_else(|| self.location.clone(), |path| path.display().to_string())
    }

    /// The name under which the cluster remembers the location's last cut. The same path on another machine may be
    /// another directory. A host name would not tell, because each start of a container can change it.
    pub(crate) fn fingerprint(&self) -> String {
        let machine = self.directory.as_ref().and_then(|_| fs::read_to_string("/etc/machine-id").ok());
        short_sha256(&format!("{}{}", machine.unwrap_or_default(), self.identity()))
    }

    /// The store would treat a vanished directory as empty.
    async fn check_directory(&self) -> Result<()> {
        let Some(path) = &self.directory else { return Ok(()) };
        tokio::fs::metadata(path).await.map(drop).map_err(|error| explain("open", &self.location, error))
    }

    fn error(&self, verb: &str, name: &str, error: impl Into<anyhow::Error>) -> anyhow::Error {
        explain(verb, &format!("{}/{name}", self.location.trim_end_matches('/')), error)
    }

    pub(crate) async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        if let Some(root) = self.directory.clone() {
            let file = name.to_owned();
            let written = tokio::task::spawn_blocking(move || directory::write(&root, &file, &bytes)).await?;
            return written.map_err(|error| self.error("write", name, error));
        }
        let written = self.store.put(&name.into(), bytes.into()).await;
        written.map(drop).map_err(|error| self.error("write", name, error))
    }

    /// Fails with [`Damage`] if the file is missing or too large.
    pub(crate) async fn read(&self, name: &str) -> Result<Bytes> {
        let file = self.optional(name, self.store.get(&name.into()).await).await?;
        let file = file.ok_or_else(|| Damage::missing(name))?;
        ensure!(file.meta.size <= FILE_BYTES_MAX, Damage::new(name, "damaged: larger than any backup file"));
        file.bytes().await.map_err(|error| self.error("read", name, error))
    }

    pub(crate) async fn size(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.optional(name, self.store.head(&name.into()).await).await?.map(|meta| meta.size))
    }

    async fn optional<T>(&self, name: &str, result: object_store::Result<T>) -> Result<Option<T>> {
        match result {
            Ok(found) => Ok(Some(found)),
            Err(object_store::Error::NotFound { .. }) => self.check_directory().await.map(|()| None),
            Err(error) => Err(self.error("read", name, error)),
        }
    }

    /// The names of the files and folders at the top level.
    pub(crate) async fn top_level(&self) -> Result<Vec<String>> {
        self.check_directory().await?;
        let found =
            self.store.list_with_delimiter(None).await.map_err(|error| self.error("list", "", error))?;
        let files = found.objects.into_iter().map(|file| file.location);
        Ok(files.chain(found.common_prefixes).map(String::from).collect())
    }

    /// All files under `folder`, in any order.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<Entry>> {
        let entries = self.store.list(Some(&folder.into())).map_ok(|file| {
            let modified_ms = u64::try_from(file.last_modified.timestamp_millis()).unwrap_or_default();
            Entry { name: file.location.into(), bytes: file.size, modified_ms }
        });
        entries.try_collect().await.map_err(|error| self.error("list", folder, error))
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<()> {
        match self.store.delete(&name.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("delete", name, error)),
        }
    }

    pub(crate) async fn delete_folder(&self, folder: &str) -> Result<()> {
        if let Some(path) = &self.directory {
            // Also removes the temporary files of interrupted writes, which listings hide.
            return match tokio::fs::remove_dir_all(path.join(folder)).await {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    Err(self.error("delete", folder, error))
                }
                _ => Ok(()),
            };
        }
        let names = self.store.list(Some(&folder.into())).map_ok(|file| file.location).boxed();
        let results = self.store.delete_stream(names).map(|result| match result {
            // Some servers report this when a retry finds the file already deleted.
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        });
        let deleted = results.try_collect::<()>().await;
        deleted.map_err(|error| self.error("delete", folder, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn spellings_name_one_directory_which_is_not_recreated_after_it_vanishes() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display();
        let open =
            |location: &str| Storage::open(location, &StorageOptions { create: true, ..Default::default() });
        let storage = open(&format!("{root}/a b/ü#%")).unwrap();
        storage.write("x/y", vec![1]).await.unwrap();
        for location in [format!("{root}/a b/ü#%/"), format!("FILE://{root}/a%20b/ü%23%25")] {
            assert_eq!(open(&location).unwrap().identity(), storage.identity());
            assert_eq!(open(&location).unwrap().list("x").await.unwrap()[0].name, "x/y");
        }
        for (location, cause) in [("", "empty"), ("gs://b", "not supported"), ("file://b/c", "absolute")] {
            assert!(open(location).err().unwrap().to_string().contains(cause), "{location}");
        }
        fs::remove_dir_all(dir.path().join("a b")).unwrap();
        assert!(storage.write("x/y", vec![1]).await.unwrap_err().to_string().contains("mounted"));
        assert!(!storage.read("x/y").await.unwrap_err().is::<Damage>());
    }
}
