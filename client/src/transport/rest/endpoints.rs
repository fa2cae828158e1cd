//! The routers a client knows: round robin over those that answer.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::HeaderValue;
use percent_encoding::percent_decode_str;
use url::{Position, Url};

/// How long a router that did not answer is left alone while another one does.
const SHUNNED: Duration = Duration::from_secs(1);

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

#[derive(Debug)]
pub(crate) struct Endpoints {
    all: Vec<Endpoint>,
    next: AtomicUsize,
    started: Instant,
}

impl Endpoints {
    /// Starts at a random one, so that many clients with one list spread over it.
    pub fn new(all: Vec<Endpoint>) -> Self {
        let first = rand::random::<u32>() as usize;
        Self { all, next: AtomicUsize::new(first), started: Instant::now() }
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// The next one in turn that is not left alone; when all of them are, the next in turn.
    pub fn pick(&self) -> Option<&Endpoint> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let now_ms = self.now_ms();
        let in_turn = |step: usize| self.all.get(turn.wrapping_add(step).checked_rem(self.all.len())?);
        let rested = |endpoint: &&Endpoint| endpoint.shunned_until_ms.load(Ordering::Relaxed) <= now_ms;
        (0..self.all.len()).filter_map(in_turn).find(rested).or_else(|| in_turn(0))
    }

    /// It did not answer.
    pub fn shun(&self, endpoint: &Endpoint) {
        let until = self.now_ms().saturating_add(u64::try_from(SHUNNED.as_millis()).unwrap_or(u64::MAX));
        endpoint.shunned_until_ms.store(until, Ordering::Relaxed);
    }

    /// It answered.
    pub fn welcome(&self, endpoint: &Endpoint) {
        endpoint.shunned_until_ms.store(0, Ordering::Relaxed);
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Endpoints {
        Endpoints::new(["http://a", "http://b", "http://c"].map(|url| Endpoint::parse(url).unwrap()).into())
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
