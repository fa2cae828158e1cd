//! The routers a client knows: round robin over those that answer, or the one in the leader's node.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::HeaderValue;
use percent_encoding::percent_decode_str;
use url::{Position, Url};

/// How long a router that did not answer is left alone while another one does.
const SHUNNED: Duration = Duration::from_secs(1);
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
    /// Milliseconds since `Endpoints::started` until which it is left alone.
    shunned_until_ms: AtomicU64,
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
            shunned_until_ms: AtomicU64::new(0),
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
    started: Instant,
    /// `None` unless the client follows the leader.
    leader: Option<Mutex<Leader>>,
}

impl Endpoints {
    /// Starts at a random one, so that many clients with one list spread over it.
    pub fn new(all: Vec<Endpoint>, follow_leader: bool) -> Self {
        let first = rand::random::<u32>() as usize;
        let leader = follow_leader.then(Mutex::default);
        Self { all, next: AtomicUsize::new(first), started: Instant::now(), leader }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// The leader's, or else the next one in turn that is not left alone; when all of them are, the next in turn.
    pub fn pick(&self) -> Option<&Endpoint> {
        if let Some(followed) = self.followed() {
            return Some(followed);
        }
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let now_ms = self.now_ms();
        let in_turn = |step: usize| self.all.get(turn.wrapping_add(step).checked_rem(self.all.len())?);
        let rested = |endpoint: &&Endpoint| endpoint.shunned_until_ms.load(Ordering::Relaxed) <= now_ms;
        (0..self.all.len()).filter_map(in_turn).find(rested).or_else(|| in_turn(0))
    }

    /// It did not answer.
    pub fn shun(&self, endpoint: &Endpoint) {
        let until = self.now_ms().saturating_add(borough_proto::text::units::millis(SHUNNED));
        endpoint.shunned_until_ms.store(until, Ordering::Relaxed);
    }

    /// It answered.
    pub fn welcome(&self, endpoint: &Endpoint) {
        endpoint.shunned_until_ms.store(0, Ordering::Relaxed);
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
        self.all.iter().find(|endpoint| endpoint.base == *base)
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

    fn now_ms(&self) -> u64 {
        borough_proto::text::units::millis(self.started.elapsed())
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

    #[test]
    fn all_take_their_turn() {
        let endpoints = three();
        let mut seen: Vec<_> = (0..6).map(|_| endpoints.pick().unwrap().base.clone()).collect();
        seen.sort();
        assert_eq!(seen, ["a", "a", "b", "b", "c", "c"].map(|host| format!("http://{host}")));
    }

    #[test]
    fn a_silent_one_is_left_alone_until_all_are() {
        let endpoints = three();
        let silent = endpoints.pick().unwrap();
        endpoints.shun(silent);
        assert!((0..6).all(|_| endpoints.pick().unwrap().base != silent.base));
        for endpoint in &endpoints.all {
            endpoints.shun(endpoint);
        }
        assert!(endpoints.pick().is_some());
        endpoints.welcome(silent);
        assert!((0..6).all(|_| endpoints.pick().unwrap().base == silent.base));
    }
}
