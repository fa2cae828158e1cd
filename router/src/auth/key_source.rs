//! Keeps an issuer's keys current, from a URL or a file.
//!
//! Every well-formed key set replaces the old keys, even an empty one, because that is how an issuer revokes a key. After a
//! failure the old keys stay in use for a day.

use std::sync::Arc;
use std::time::Duration;

use borough_net::http_client;
use borough_net::reload::{self, FILE_BYTES_MAX};
use bytes::Bytes;
use http::Request;
use http::header::{CACHE_CONTROL, USER_AGENT};
use http_body_util::{BodyExt as _, Empty, Limited};
use parking_lot::RwLock;
use tokio::time::Instant;

use super::denied::{Denied, Reason};
use super::keys::{Algorithm, Key};
pub(super) use crate::config::Location;

const FETCH_MAX: Duration = Duration::from_secs(5);
const REFRESH_MIN: Duration = Duration::from_secs(300);
const DAY: Duration = Duration::from_secs(86_400);
/// Unknown key ids cause one fetch in this period, for all callers together.
const ON_DEMAND_EVERY: Duration = Duration::from_secs(30);

type Cause = Box<dyn std::error::Error + Send + Sync>;
pub type Keys = Arc<Vec<Key>>;

impl Location {
    /// The keys in a file; none for a URL.
    fn read(&self) -> Result<Vec<Key>, String> {
        match self {
            Self::Url(_) => Ok(Vec::new()),
            Self::JwksFile(path) => Key::from_jwks(&reload::read(path)?),
            Self::SecretFile(path) => {
                // The value may be the secret itself, given by mistake.
                let hide = |error: String| {
                    error.replacen(&format!("read {}", path.display()), "read secret-file", 1)
                };
                Ok(vec![Key::from_secret(&reload::read(path).map_err(hide)?)?])
            }
        }
    }
}

pub struct KeySource {
    pub location: Location,
    state: RwLock<State>,
    /// Held during a refresh. Holds the time of the last one that a request caused.
    refreshing: tokio::sync::Mutex<Option<Instant>>,
}

struct State {
    /// `None` until a URL has been fetched.
    keys: Option<Keys>,
    loaded: Instant,
    max_age: Duration,
    failed: bool,
}

impl KeySource {
    /// Reads a file at once. A URL is fetched later, so that a router starts while the issuer is down.
    pub fn open(location: Location) -> Result<Self, String> {
        let keys = (!matches!(location, Location::Url(_))).then(|| location.read()).transpose()?;
        if keys.as_ref().is_some_and(Vec::is_empty) {
            return Err(no_signing_key());
        }
        let state = State {
            keys: keys.map(Arc::new),
            loaded: Instant::now(),
            max_age: Duration::ZERO,
            failed: false,
        };
        Ok(Self { location, state: RwLock::new(state), refreshing: tokio::sync::Mutex::default() })
    }

    pub fn age(&self) -> Duration {
        self.state.read().loaded.elapsed()
    }

    /// The usable keys. The `Arc` stays the same while the keys do.
    pub fn current(&self) -> Option<Keys> {
        let state = self.state.read();
        state.keys.clone().filter(|_| state.loaded.elapsed() < state.max_age + DAY)
    }

    /// Keys that include `kid`, fetched if necessary.
    pub async fn including(&self, kid: Option<&str>) -> Result<Keys, Denied> {
        let known = || self.current().filter(|keys| keys.iter().any(|key| key.matches(kid)));
        if let Some(keys) = known() {
            return Ok(keys);
        }
        let mut last = self.refreshing.lock().await;
        if known().is_none() && last.is_none_or(|at| at.elapsed() >= ON_DEMAND_EVERY) {
            *last = Some(Instant::now());
            // After a failure, the background refresh retries and logs the cause.
            let _failed = self.refresh().await;
        }
        let failed = self.state.read().failed;
        known().ok_or_else(|| match self.current().filter(|_| !failed) {
            None => Denied::new(
                Reason::Keys,
                "the token cannot be checked, because its issuer's keys are unavailable",
            ),
            Some(keys) if keys.is_empty() => Denied::new(Reason::Signature, no_signing_key()),
            Some(_) => Denied::new(Reason::Signature, "the token's key id is not among its issuer's keys"),
        })
    }

    /// Returns whether the keys have changed.
    pub async fn refresh_if_due(&self) -> Result<bool, String> {
        let _one_at_a_time = self.refreshing.lock().await;
        let due = {
            let state = self.state.read();
            state.failed || state.loaded.elapsed() >= state.max_age
        };
        if due { self.refresh().await } else { Ok(false) }
    }

    async fn refresh(&self) -> Result<bool, String> {
        // Set first, so that a cancelled refresh is retried too.
        self.state.write().failed = true;
        let loaded = tokio::time::timeout(FETCH_MAX, load(self.location.clone())).await;
        let (keys, max_age) =
            loaded.map_err(|_| format!("no response within {FETCH_MAX:?}"))?.map_err(|error| {
                let causes = std::iter::successors(error.source(), |&cause| cause.source());
                causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
            })?;
        let mut state = self.state.write();
        let changed = state.keys.as_deref() != Some(&keys);
        if changed && keys.is_empty() {
            tracing::warn!("{}, so its tokens are refused", no_signing_key());
        }
        let keys = if changed { Some(Arc::new(keys)) } else { state.keys.take() };
        *state = State { keys, loaded: Instant::now(), max_age, failed: false };
        Ok(changed)
    }
}

fn no_signing_key() -> String {
    format!("the issuer's key set has no signing key for {}", Algorithm::PUBLIC_NAMES)
}

/// The keys, and how long they are fresh.
async fn load(location: Location) -> Result<(Vec<Key>, Duration), Cause> {
    let Location::Url(uri) = location else {
        return Ok((tokio::task::spawn_blocking(move || location.read()).await??, Duration::ZERO));
    };
    let tls = tokio::task::spawn_blocking(|| http_client::tls_config(None)).await??;
    let request = Request::get(uri).header(USER_AGENT, "borough").body(Empty::<Bytes>::new())?;
    let (head, body) = http_client::build(tls, FETCH_MAX).request(request).await?.into_parts();
    if !head.status.is_success() {
        return Err(format!("the key server responded with {}", head.status).into());
    }
    let keys = Key::from_jwks(&Limited::new(body, FILE_BYTES_MAX).collect().await?.to_bytes())?;
    let directives =
        head.headers.get(CACHE_CONTROL).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let max_age =
        directives.split(',').find_map(|directive| directive.trim().strip_prefix("max-age=")?.parse().ok());
    Ok((keys, Duration::from_secs(max_age.unwrap_or(0)).clamp(REFRESH_MIN, DAY)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_well_formed_set_withdraws_a_key_and_a_malformed_one_does_not() {
        let key = |kid: usize| json!({"kty": "OKP", "crv": "Ed25519", "x": "AA", "kid": kid.to_string()});
        let set = |keys: Vec<_>| json!({"keys": keys}).to_string();
        let path = std::env::temp_dir().join(format!("borough-jwks-{}", uuid::Uuid::new_v4()));
        let open = || KeySource::open(Location::JwksFile(path.clone()));
        for (next, refusal) in [
            (set(Vec::new()), Some("no signing key")),
            (set(vec![json!({"kty": "EC", "crv": "P-521", "kid": "0"})]), Some("no signing key")),
            (set((1..200).map(key).collect()), Some("key id is not among")),
            ("{}".to_owned(), None),
            ("<html>".to_owned(), None),
        ] {
            std::fs::write(&path, set(vec![key(0)])).unwrap();
            let source = open().unwrap();
            std::fs::write(&path, &next).unwrap();
            assert_eq!(source.refresh_if_due().await.is_ok(), refusal.is_some(), "{next}");
            let denied = source.including(Some("0")).await.err();
            assert_eq!(
                denied.as_ref().map(|denied| denied.reason),
                refusal.map(|_| Reason::Signature),
                "{next}"
            );
            assert!(denied.is_none_or(|denied| denied.detail.contains(refusal.unwrap())), "{next}");
        }
        std::fs::write(&path, set(Vec::new())).unwrap();
        assert!(open().err().unwrap().contains("no signing key"));
        std::fs::remove_file(&path).unwrap();
    }
}
