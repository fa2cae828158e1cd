//! Encryption in the age format, with its post-quantum keys (ML-KEM-768 and X25519).

use std::io::{Read as _, Write as _};

pub(super) use age::pq::{Identity, Recipient};
use age::secrecy::ExposeSecret as _;
use age::{Decryptor, Encryptor};
use anyhow::{Result, bail};

use super::NewKey;

/// The public key on a line of a key file, and its private key if the line has that.
pub(super) fn parse(line: &str) -> Result<(Recipient, Option<Identity>)> {
    if let Ok(private) = line.parse::<Identity>() {
        return Ok((private.to_public(), Some(private)));
    }
    let Ok(public) = line.parse::<Recipient>() else {
        bail!(
            "expected a whole post-quantum age key, which starts with age1pq1 or AGE-SECRET-KEY-PQ-1\nhint: create \
             one with `borough backup keygen` or `age-keygen -pq`"
        );
    };
    Ok((public, None))
}

pub(super) fn generate() -> Result<NewKey> {
    let private = Identity::generate();
    Ok(NewKey { public: private.to_public(), secret: private.to_string().expose_secret().to_owned() })
}

pub(super) fn encrypt<'k>(keys: impl Iterator<Item = &'k Recipient>, plain: &[u8]) -> Result<Vec<u8>> {
    let recipients = keys.map(|key| key as &dyn age::Recipient);
    let mut writer = Encryptor::with_recipients(recipients)?.wrap_output(Vec::new())?;
    writer.write_all(plain)?;
    Ok(writer.finish()?)
}

/// `None` if the bytes are damaged, or none of `keys` fits.
pub(super) fn decrypt<'k>(keys: impl Iterator<Item = &'k Identity>, bytes: &[u8]) -> Option<Vec<u8>> {
    let identities = keys.map(|key| key as &dyn age::Identity);
    let mut reader = Decryptor::new_buffered(bytes).ok()?.decrypt(identities).ok()?;
    let mut plain = Vec::new();
    reader.read_to_end(&mut plain).ok().map(|_| plain)
}
