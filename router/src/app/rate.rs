//! A limit on the requests of one client. Off unless configured.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;
use std::time::Duration;

use borough_proto::rest::error::ProblemType;
use governor::clock::{Clock as _, DefaultClock};
use governor::middleware::StateInformationMiddleware;
use governor::state::keyed::DefaultKeyedStateStore;
use governor::{Quota, RateLimiter};
use http::{HeaderMap, HeaderName, HeaderValue};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::RateLimitConfig;
use crate::fair::Client;
use crate::http::refusal::Refusal;

type Limiter = RateLimiter<Client, DefaultKeyedStateStore<Client>, DefaultClock, StateInformationMiddleware>;

const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
const POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
/// With more clients below their full burst than this, all counts start again.
const CLIENTS_MAX: usize = 100_000;

/// Counts requests by client.
pub struct ClientLimit {
    limiter: Limiter,
    clock: DefaultClock,
    policy: HeaderValue,
    burst: u32,
    pub config: RateLimitConfig,
}

impl ClientLimit {
    /// `None` when the limit is off.
    pub fn new(config: &RateLimitConfig) -> Option<Self> {
        let per_second = NonZeroU32::new(config.per_second)?;
        let burst = NonZeroU32::new(config.burst).unwrap_or(per_second);
        let limiter = RateLimiter::keyed(Quota::per_second(per_second).allow_burst(burst))
            .with_middleware::<StateInformationMiddleware>();
        let window = burst.get().div_ceil(per_second.get());
        // Clients pace themselves by quota / window, so that ratio must be the sustained rate.
        let quota = u64::from(window) * u64::from(per_second.get());
        let policy = HeaderValue::from_str(&format!("\"client\";q={quota};w={window}")).ok()?;
        Some(Self {
            limiter,
            clock: DefaultClock::default(),
            policy,
            burst: burst.get(),
            config: config.clone(),
        })
    }

    /// Counts a request against its token, or against its address while auth is off; answers the headers that tell what
    /// is left.
    ///
    /// # Errors
    /// 429.
    pub fn check(
        &self,
        token: Option<u64>,
        peer: Option<SocketAddr>,
        headers: &HeaderMap,
    ) -> Result<HeaderMap, Refusal> {
        let Some(client) = client(token, self.config.trust_forwarded, peer, headers) else {
            return Ok(HeaderMap::new());
        };
        match self.limiter.check_key(&client) {
            Ok(state) => {
                let left = state.remaining_burst_capacity();
                Ok(self.headers(
                    left,
                    Duration::from_secs(u64::from((self.burst - left).div_ceil(self.config.per_second))),
                ))
            }
            Err(not_until) => {
                let pause = not_until.wait_time_from(self.clock.now());
                crate::metrics::refused("rate");
                let detail = format!("rate limit of {} requests per second exceeded", self.config.per_second);
                let mut refusal = Refusal::new(ProblemType::TooManyRequests, detail).retry_after(pause);
                refusal.headers_mut().extend(self.headers(0, pause));
                Err(refusal)
            }
        }
    }

    fn headers(&self, left: u32, reset: Duration) -> HeaderMap {
        let mut headers = HeaderMap::with_capacity(2);
        headers.insert(POLICY, self.policy.clone());
        let seconds = reset.as_secs() + u64::from(reset.subsec_nanos() > 0);
        if let Ok(value) = HeaderValue::from_str(&format!("\"client\";r={left};t={seconds}")) {
            headers.insert(RATE_LIMIT, value);
        }
        headers
    }

    pub fn burst(&self) -> u32 {
        self.burst
    }

    /// The pause after which a client may send this many requests at once, or a whole burst.
    pub fn pause_for(&self, requests: usize) -> Duration {
        Duration::from_secs(requests.min(self.burst as usize) as u64) / self.config.per_second
    }

    /// Forgets clients that are back at their full burst. If too many are left even so, returns a replacement (I8).
    pub fn forget_idle(&self) -> Option<Self> {
        self.limiter.retain_recent();
        let clients = Some(self.limiter.len()).filter(|&clients| clients > CLIENTS_MAX)?;
        tracing::warn!(
            clients,
            "the rate limit tracks at most {CLIENTS_MAX} clients; all get a full burst again"
        );
        Self::new(&self.config)
    }
}

/// Whose request this is: its token's, or its address's without one.
pub fn client(
    token: Option<u64>,
    trust_forwarded: bool,
    peer: Option<SocketAddr>,
    headers: &HeaderMap,
) -> Option<Client> {
    let hash = |address| match address {
        IpAddr::V4(address) => xxh3_64(&address.octets()),
        IpAddr::V6(address) => xxh3_64(&address.octets()),
    };
    token.or_else(|| address(trust_forwarded, peer, headers).map(hash)).map(Client)
}

fn address(trust_forwarded: bool, peer: Option<SocketAddr>, headers: &HeaderMap) -> Option<IpAddr> {
    let forwarded = || {
        let last = headers.get_all("x-forwarded-for").iter().next_back()?.to_str().ok()?;
        let last = last.rsplit(',').next()?.trim();
        // Some gateways append the client's port.
        let with_port = last.parse::<SocketAddr>().map(|addr| addr.ip());
        with_port.or_else(|_| last.trim_matches(['[', ']']).parse()).ok()
    };
    let addr = trust_forwarded.then(forwarded).flatten().or(peer.map(|peer| peer.ip()))?;
    Some(match addr.to_canonical() {
        IpAddr::V4(addr) => IpAddr::V4(addr),
        // A host has a whole /64 to choose its addresses from.
        IpAddr::V6(addr) => IpAddr::V6(Ipv6Addr::from_bits(addr.to_bits() & !u128::from(u64::MAX))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit() -> ClientLimit {
        ClientLimit::new(&RateLimitConfig { per_second: 1, burst: 2, trust_forwarded: false }).unwrap()
    }

    fn peer(text: &str) -> Option<SocketAddr> {
        Some(SocketAddr::new(text.parse().unwrap(), 1))
    }

    #[test]
    fn the_limit_is_per_client_and_says_when_to_return() {
        let limit = limit();
        let none = HeaderMap::new();
        let first = limit.check(None, peer("10.0.0.1"), &none).unwrap();
        assert_eq!(first["ratelimit-policy"], "\"client\";q=2;w=2");
        assert_eq!(first["ratelimit"], "\"client\";r=1;t=1");
        assert!(limit.check(None, peer("10.0.0.1"), &none).is_ok());
        let refused = limit.check(None, peer("10.0.0.1"), &none).unwrap_err().into_response();
        assert_eq!(refused.status(), 429);
        assert_eq!(refused.headers()["retry-after"], "1");
        assert!(refused.headers().contains_key("ratelimit"));
        assert!(limit.check(None, peer("10.0.0.2"), &none).is_ok());
    }

    #[test]
    fn one_host_is_one_client() {
        let none = HeaderMap::new();
        assert_eq!(address(true, peer("2001:db8::1"), &none), address(true, peer("2001:db8::2"), &none));
        assert_eq!(address(true, peer("::ffff:10.0.0.1"), &none), address(true, peer("10.0.0.1"), &none));
        let mut forwarded = HeaderMap::new();
        forwarded.insert("x-forwarded-for", HeaderValue::from_static("6.6.6.6, 10.0.0.9"));
        assert_eq!(address(true, peer("10.0.0.1"), &forwarded), Some("10.0.0.9".parse().unwrap()));
    }

    #[test]
    fn a_token_is_one_client_wherever_it_comes_from() {
        let limit = limit();
        let none = HeaderMap::new();
        for address in ["10.0.0.1", "10.0.0.2"] {
            assert!(limit.check(Some(0), peer(address), &none).is_ok());
        }
        assert_eq!(limit.check(Some(0), peer("10.0.0.3"), &none).unwrap_err().status(), 429);
        assert!(limit.check(Some(1), peer("10.0.0.3"), &none).is_ok());
        assert!(limit.check(None, peer("10.0.0.3"), &none).is_ok());
    }

    #[test]
    fn the_policy_states_the_sustained_rate() {
        for (burst, policy) in [(10, "q=100;w=1"), (0, "q=100;w=1"), (150, "q=200;w=2")] {
            let config = RateLimitConfig { per_second: 100, burst, trust_forwarded: false };
            assert_eq!(ClientLimit::new(&config).unwrap().policy, format!("\"client\";{policy}"));
        }
    }

    #[test]
    fn a_forwarded_address_may_have_a_port() {
        for (sent, client) in [
            ("10.0.0.9:4711", "10.0.0.9"),
            ("[2001:db8::1]:4711", "2001:db8::"),
            ("[2001:db8::1]", "2001:db8::"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-forwarded-for", HeaderValue::from_static(sent));
            assert_eq!(address(true, peer("10.0.0.1"), &headers), client.parse().ok());
        }
    }

    #[test]
    fn too_many_clients_reset_the_limit_with_a_warning() {
        let config = RateLimitConfig { per_second: 1, burst: 1000, trust_forwarded: false };
        let (limit, burst) = (ClientLimit::new(&config).unwrap(), NonZeroU32::new(config.burst).unwrap());
        let exhaust =
            |client: usize| assert!(limit.limiter.check_key_n(&Client(client as u64), burst).is_ok());
        (0..CLIENTS_MAX).for_each(exhaust);
        assert!(limit.forget_idle().is_none());
        exhaust(CLIENTS_MAX);
        let logged = crate::tests::log::warnings(|| assert!(limit.forget_idle().is_some()));
        assert!(logged.contains("at most 100000 clients"), "{logged}");
    }

    #[test]
    fn off_is_off() {
        assert!(ClientLimit::new(&RateLimitConfig::default()).is_none());
    }
}
