//! Key files, and the keys with which one command encrypts and decrypts backups.
//!
//! No message quotes a key file, because any line of it may be a secret.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use borough_proto::text::encoding;
use ring::hmac;
use serde::Serialize;

use self::cipher::{Identity, Recipient};
use crate::format::{Damage, short_sha256};
use crate::hinted::hinted;

#[cfg_attr(not(feature = "encryption"), path = "keys/no_cipher.rs")]
mod cipher;

/// Ends the name of an encrypted file.
pub(crate) const SUFFIX: &str = ".age";
/// Each key adds 1.6 KB to every file.
const KEYS_MAX: usize = 100;
const KEY_FILE_BYTES_MAX: u64 = 1 << 20;

/// The context of an error about a file in [`StorageOptions::key_files`](crate::StorageOptions::key_files).
#[derive(Debug, thiserror::Error)]
#[error("cannot use the key file {0}")]
pub struct BadKeyFile(String);

/// The keys of one command, by fingerprint. Without any, backups are not encrypted.
#[derive(Default)]
pub struct Keys {
    /// Also those of the private keys.
    public: BTreeMap<String, Recipient>,
    private: BTreeMap<String, Identity>,
}

impl Keys {
    pub fn read(files: &[PathBuf]) -> Result<Self> {
        let mut keys = Self::default();
        for file in files {
            keys.add_file(file).with_context(|| BadKeyFile(file.display().to_string()))?;
        }
        Ok(keys)
    }

    fn add_file(&mut self, file: &Path) -> Result<()> {
        let mut bytes = Vec::new();
        File::open(file)?.take(KEY_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= KEY_FILE_BYTES_MAX, "it is larger than any key file");
        let mut found = false;
        for (number, line) in (1_usize..).zip(encoding::decode(&bytes)?.lines().map(str::trim)) {
            if !line.is_empty() && !line.starts_with('#') {
                self.add(line).with_context(|| format!("line {number}"))?;
                found = true;
            }
        }
        ensure!(found, "it holds no key");
        Ok(())
    }

    fn add(&mut self, line: &str) -> Result<()> {
        let (public, private) = cipher::parse(line)?;
        if let Some(private) = private {
            self.private.insert(fingerprint(&public), private);
        }
        self.public.insert(fingerprint(&public), public);
        ensure!(self.public.len() <= KEYS_MAX, "more than {KEYS_MAX} keys were given");
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.public.is_empty()
    }

    pub fn can_decrypt(&self) -> bool {
        !self.private.is_empty()
    }

    /// Sorted, so that the order of key files does not matter.
    pub fn fingerprints(&self) -> Vec<String> {
        self.public.keys().cloned().collect()
    }

    /// Exactly the `wanted` public keys, if all were given. An empty list is refused, since it would turn encryption off.
    pub fn only(&self, wanted: &[String]) -> Option<Self> {
        let found = wanted.iter().map(|key| Some((key.clone(), self.public.get(key)?.clone())));
        let keys = Self { public: found.collect::<Option<_>>()?, ..Self::default() };
        (keys.is_empty() == self.is_empty()).then_some(keys)
    }

    pub fn has_private(&self, wanted: &[String]) -> bool {
        wanted.iter().any(|key| self.private.contains_key(key))
    }

    /// An HMAC keyed by the public keys, which every worker has and the storage lacks. None without keys.
    pub fn mac(&self, message: &[u8]) -> Option<String> {
        if self.is_empty() {
            return None;
        }
        // HMAC hashes a long key. Without the prefix, a fingerprint would be part of that hash.
        let public: String = self.public.values().map(ToString::to_string).collect();
        let key = hmac::Key::new(hmac::HMAC_SHA256, format!("borough backup mac {public}").as_bytes());
        Some(STANDARD.encode(hmac::sign(&key, message)))
    }

    /// Fails without one of the `wanted` private keys. That is no [`Damage`], so nothing falls back to other files.
    pub fn require(&self, chain: &str, wanted: &[String]) -> Result<()> {
        if self.has_private(wanted) {
            return Ok(());
        }
        let given = if self.can_decrypt() {
            format!("not the given {}", self.private.keys().cloned().collect::<Vec<_>>().join(" or "))
        } else {
            "but no private key was given".to_owned()
        };
        Err(hinted(
            format!("chain {chain} is encrypted and needs key {}, {given}", wanted.join(" or ")),
            "give its private key with --key-file, which can be repeated",
        ))
    }

    pub fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>> {
        cipher::encrypt(self.public.values(), plain)
    }

    pub fn decrypt(&self, file: &str, bytes: &[u8]) -> Result<Vec<u8>, Damage> {
        cipher::decrypt(self.private.values(), bytes)
            .ok_or_else(|| Damage::new(file, "damaged: the key of its chain does not decrypt it"))
    }
}

/// Backups name keys by this, because the public key itself would let a reader of the storage forge a backup.
fn fingerprint(key: &Recipient) -> String {
    short_sha256(&key.to_string())
}

/// What [`generate_key`] has written.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GeneratedKey {
    pub fingerprint: String,
    pub private_key_file: PathBuf,
    pub public_key_file: PathBuf,
}

struct NewKey {
    public: Recipient,
    /// The text of the private key.
    secret: String,
}

/// Durably writes a new private key to `file`, and its public key to `FILE.pub`. Fails if either exists.
pub fn generate_key(file: &Path) -> Result<GeneratedKey> {
    let NewKey { public, secret } = cipher::generate()?;
    let (fingerprint, public_key_file) = (fingerprint(&public), file.with_added_extension("pub"));
    let comment = format!("# fingerprint: {fingerprint}");
    create(file, 0o600, &format!("{comment}\n{secret}\n"))?;
    create(&public_key_file, 0o644, &format!("{comment}\n{public}\n"))
        .inspect_err(|_| drop(fs::remove_file(file)))?;
    Ok(GeneratedKey { fingerprint, private_key_file: file.to_owned(), public_key_file })
}

fn create(path: &Path, mode: u32, text: &str) -> Result<()> {
    let write = || -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
        let synced = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
        synced.inspect_err(|_| drop(fs::remove_file(path)))?;
        std::path::absolute(path)?.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
    };
    match write() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            bail!("{} already exists, and backups may need it; choose another --out", path.display())
        }
        written => written.with_context(|| format!("cannot write {}", path.display())),
    }
}
