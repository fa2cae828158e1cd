//! Identifies callers by bearer token (RFC 6750): from the router's settings, from the catalog, or a JWT.
//!
//! Only digests are kept and compared, so neither memory nor timing gives a token away. What the request's head decides
//! is decided before its body is read and before it counts against a rate limit.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use borough_net::exchange::cluster_time;
use borough_proto::ClusterMap;
use borough_proto::cluster::token::{self, Digest};
use borough_proto::limits::BEARER_TOKEN_BYTES_MAX;
use borough_proto::rest::http_api::{Grant, valid_bearer_token};
use http::HeaderMap;
use http::header::AUTHORIZATION;

use crate::config::{AuthConfig, digest_of_hex};
use crate::routes::Need;

mod caller;
mod denied;
mod jwt;
mod key_source;
mod keys;
pub mod rules;
pub mod web_pages;

pub use caller::{Caller, Ids, Principal, Source};
pub use denied::{Denied, Reason};

pub use crate::routes::Right;

type Tokens = HashMap<Digest, Arc<Principal>>;

/// One version of the `[auth]` settings. A reload replaces it, and with it all cached results.
pub struct Auth {
    pub config: AuthConfig,
    pub issuers: jwt::Issuers,
    file: Tokens,
    /// The catalog's tokens, and the epoch of the map that they are from.
    catalog: ArcSwap<(u64, Tokens)>,
    /// Its grants are added to every other principal's.
    anonymous: Arc<Principal>,
    /// Those of its grants that include change feeds.
    watchable: Vec<Grant>,
}

impl Auth {
    /// # Errors
    /// When an issuer's key file is unusable.
    pub fn new(config: &AuthConfig, previous: Option<&Self>) -> Result<Self, String> {
        let read =
            |names: &Vec<String>| Grant::new(vec![Right::Read.name().to_owned()], Some(names.clone()), None);
        let public: Vec<_> = config.anonymous.iter().map(|rule| read(&rule.collections)).collect();
        let file = config.tokens.iter().filter_map(|token| {
            let principal = Principal::new(&token.name, Source::File, vec![token.grant()], &public, None);
            Some((digest_of_hex(&token.sha256)?, Arc::new(principal)))
        });
        Ok(Self {
            config: config.clone(),
            issuers: jwt::Issuers::new(&config.jwt, previous.map(|previous| &previous.issuers))?,
            file: file.collect(),
            catalog: ArcSwap::default(),
            anonymous: Arc::new(Principal::new("anonymous", Source::Anonymous, Vec::new(), &public, None)),
            watchable: config
                .anonymous
                .iter()
                .filter(|rule| rule.watch)
                .map(|rule| read(&rule.collections))
                .collect(),
        })
    }

    /// Whether the decision about this request may depend on the catalog.
    pub fn needs_catalog(&self, headers: &HeaderMap) -> bool {
        !self.config.is_on()
            || bearer(headers).is_ok_and(|token| !self.file.contains_key(&token::digest(token)))
    }

    /// Who sent a request with these headers. An invalid token is never treated as no token.
    ///
    /// # Errors
    /// 401, or 503 without the keys to check a JWT.
    pub async fn identify(&self, headers: &HeaderMap, map: &ClusterMap) -> Result<Arc<Principal>, Denied> {
        let token = match bearer(headers) {
            Ok(token) => token,
            Err(Reason::Missing) => return Ok(Arc::clone(&self.anonymous)),
            Err(reason)
                if headers.get(AUTHORIZATION).is_some_and(|value| value.len() > BEARER_TOKEN_BYTES_MAX) =>
            {
                return Err(Denied::new(
                    reason,
                    format!("the token is longer than {BEARER_TOKEN_BYTES_MAX} bytes"),
                ));
            }
            Err(reason) => {
                return Err(Denied::new(
                    reason,
                    "the Authorization header must contain exactly one bearer token (RFC 6750)",
                ));
            }
        };
        let digest = token::digest(token);
        let known = self.in_catalog(&digest, map).or_else(|| self.file.get(&digest).cloned());
        let principal = match known.or_else(|| self.issuers.cached(&digest)) {
            Some(principal) => principal,
            None => Box::pin(self.issuers.verify(token, digest, &self.anonymous.grants)).await?,
        };
        if principal.expires_ms.is_some_and(|expires| cluster_time::now_ms() >= expires) {
            return Err(Denied::new(Reason::Expired, "the token has expired"));
        }
        Ok(principal)
    }

    /// `principal` without the anonymous grants that do not count for `need`; `None` if all of them count.
    pub fn narrowed(&self, principal: &Principal, need: Need) -> Option<Arc<Principal>> {
        let public: &[Grant] = match need {
            Need::Watch => &self.watchable,
            Need::Consume => &[],
            Need::Nothing
            | Need::AnyToken
            | Need::Admin
            | Need::AdminOr(_)
            | Need::Read
            | Need::Write
            | Need::ReadInBody
            | Need::WriteInBody
            | Need::ReadOrWriteInBody => return None,
        };
        (public.len() < self.anonymous.grants.len()).then(|| Arc::new(principal.with_public(public)))
    }

    fn in_catalog(&self, digest: &Digest, map: &ClusterMap) -> Option<Arc<Principal>> {
        let held = self.catalog.load();
        if held.0 >= map.epoch() {
            return held.1.get(digest).cloned();
        }
        let tokens = map.security().tokens.iter().filter_map(|info| {
            let principal = Principal::new(
                &info.name,
                Source::Catalog,
                vec![info.into()],
                &self.anonymous.grants,
                info.expires_ms,
            );
            Some((Digest::try_from(&*info.sha256).ok()?, Arc::new(principal)))
        });
        let tokens: Tokens = tokens.collect();
        let found = tokens.get(digest).cloned();
        self.catalog.store(Arc::new((map.epoch(), tokens)));
        found
    }
}

/// The bearer token of a request. Credentials of another scheme are none.
fn bearer(headers: &HeaderMap) -> Result<&str, Reason> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let value = values.next().ok_or(Reason::Missing)?;
    if values.next().is_some() {
        return Err(Reason::Malformed);
    }
    let text = value.to_str().map_err(|_| Reason::Malformed)?;
    let (scheme, token) = text.split_once(' ').unwrap_or((text, ""));
    if !scheme.eq_ignore_ascii_case("bearer") {
        return Err(Reason::Missing);
    }
    let token = token.trim_matches(' ');
    if valid_bearer_token(token) { Ok(token) } else { Err(Reason::Malformed) }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;
    use crate::config::TokenConfig;

    /// What `printf %s abc | sha256sum` prints (the example of FIPS 180-2).
    const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    fn headers(values: &[&[u8]]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_bytes(value).unwrap());
        }
        headers
    }

    fn auth(sha256: &str) -> Auth {
        let token = TokenConfig {
            name: "t".to_owned(),
            sha256: sha256.to_owned(),
            rights: vec!["read".to_owned()],
            collections: Some(vec!["users".to_owned()]),
        };
        Auth::new(&AuthConfig { tokens: vec![token], ..AuthConfig::default() }, None).unwrap()
    }

    #[test]
    fn a_digest_is_what_sha256sum_prints() {
        assert_eq!(digest_of_hex(ABC), Some(token::digest("abc")));
        assert_eq!(digest_of_hex(&ABC.to_uppercase()), Some(token::digest("abc")));
        for text in ["", "abc", &ABC[2..], &ABC[1..], &format!("{ABC}00"), &ABC.replace('b', "g")] {
            assert_eq!(digest_of_hex(text), None, "{text}");
        }
        assert_eq!(digest_of_hex(&ABC.replace("ba", "é")), None);
    }

    #[test]
    fn one_header_with_one_bearer_token_is_read() {
        for value in ["Bearer abc", "bearer abc", "BEARER   abc"] {
            assert_eq!(bearer(&headers(&[value.as_bytes()])), Ok("abc"), "{value}");
        }
        let table: &[(&[&[u8]], Reason)] = &[
            (&[], Reason::Missing),
            (&[b"Basic YTpi"], Reason::Missing),
            (&[b"abc"], Reason::Missing),
            (&[b""], Reason::Missing),
            (&[b"Bearerabc"], Reason::Missing),
            (&[b"Bearer"], Reason::Malformed),
            (&[b"Bearer  "], Reason::Malformed),
            (&[b"Bearer a b"], Reason::Malformed),
            (&[b"Bearer \"abc\""], Reason::Malformed),
            (&[b"Bearer abc, Bearer abc"], Reason::Malformed),
            (&[b"Bearer a\xffb"], Reason::Malformed),
            (&[b"Bearer abc", b"Bearer abc"], Reason::Malformed),
            (&[b"Bearer abc", b"Basic YTpi"], Reason::Malformed),
        ];
        for (values, reason) in table {
            assert_eq!(bearer(&headers(values)), Err(*reason), "{values:?}");
        }
    }

    async fn identify(auth: &Auth, token: &str) -> Result<Arc<Principal>, Denied> {
        auth.identify(&headers(&[format!("Bearer {token}").as_bytes()]), &ClusterMap::default()).await
    }

    #[tokio::test]
    async fn a_token_is_known_by_its_digest_alone() {
        let auth = auth(ABC);
        assert_eq!(identify(&auth, "abc").await.unwrap().name, "t");
        for other in ["abd", "ABC", "abc=", ABC] {
            assert_eq!(identify(&auth, other).await.unwrap_err(), Denied::unknown(), "{other}");
        }
    }

    #[tokio::test]
    async fn a_token_that_cannot_be_used_lets_nobody_in() {
        let auth = auth("nonsense");
        assert!(auth.config.is_on());
        assert_eq!(identify(&auth, "nonsense").await.unwrap_err(), Denied::unknown());
    }

    #[tokio::test]
    async fn rights_and_collections_count_together() {
        let principal = identify(&auth(ABC), "abc").await.unwrap();
        let may =
            |right, name| Caller(Some(&principal)).may(right, name, Ids::All).map_err(|denied| denied.reason);
        assert_eq!(may(Right::Read, Some("users")), Ok(()));
        assert_eq!(may(Right::Read, Some("posts")), Err(Reason::Collection));
        assert_eq!(may(Right::Write, Some("users")), Err(Reason::Right));
        assert_eq!(may(Right::Admin, None), Err(Reason::Right));
    }
}
