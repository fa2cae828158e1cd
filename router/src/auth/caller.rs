//! Who sent a request, and what their grants allow. One grant must cover the right, the collection and the id together.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use borough_proto::cluster::token;
use borough_proto::rest::http_api::Grant;
use borough_proto::wire::SubscriptionInfo;
use xxhash_rust::xxh3::xxh3_64;

use super::denied::{Denied, Reason};
use crate::config::JwtConfig;
use crate::http::path::escape;
use crate::routes::Right;

/// Where a principal is defined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    File,
    Catalog,
    Jwt { issuer: String },
    Anonymous,
}

impl Source {
    pub fn name(&self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Catalog => "catalog",
            Self::Jwt { .. } => "jwt",
            Self::Anonymous => "anonymous",
        }
    }
}

/// The holder of a token.
#[derive(Debug, Clone)]
pub struct Principal {
    pub name: String,
    pub source: Source,
    /// Its own, followed by the anonymous ones.
    pub grants: Vec<Grant>,
    /// How many of them are its own.
    own_grants: usize,
    pub expires_ms: Option<u64>,
    /// Identifies it for rate limits.
    id: u64,
    /// Separates its idempotency keys from other callers'. Stored keys depend on this text, so it must never change.
    key_scope: Option<String>,
}

impl Principal {
    /// `public` is what everybody may do, even without a token.
    pub fn new(
        name: &str,
        source: Source,
        mut grants: Vec<Grant>,
        public: &[Grant],
        expires_ms: Option<u64>,
    ) -> Self {
        let key_scope = match (&source, grants.first()) {
            (Source::Jwt { issuer }, _) => Some(format!("jwt:{}:{issuer}{name}", issuer.len())),
            // Not by name, so that a retry with a rotated token is still recognised.
            (Source::Catalog, Some(grant)) if grant.collections.is_some() || grant.partition.is_some() => {
                let mut collections = grant.collections.clone().unwrap_or_default();
                collections.sort();
                Some(format!(
                    "token:{}:{}",
                    collections.join(","),
                    grant.partition.as_deref().unwrap_or_default()
                ))
            }
            (Source::Catalog | Source::File | Source::Anonymous, _) => None,
        };
        let own_grants = grants.len();
        grants.extend_from_slice(public);
        let id = xxh3_64(format!("{source:?}{name}").as_bytes());
        Self { name: name.to_owned(), source, grants, own_grants, expires_ms, id, key_scope }
    }

    /// The same caller with every right, as long as tokens are not required.
    pub fn unrestricted(&self) -> Self {
        let grants = vec![Grant::new(token::RIGHTS.map(str::to_owned).into(), None, None)];
        Self { own_grants: grants.len(), grants, ..self.clone() }
    }

    /// The same caller with `public` in place of the anonymous grants.
    pub fn with_public(&self, public: &[Grant]) -> Self {
        let grants = self.grants.iter().take(self.own_grants).chain(public).cloned().collect();
        Self { grants, ..self.clone() }
    }

    /// Whether it is the consumer `name` of a subscription. The prefix keeps a user who can choose their `sub` from
    /// passing for a token. A `sub` is unique only within its issuer, so it is not enough if `needs_issuer`.
    fn is_consumer(&self, name: &str, needs_issuer: bool) -> bool {
        match &self.source {
            Source::File | Source::Catalog => {
                self.name == name && !name.starts_with("jwt:") && !name.starts_with("jwt@")
            }
            Source::Jwt { issuer } => {
                let subject = match name.strip_prefix("jwt@") {
                    Some(rest) => rest.strip_prefix(issuer.as_str()).and_then(|rest| rest.strip_prefix('#')),
                    None => name.strip_prefix("jwt:").filter(|_| !needs_issuer),
                };
                subject == Some(self.name.as_str())
            }
            Source::Anonymous => false,
        }
    }

    /// The grants that give `right` on `collection`, or on any collection.
    pub fn granting(&self, right: Right, collection: Option<&str>) -> impl Iterator<Item = &Grant> {
        self.grants.iter().filter(move |grant| {
            grant.rights.iter().any(|own| own == right.name())
                && grant
                    .collections
                    .as_ref()
                    .zip(collection)
                    .is_none_or(|(names, name)| names.iter().any(|own| own == name))
        })
    }
}

/// Which ids a call touches.
#[derive(Debug, Clone, Copy)]
pub enum Ids<'a> {
    All,
    One(&'a str),
    /// Not known until the body is read. The handler must check each one.
    InBody,
}

/// Who sent a request. `None` is an unknown caller while tokens are not required: everything is allowed.
#[derive(Debug, Clone, Copy)]
pub struct Caller<'a>(pub Option<&'a Principal>);

impl<'a> Caller<'a> {
    /// Identifies the token for rate limits, if there is one.
    pub fn token(self) -> Option<u64> {
        self.0.filter(|principal| principal.source != Source::Anonymous).map(|principal| principal.id)
    }

    /// Whether it is one of the application's users, of which there can be any number: it has a JWT, a token for one id,
    /// or only the anonymous grants.
    pub fn is_end_user(self) -> bool {
        self.0.is_some_and(|principal| match principal.source {
            Source::Jwt { .. } | Source::Anonymous => true,
            Source::File | Source::Catalog => {
                principal.grants.iter().take(principal.own_grants).any(|grant| grant.partition.is_some())
            }
        })
    }

    /// `SOURCE:NAME`, for the audit log.
    pub fn actor(self) -> String {
        let known = self.0.filter(|principal| principal.source != Source::Anonymous);
        known
            .map_or_else(|| "anonymous".to_owned(), |known| format!("{}:{}", known.source.name(), known.name))
    }

    /// Whether a write may return the document, which shows what was there before.
    pub fn can_read(self, collection: &str, id: &str) -> bool {
        self.may(Right::Read, Some(collection), Ids::One(id)).is_ok()
    }

    /// The only ids that it may read in `collection`. `None` if it may read all.
    pub fn readable_ids(self, collection: &str) -> Option<Vec<&'a str>> {
        self.0?.granting(Right::Read, Some(collection)).map(|grant| grant.partition.as_deref()).collect()
    }

    /// Whether a refusal may name `collection`: it has access to some of its documents, or may list all collections.
    pub fn knows(self, collection: &str) -> bool {
        let has_access = |right| self.may(right, Some(collection), Ids::InBody).is_ok();
        has_access(Right::Read)
            || has_access(Right::Write)
            || self.has(Right::Admin)
            || self.has(Right::Schema)
    }

    /// Whether it has `right` for the whole cluster.
    pub fn has(self, right: Right) -> bool {
        self.0.is_none_or(|principal| {
            principal
                .granting(right, None)
                .any(|grant| grant.collections.is_none() && grant.partition.is_none())
        })
    }

    /// Checks that the caller has `admin`, or one of these `parts` of it.
    ///
    /// # Errors
    /// 403, or 401 without a token.
    pub fn may_administer(self, parts: &[Right]) -> Result<(), Denied> {
        if parts.iter().any(|&part| self.has(part)) {
            return Ok(());
        }
        self.may(Right::Admin, None, Ids::All).map_err(|mut denied| {
            for part in parts.iter().filter(|_| denied.reason == Reason::Right) {
                denied.detail = format!("{} or {:?}", denied.detail, part.name());
            }
            denied
        })
    }

    /// Whether it may write `id` in every collection, including those that are created later.
    pub fn writes_everywhere(self, id: &str) -> bool {
        self.0.is_none_or(|principal| {
            principal.granting(Right::Write, None).any(|grant| {
                grant.collections.is_none() && grant.partition.as_deref().is_none_or(|own| own == id)
            })
        })
    }

    /// Whether it may write all ids of `collection`.
    pub fn writes_every_id(self, collection: &str) -> bool {
        self.0.is_none_or(|principal| {
            principal.granting(Right::Write, Some(collection)).any(|grant| grant.partition.is_none())
        })
    }

    /// The only id that it may write in `collection`, if there is exactly one.
    pub fn own_partition(self, collection: &str) -> Option<&'a str> {
        let mut partitions =
            self.0?.granting(Right::Write, Some(collection)).map(|grant| grant.partition.as_deref());
        let first = partitions.next()?;
        first.filter(|_| partitions.all(|other| other == first))
    }

    /// `key` as it is stored. A restricted caller can neither replay nor block the keys of others.
    pub fn idempotency_key(self, key: &str) -> String {
        match self.0.and_then(|principal| principal.key_scope.as_ref()) {
            Some(scope) => URL_SAFE_NO_PAD.encode(token::digest(&format!("{}:{scope}{key}", scope.len()))),
            None => key.to_owned(),
        }
    }

    /// Checks that the caller may take the jobs of `subscription`, which follows `collection`. It must be one of the
    /// consumers. If none is named, it must be a stored token that may write the whole collection.
    ///
    /// # Errors
    /// 403.
    pub fn may_consume(
        self,
        subscription: &SubscriptionInfo,
        collection: &str,
        issuers: &[JwtConfig],
    ) -> Result<(), Denied> {
        let Some(principal) = self.0 else { return Ok(()) };
        let needed_issuer = match &principal.source {
            Source::Jwt { issuer } => issuers
                .iter()
                .any(|other| other.issuer != *issuer && other.can_grant_read(collection))
                .then_some(issuer),
            Source::File | Source::Catalog | Source::Anonymous => None,
        };
        let is_stored = matches!(principal.source, Source::File | Source::Catalog);
        let (allowed, why) = match &subscription.consumers {
            Some(consumers) if !consumers.names.is_empty() => {
                (consumers.names.iter().any(|name| principal.is_consumer(name, needed_issuer.is_some())), "")
            }
            Some(_) | None if is_stored => {
                (self.writes_every_id(collection), ", and may not write its collection")
            }
            Some(_) | None => (false, ""),
        };
        if allowed {
            return Ok(());
        }
        let (token, name) = (&principal.name, &subscription.name);
        let (prefix, why) = match needed_issuer {
            Some(issuer) => (
                format!("jwt@{issuer}#"),
                ", whose JWT consumers must name their issuer because several issuers can read its collection",
            ),
            None if is_stored => (String::new(), why),
            None => ("jwt:".to_owned(), why),
        };
        let detail = format!(
            "token {token:?} is not a consumer of subscription {name:?}{why}; to let it take jobs, run `borough \
             subscription create {name} --collection {collection} --consumer {prefix}{token}`, with a --consumer \
             for each other worker too"
        );
        Err(Denied { reason: Reason::Right, detail, needed: Some(Right::Read) })
    }

    /// Checks `right` on `ids` in `collection`, or in at least one collection if that is not known yet.
    ///
    /// # Errors
    /// 403, or 401 without a token. Neither depends on what exists.
    pub fn may(self, right: Right, collection: Option<&str>, ids: Ids<'_>) -> Result<(), Denied> {
        let Some(principal) = self.0 else { return Ok(()) };
        let mut restricted_to = None;
        for grant in principal.granting(right, collection) {
            match (grant.partition.as_deref(), ids) {
                (None, _) | (_, Ids::InBody) => return Ok(()),
                (Some(own), Ids::One(id)) if own == id => return Ok(()),
                (Some(own), Ids::One(_) | Ids::All) => restricted_to = Some(own),
            }
        }
        if principal.source == Source::Anonymous {
            return Err(Denied::missing());
        }
        let (name, collection) = (&principal.name, collection.unwrap_or_default());
        let (reason, detail) = match (restricted_to, ids) {
            (Some(own), Ids::One(id)) => (
                Reason::Partition,
                format!("this token is restricted to id {own:?} and has no access to {id:?}"),
            ),
            (Some(own), Ids::All | Ids::InBody) if collection.is_empty() => {
                (Reason::Partition, format!("this token is restricted to id {own:?}"))
            }
            (Some(own), Ids::All | Ids::InBody) => (
                Reason::Partition,
                format!("this token reads its own partition: GET /v1/{collection}/{}", escape(own)),
            ),
            (None, _) if principal.granting(right, None).next().is_some() => {
                (Reason::Collection, format!("token {name:?} has no access to collection {collection:?}"))
            }
            (None, _) => (Reason::Right, format!("token {name:?} lacks the right {:?}", right.name())),
        };
        Err(Denied { reason, detail, needed: Some(right) })
    }
}
