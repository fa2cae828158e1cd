//! Replaces `cipher.rs` in a build without the feature `encryption`. No key can be read or made, so none exists.

use anyhow::{Error, Result};
use borough_proto::health::build_info::missing_feature;

use super::NewKey;

pub(super) type Identity = String;
pub(super) type Recipient = String;

fn missing() -> Error {
    Error::msg(missing_feature("encryption of backups", "encryption"))
}

pub(super) fn parse(_: &str) -> Result<(Recipient, Option<Identity>)> {
    Err(missing())
}

pub(super) fn generate() -> Result<NewKey> {
    Err(missing())
}

pub(super) fn encrypt<'k>(_: impl Iterator<Item = &'k Recipient>, _: &[u8]) -> Result<Vec<u8>> {
    Err(missing())
}

pub(super) fn decrypt<'k>(_: impl Iterator<Item = &'k Identity>, _: &[u8]) -> Option<Vec<u8>> {
    None
}
