//! Generates tokens and validates their catalog records. Only digests leave the process that generated a token.

use std::time::SystemTime;

use rand::distr::{Alphanumeric, SampleString as _};
use sha2::{Digest as _, Sha256};

use crate::limits::{ID_BYTES_MAX, TOKEN_COLLECTIONS_MAX};
use crate::rest::http_api::{TOKEN_PREFIX, TokenRequest, check_token_name, valid_collection_name};
use crate::text::secret::Secret;
use crate::text::units;
use crate::wire;

/// The rights that together allow everything.
pub const RIGHTS: [&str; 3] = ["read", "write", "admin"];
/// [`RIGHTS`], and the parts of `admin` that can be granted alone.
pub const ALL_RIGHTS: &[&str] = &["read", "write", "admin", "monitor", "backup", "schema"];
const TTL_DAYS_MAX: u64 = 3650;

/// SHA-256 of a token.
pub type Digest = [u8; 32];

/// What is wrong with a token request.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {detail}")]
pub struct InvalidToken {
    pub field: &'static str,
    detail: String,
}

fn invalid(field: &'static str, detail: impl Into<String>) -> InvalidToken {
    InvalidToken { field, detail: detail.into() }
}

pub fn generate() -> Secret {
    format!("{TOKEN_PREFIX}{}", Alphanumeric.sample_string(&mut rand::rng(), 40)).into()
}

pub fn digest(token: &str) -> Digest {
    Sha256::digest(token).into()
}

/// The system clock, in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    units::millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// The catalog record of `secret`.
///
/// # Errors
/// [`InvalidToken`].
pub fn record(
    request: TokenRequest,
    secret: &Secret,
    created_ms: u64,
) -> Result<wire::TokenInfo, InvalidToken> {
    if request.collections.as_ref().is_some_and(Vec::is_empty) {
        return Err(invalid("collections", "must not be empty; leave it out for all collections"));
    }
    let info = wire::TokenInfo {
        name: request.name,
        sha256: digest(secret.reveal()).to_vec().into(),
        rights: request.rights,
        collections: request.collections.unwrap_or_default(),
        partition: request.partition,
        created_ms,
        expires_ms: request.ttl.as_deref().map(ttl_ms).transpose()?.map(|ttl| created_ms + ttl),
    };
    check(&info).map(|()| info)
}

fn ttl_ms(text: &str) -> Result<u64, InvalidToken> {
    let mut units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)].into_iter();
    let seconds =
        units.find_map(|(unit, seconds)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(seconds));
    match seconds.filter(|seconds| (1..=TTL_DAYS_MAX * 86_400).contains(seconds)) {
        Some(seconds) => Ok(seconds * 1000),
        None => Err(invalid(
            "ttl",
            format!("must be a whole number with s, m, h or d, from 1s to {TTL_DAYS_MAX}d"),
        )),
    }
}

/// The first of `rights` that concerns the whole cluster, so that it cannot be restricted to collections or an id.
pub fn cluster_wide(rights: &[String]) -> Option<&str> {
    rights
        .iter()
        .map(String::as_str)
        .find(|right| matches!(*right, "admin" | "monitor" | "backup" | "schema"))
}

/// Whether the token has a right that needs data format 4.
pub fn has_narrow_right(info: &wire::TokenInfo) -> bool {
    info.rights.iter().any(|right| !RIGHTS.contains(&right.as_str()))
}

/// Checks a record before it enters the catalog.
///
/// # Errors
/// [`InvalidToken`].
pub fn check(info: &wire::TokenInfo) -> Result<(), InvalidToken> {
    check_token_name(&info.name).map_err(|rule| invalid("name", rule))?;
    let has = |right: &str| info.rights.iter().any(|own| own == right);
    if info.sha256.len() != size_of::<Digest>() {
        return Err(invalid("sha256", "must have 32 bytes"));
    }
    if info.rights.is_empty() || ALL_RIGHTS.iter().filter(|right| has(right)).count() != info.rights.len() {
        let rule = format!("must be one or more of {}, each at most once", ALL_RIGHTS.join(", "));
        return Err(invalid("rights", rule));
    }
    if info.collections.len() > TOKEN_COLLECTIONS_MAX {
        return Err(invalid("collections", format!("must have at most {TOKEN_COLLECTIONS_MAX} names")));
    }
    if let Some(name) = info.collections.iter().find(|name| !valid_collection_name(name)) {
        return Err(invalid("collections", format!("{name:?} is not a valid collection name")));
    }
    if info.partition.as_ref().is_some_and(|id| !(1..=ID_BYTES_MAX).contains(&id.len())) {
        return Err(invalid("partition", format!("must have 1 to {ID_BYTES_MAX} bytes")));
    }
    let is_restricted = info.partition.is_some() || !info.collections.is_empty();
    if let Some(right) = cluster_wide(&info.rights).filter(|_| is_restricted) {
        let rule = format!("the right {right:?} cannot be restricted to collections or a partition");
        return Err(invalid("rights", rule));
    }
    Ok(())
}
