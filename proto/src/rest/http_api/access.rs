//! JSON types of `/admin/v1/tokens` and `/admin/v1/whoami`.

use serde::{Deserialize, Serialize};

use super::{Reference, format_time};
use crate::text::secret::Secret;
use crate::wire;

/// Starts every generated token, so that secret scanners can find it.
pub const TOKEN_PREFIX: &str = "bo_";

/// A token to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TokenRequest {
    /// 1 to 64 letters, digits and `._@-`.
    pub name: String,
    /// `read`, `write`, `admin`, or a part of `admin`: `monitor`, `backup` or `schema`.
    pub rights: Vec<String>,
    /// Restricts the token to these collections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub collections: Option<Vec<String>>,
    /// Restricts the token to documents with this id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<String>,
    /// Lifetime, such as `90d`, `12h` or `3600s`. Without it the token never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

impl TokenRequest {
    /// An unrestricted token that never expires.
    pub fn new(name: impl Into<String>, rights: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let rights = rights.into_iter().map(Into::into).collect();
        Self { name: name.into(), rights, collections: None, partition: None, ttl: None }
    }
}

/// Rights, and where they apply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Grant {
    pub rights: Vec<String>,
    /// Absent: all collections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub collections: Option<Vec<String>>,
    /// Absent: all ids.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<String>,
}

impl Grant {
    pub fn new(rights: Vec<String>, collections: Option<Vec<String>>, partition: Option<String>) -> Self {
        Self { rights, collections, partition }
    }
}

impl From<&wire::TokenInfo> for Grant {
    fn from(info: &wire::TokenInfo) -> Self {
        let collections = Some(info.collections.clone()).filter(|names| !names.is_empty());
        Self::new(info.rights.clone(), collections, info.partition.clone())
    }
}

/// A token, without its secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Token {
    pub name: String,
    #[serde(flatten)]
    pub grant: Grant,
    /// RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// `catalog`, or `file` for the settings of the router that responded.
    pub source: String,
}

impl Token {
    /// A token from a router's settings.
    pub fn from_file(name: String, grant: Grant) -> Self {
        Self { name, grant, source: "file".to_owned(), ..Self::default() }
    }
}

impl From<&wire::TokenInfo> for Token {
    fn from(info: &wire::TokenInfo) -> Self {
        Self {
            name: info.name.clone(),
            grant: info.into(),
            created: Some(format_time(info.created_ms)),
            expires: info.expires_ms.map(format_time),
            source: "catalog".to_owned(),
        }
    }
}

/// A new token with its secret, which is returned only once.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct CreatedToken {
    #[serde(flatten)]
    pub info: Token,
    #[serde(serialize_with = "reveal")]
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: Secret,
}

impl CreatedToken {
    pub fn new(info: Token, token: Secret) -> Self {
        Self { info, token }
    }
}

fn reveal<S: serde::Serializer>(secret: &Secret, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(secret.reveal())
}

/// Tokens, sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct TokenList {
    pub items: Vec<Token>,
}

/// The caller, as the router sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Whoami {
    /// The token's name, or a JWT's `sub`.
    pub name: String,
    /// `catalog`, `file`, `jwt`, or `anonymous` while tokens are not required.
    pub source: String,
    /// Every right that appears in a grant.
    pub rights: Vec<String>,
    pub grants: Vec<Grant>,
    /// Whether this router requires tokens.
    pub tokens_required: bool,
    /// Whether nodes and routers that other machines can reach refuse to start without TLS.
    pub guarded: bool,
    /// The cluster's data format. Absent while the router has no cluster map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_format: Option<u32>,
    /// Only on request: the collections that its grants name, or all if it may list them or read all their documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub collections: Option<Vec<UsableCollection>>,
}

/// What a caller needs to know in order to use a collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct UsableCollection {
    pub name: String,
    pub sort_key: bool,
    /// Its references to the listed collections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<Reference>,
}

/// Checks the name of a catalog token.
///
/// # Errors
/// The rule. It does not repeat `name`, which may be a secret given by mistake.
pub fn check_token_name(name: &str) -> Result<(), &'static str> {
    let valid = name.len() <= 64
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._@-".contains(&byte));
    if name.starts_with(TOKEN_PREFIX) {
        Err("a token name must not start with bo_; give the name, not the token")
    } else if valid {
        Ok(())
    } else {
        Err("a token name has 1 to 64 letters, digits and ._@-, and starts with a letter or digit")
    }
}
