//! The routers a client knows: round robin over those that answer, or the one in the leader's node.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::HeaderValue;
use percent_encoding::percent_decode_str;
use url::{Position, Url};

use super::health::Health;

/// How long calls take turns again after the leader's router has failed, or shards have named different leaders.
const UNFOLLOWED: Duration = Duration::from_secs(10);

/// One router.
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// Scheme and authority, and a path prefix if there is one, without a slash at the end.
    pub base: String,
    pub has_prefix: bool,
    /// Credentials from the URL, for a proxy. They are kept out of `base`, which errors show.
    pub basic_auth: Option<HeaderValue>,
    pub(super) health: Health,
}

impl Endpoint {
    /// Parses a router's URL, or says what is wrong with it.
    pub fn parse(url: &str) -> Result<Self, String> {
        let url = match Url::parse(url) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => url,
            Ok(_) | Err(url::ParseError::RelativeUrlWithoutBase) => {
                return Err("it must start with http:// or https://".to_owned());
            }
            Err(error) => return Err(error.to_string()),
        };
        if url.query().is_some() || url.fragment().is_some() {
            return Err("it must not have a query or a fragment".to_owned());
        }
        let prefix = url.path().trim_end_matches('/');
        Ok(Self {
            base: format!("{}://{}{prefix}", url.scheme(), &url[Position::BeforeHost..Position::AfterPort]),
            has_prefix: !prefix.is_empty(),
            basic_auth: basic_auth(&url),
            health: Health::default(),
        })
    }
}

fn basic_auth(url: &Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let encoded = BASE64_STANDARD.encode(percent_decode_str(&pair).collect::<Vec<_>>());
    let mut header = HeaderValue::try_from(format!("Basic {encoded}")).ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// What responses have said about the leader.
#[derive(Debug, Default)]
struct Leader {
    /// The normalised URL that was named last, and that response's shard.
    named: Option<(String, Option<String>)>,
    unfollowed_until: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct Endpoints {
    all: Vec<Endpoint>,
    next: AtomicUsize,
    /// `None` unless the client follows the leader.
    leader: Option<Mutex<Leader>>,
}

impl Endpoints {
    /// Starts at a random one, so that many clients with one list spread over it.
    pub fn new(all: Vec<Endpoint>, follow_leader: bool) -> Self {
        let first = rand::random::<u32>() as usize;
        let leader = follow_leader.then(Mutex::default);
        Self { all, next: AtomicUsize::new(first), leader }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// The leader's, or else the next one in turn that is not avoided. If all are, a call's attempts go through them,
    /// starting with the one that has failed least. `earlier` counts the call's attempts so far.
    pub fn pick(&self, earlier: usize) -> Option<&Endpoint> {
        if let Some(followed) = self.followed() {
            return Some(followed);
        }
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let usable = || self.all.iter().filter(|endpoint| !endpoint.health.is_avoided());
        // Another call may change the number meanwhile.
        turn.checked_rem(usable().count()).and_then(|nth| usable().take(nth + 1).last()).or_else(|| {
            let mut all: Vec<_> = self.all.iter().collect();
            all.sort_by_cached_key(|endpoint| endpoint.health.failures());
            all.get(earlier.checked_rem(all.len())?).copied()
        })
    }

    /// Those that the caller must probe now. A single router gets every call anyway.
    pub fn claim_probes(&self) -> impl Iterator<Item = &Endpoint> {
        let now = Instant::now();
        self.all.iter().filter(move |endpoint| self.all.len() > 1 && endpoint.health.claim_probe(now))
    }

    fn leader(&self) -> Option<MutexGuard<'_, Leader>> {
        Some(self.leader.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// No other address than those that the program gave may get its token.
    fn followed(&self) -> Option<&Endpoint> {
        let leader = self.leader()?;
        if leader.unfollowed_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        let (base, _) = leader.named.as_ref()?;
        self.all.iter().find(|endpoint| endpoint.base == *base && !endpoint.health.is_avoided())
    }

    /// A response has named the router of its shard's leader.
    pub fn note_leader(&self, url: &str, shard: Option<&str>) {
        let Some(mut leader) = self.leader() else { return };
        let base = Endpoint::parse(url).map(|endpoint| endpoint.base).unwrap_or_default();
        // If the shards have different leaders, no router is the best.
        if leader.named.as_ref().is_some_and(|(before, of)| *before != base && of.as_deref() != shard) {
            leader.unfollowed_until = Some(Instant::now() + UNFOLLOWED);
        }
        leader.named = Some((base, shard.map(str::to_owned)));
    }

    /// An attempt has failed, and might succeed elsewhere.
    pub fn note_failure(&self, endpoint: &Endpoint) {
        if let Some(mut leader) = self.leader()
            && leader.named.as_ref().is_some_and(|(base, _)| *base == endpoint.base)
        {
            leader.unfollowed_until = Some(Instant::now() + UNFOLLOWED);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Endpoints {
        Endpoints::new(
            ["http://a", "http://b", "http://c"].map(|url| Endpoint::parse(url).unwrap()).into(),
            true,
        )
    }

    #[test]
    fn only_a_listed_leader_of_all_shards_is_followed() {
        let endpoints = three();
        let follows = |url, shard| {
            endpoints.note_leader(url, Some(shard));
            endpoints.followed().map(|endpoint| endpoint.base.clone())
        };
        assert_eq!(follows("http://d", "1"), None);
        assert_eq!(follows("HTTP://A:80/", "1").as_deref(), Some("http://a"));
        assert_eq!(follows("http://b", "1").as_deref(), Some("http://b"));
        assert_eq!(follows("http://b", "2").as_deref(), Some("http://b"));
        assert!(endpoints.leader().unwrap().unfollowed_until.is_none());
        follows("http://c", "3");
        assert!(endpoints.leader().unwrap().unfollowed_until.is_some());
    }

    #[test]
    fn urls_are_normalised() {
        for (url, base) in [
            ("http://a:1/", "http://a:1"),
            ("http://a/prefix/", "http://a/prefix"),
            (" HTTPS://A:443/x/../my db\r\n", "https://a/my%20db"),
            ("http://user:secret@[::1]:8080", "http://[::1]:8080"),
        ] {
            assert_eq!(Endpoint::parse(url).unwrap().base, base);
        }
    }

    /// The hosts that get the first attempts of six calls.
    fn turns(endpoints: &Endpoints) -> String {
        let mut hosts: Vec<_> =
            (0..6).map(|_| endpoints.pick(0).unwrap().base.replace("http://", "")).collect();
        hosts.sort();
        hosts.concat()
    }

    #[test]
    fn the_others_share_the_calls_of_a_silent_one_even_if_it_leads() {
        let endpoints = three();
        assert_eq!(turns(&endpoints), "aabbcc");
        endpoints.note_leader("http://a", None);
        assert_eq!(turns(&endpoints), "aaaaaa");
        endpoints.all[0].health.attempt().end(false);
        assert_eq!(turns(&endpoints), "bbbccc");
    }

    #[test]
    fn if_all_have_failed_a_call_tries_each_and_the_worst_last() {
        let endpoints = three();
        for endpoint in &endpoints.all {
            endpoint.health.attempt().end(false);
        }
        assert!(endpoints.all[0].health.claim_probe(Instant::now() + Duration::from_secs(1)));
        let tried = [0, 1, 2, 3].map(|earlier| endpoints.pick(earlier).unwrap().base.as_str());
        assert_eq!(tried, ["http://b", "http://c", "http://a", "http://b"]);
        endpoints.all[2].health.attempt().end(true);
        assert_eq!(turns(&endpoints), "cccccc");
    }
}
