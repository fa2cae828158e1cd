//! Verifies JWTs (RFC 7519, RFC 8725) and turns their claims into grants.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use borough_net::exchange::cluster_time::now_ms;
use borough_proto::cluster::token::Digest;
use borough_proto::rest::http_api::Grant;
use quick_cache::sync::Cache;
use serde_json::Value;
use tokio::time::Instant;

use super::caller::{Principal, Source};
use super::denied::{Denied, Reason};
use super::key_source::{KeySource, Keys, Location};
use super::keys::Algorithm;
use crate::config::{GrantConfig, JwtConfig};

/// Allowed difference between our clock and the issuer's.
const LEEWAY_MS: u64 = 60_000;
/// Verifying a signature costs more than serving a read, so results are cached.
const CACHED_MAX: usize = 10_000;
const CACHED_FOR: Duration = Duration::from_secs(300);
/// Bounds the work for a token without `kid`, which is tried with every key.
const CANDIDATES_MAX: usize = 100;

/// The configured issuers.
pub struct Issuers {
    issuers: Vec<(JwtConfig, Arc<KeySource>)>,
    verified: Cache<Digest, Arc<Verified>>,
}

struct Verified {
    principal: Arc<Principal>,
    at: Instant,
    source: Arc<KeySource>,
    keys: Keys,
}

impl Issuers {
    /// Keeps the keys of `previous`, so that a reload does not depend on the key servers.
    pub fn new(configs: &[JwtConfig], previous: Option<&Self>) -> Result<Self, String> {
        let open = |config: &JwtConfig| -> Result<_, String> {
            let location = Location::of(config)?;
            match previous.iter().flat_map(|old| &old.issuers).find(|(_, source)| source.location == location)
            {
                Some((_, source)) => Ok(Arc::clone(source)),
                None => KeySource::open(location).map(Arc::new),
            }
        };
        let issuers = configs.iter().enumerate().map(|(number, config)| {
            Ok((config.clone(), open(config).map_err(|why| format!("auth.jwt[{number}]: {why}"))?))
        });
        Ok(Self { issuers: issuers.collect::<Result<_, String>>()?, verified: Cache::new(CACHED_MAX) })
    }

    /// Refreshes the keys that are due. Returns whether any have changed, or the errors of all issuers that failed.
    pub async fn refresh(&self) -> Result<bool, String> {
        let mut refreshes = Vec::new();
        for (config, source) in &self.issuers {
            refreshes.push(async move {
                let result = source.refresh_if_due().await;
                metrics::gauge!("borough_router_jwks_age_seconds", "issuer" => config.issuer.clone())
                    .set(source.age());
                result.map_err(|why| format!("issuer {}: {why}", config.issuer))
            });
        }
        let results = futures::future::join_all(refreshes).await;
        let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err().cloned()).collect();
        if errors.is_empty() { Ok(results.contains(&Ok(true))) } else { Err(errors.join("; ")) }
    }

    /// The result of an earlier [`Self::verify`], unless the keys have changed since.
    pub fn cached(&self, digest: &Digest) -> Option<Arc<Principal>> {
        let hit = self.verified.get(digest).filter(|hit| hit.at.elapsed() < CACHED_FOR)?;
        Arc::ptr_eq(&hit.source.current()?, &hit.keys).then(|| Arc::clone(&hit.principal))
    }

    /// Checks everything but expiry, which the caller checks on every request.
    pub async fn verify(
        &self,
        token: &str,
        digest: Digest,
        public: &[Grant],
    ) -> Result<Arc<Principal>, Denied> {
        let parse = || Jwt::parse(token).filter(|_| !self.issuers.is_empty()).ok_or_else(Denied::unknown);
        // Anybody can send a token whose parsed form is sixty times its size, so that is not kept while keys are fetched.
        let ((config, source), algorithm, kid) = {
            let jwt = parse()?;
            // The headers `jku` and `x5u` are ignored, because keys come only from the issuer's configuration.
            if jwt.header.get("crit").is_some() {
                return Err(Denied::new(
                    Reason::Malformed,
                    "the token has critical extensions (crit), which are not supported",
                ));
            }
            (self.issuer_of(&jwt.claims)?, jwt.algorithm()?, text(jwt.header.get("kid")).map(str::to_owned))
        };
        let keys = source.including(kid.as_deref()).await?;
        let jwt = parse()?;
        jwt.check_signature(&keys, algorithm, kid.as_deref())?;
        let principal = Arc::new(principal(config, &jwt.claims, public)?);
        let verified = Verified {
            principal: Arc::clone(&principal),
            at: Instant::now(),
            source: Arc::clone(source),
            keys,
        };
        self.verified.insert(digest, Arc::new(verified));
        Ok(principal)
    }

    fn issuer_of(&self, claims: &Value) -> Result<&(JwtConfig, Arc<KeySource>), Denied> {
        let issuer = text(claims.get("iss"));
        let named = || self.issuers.iter().filter(|(config, _)| issuer == Some(&config.issuer));
        let (first, _) = named()
            .next()
            .ok_or_else(|| Denied::new(Reason::Unknown, "the token's issuer (iss) is not configured"))?;
        let found = named()
            .find(|(config, _)| has(claims, config.audience_claim(), &config.audience.as_str().into()));
        found.ok_or_else(|| {
            let name = first.audience_claim();
            let detail = match claim(claims, name) {
                Some(_) => format!("the token's audience ({name}) is not the configured one"),
                None => format!(
                    "the token has no audience ({name}); the issuer's audience-claim can name another claim"
                ),
            };
            Denied::new(Reason::Audience, detail)
        })
    }
}

/// A token in compact serialization, not verified yet.
struct Jwt<'a> {
    header: Value,
    claims: Value,
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    fn parse(token: &'a str) -> Option<Self> {
        let json = |part: &str| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).ok()?).ok();
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        Some(Self {
            header: json(header)?,
            claims: json(claims)?,
            signed,
            signature: URL_SAFE_NO_PAD.decode(signature).ok()?,
        })
    }

    fn algorithm(&self) -> Result<Algorithm, Denied> {
        text(self.header.get("alg")).and_then(Algorithm::named).ok_or_else(|| {
            let detail = format!("the token's algorithm (alg) must be HS256, {}", Algorithm::PUBLIC_NAMES);
            Denied::new(Reason::Signature, detail)
        })
    }

    fn check_signature(&self, keys: &Keys, algorithm: Algorithm, kid: Option<&str>) -> Result<(), Denied> {
        let candidates: Vec<_> =
            keys.iter().filter(|key| key.matches(kid) && key.algorithm == algorithm).collect();
        let detail = if candidates.is_empty() {
            "the token's algorithm (alg) is not that of its issuer's key"
        } else if candidates.len() > CANDIDATES_MAX {
            "too many of the issuer's keys could have signed the token; it needs a unique key id (kid)"
        } else if candidates.iter().all(|key| key.has_unsupported_size()) {
            "the issuer's RSA key must have 2,048 to 8,192 bits"
        } else if !candidates.iter().any(|key| key.verifies(self.signed.as_bytes(), &self.signature)) {
            "the token's signature is invalid"
        } else {
            return Ok(());
        };
        Err(Denied::new(Reason::Signature, detail))
    }
}

fn principal(config: &JwtConfig, claims: &Value, public: &[Grant]) -> Result<Principal, Denied> {
    let time_ms = |name: &str| match claims.get(name).and_then(Value::as_f64) {
        // The cast saturates.
        Some(seconds) => Ok((seconds * 1000.0) as u64),
        None => Err(Denied::new(Reason::Malformed, format!("the token's {name} claim must be a number"))),
    };
    let expires_ms = time_ms("exp")?.saturating_add(LEEWAY_MS);
    if claims.get("nbf").is_some() && time_ms("nbf")? > now_ms() + LEEWAY_MS {
        return Err(Denied::new(Reason::Expired, "the token is not valid yet (nbf)"));
    }
    let Some(subject) = text(claims.get("sub")) else {
        return Err(Denied::new(
            Reason::Right,
            "the token grants nothing: its sub claim must be a non-empty string",
        ));
    };
    let grants = config.grants.iter().filter_map(|grant| granted(grant, claims)).collect();
    Ok(Principal::new(
        subject,
        Source::Jwt { issuer: config.issuer.clone() },
        grants,
        public,
        Some(expires_ms),
    ))
}

/// An absent claim never matches, and gives no partition.
fn granted(grant: &GrantConfig, claims: &Value) -> Option<Grant> {
    let own_claim = grant.own_claim.as_deref().unwrap_or("sub");
    let partition = if grant.own { Some(id_in(claim(claims, own_claim)?)?) } else { None };
    let applies = grant.when.iter().all(|(name, wanted)| has(claims, name, wanted));
    applies.then(|| {
        Grant::new(grant.rights.clone(), grant.named_collections().map(<[String]>::to_vec), partition)
    })
}

/// Other numbers than 64-bit integers are rounded when they are parsed, and could name another user's id.
fn id_in(value: &Value) -> Option<String> {
    if value.is_i64() || value.is_u64() {
        Some(value.to_string())
    } else {
        text(Some(value)).map(str::to_owned)
    }
}

fn text(value: Option<&Value>) -> Option<&str> {
    value?.as_str().filter(|text| !text.is_empty())
}

/// The claim with this exact name, or else at this dotted path.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| name.split('.').try_fold(claims, |value, part| value.get(part)))
}

/// Whether a claim equals `wanted` or is a list that contains it.
fn has(claims: &Value, name: &str, wanted: &Value) -> bool {
    match claim(claims, name) {
        Some(Value::Array(items)) => items.contains(wanted),
        // OAuth scopes are separated by spaces (RFC 8693 §4.2).
        Some(Value::String(scopes)) if matches!(name, "scope" | "scp") => {
            scopes.split(' ').any(|scope| wanted == scope)
        }
        found => found == Some(wanted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refresh_names_every_broken_issuer() {
        let secret_file = std::env::temp_dir().join(format!("borough-secret-{}", uuid::Uuid::new_v4()));
        std::fs::write(&secret_file, [b'a'; 32]).unwrap();
        let configs = ["a", "b"].map(|issuer| JwtConfig {
            issuer: issuer.to_owned(),
            secret_file: secret_file.clone(),
            ..JwtConfig::default()
        });
        let issuers = Issuers::new(&configs, None).unwrap();
        assert_eq!(issuers.refresh().await, Ok(false));
        std::fs::remove_file(&secret_file).unwrap();
        let error = issuers.refresh().await.unwrap_err();
        assert!(error.contains("issuer a: ") && error.contains("issuer b: "), "{error}");
    }
}
