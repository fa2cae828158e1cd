//! The router's configuration: one struct, all faults reported together before anything binds.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use borough_net::exchange::channel::{ChannelSettings, outbound_address};
use borough_net::load::admission;
use borough_net::tls::ClusterTlsConfig;
use borough_proto::cluster::token::{ALL_RIGHTS, Digest, cluster_wide};
use borough_proto::limits::{BATCH_BYTES_MAX, BATCH_ITEMS_MAX, DEADLINE_MAX, DOCUMENT_BYTES_MAX, TOKENS_MAX};
use borough_proto::rest::http_api::{Grant, valid_collection_name};
use garde::Validate;
use serde::{Deserialize, Serialize};

mod key_location;
mod security;

use data_encoding::HEXLOWER_PERMISSIVE;
pub(crate) use key_location::Location;

use security::host_name;
pub use security::{AnonymousConfig, CorsConfig, GrantConfig, JwtConfig, TlsConfig};

const SHA256_OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// Settings of `borough router`.
#[derive(Debug, Clone, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct Config {
    /// HTTP: the REST API, `/metrics`, `/docs`.
    #[garde(skip)]
    pub listen: SocketAddr,
    /// gRPC addresses of nodes, `host:port`. One that answers is enough: it names the others.
    #[garde(custom(node_count), inner(custom(addr)))]
    pub nodes: Vec<String>,
    /// Reads that any replica may answer go first to the nodes with this `zone`. Empty: to any replica.
    #[garde(length(max = 64))]
    pub zone: String,
    /// Serve the web console at `/console`.
    #[garde(skip)]
    pub console: bool,
    /// The machine's IP address that connections to nodes are made from, where it has several; the system's choice when empty.
    #[garde(skip)]
    pub outbound_address: String,
    /// Threads that serve requests; 0 is one for each processor. Fewer cost less where several processes share the processors.
    #[garde(range(max = 1024))]
    pub threads: usize,
    /// Whether threads that wake wait until others on their processor have used up their time (`SCHED_BATCH`, Linux): more
    /// requests then travel and are written together.
    #[garde(skip)]
    pub batch_scheduling: bool,
    /// The processors that its threads stay on, such as `0-3,8` (Linux); empty: all that the system gives.
    #[garde(skip)]
    pub cpu_affinity: String,
    /// The memory that requests and responses may reserve. Unset: half of the available memory.
    #[garde(range(min = 64 << 20))]
    pub memory_budget_bytes: Option<u64>,
    /// Deadline of a request that names none itself.
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<10>))]
    pub request_timeout: Duration,
    /// A node that has not answered for this long is left for another.
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<50>))]
    pub attempt_timeout: Duration,
    /// Requests that take this long are logged; 0s turns that off.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub log_slow_after: Duration,
    /// At shutdown: how long `/readyz` fails before new connections are refused, so that load balancers notice. `None` is
    /// written `auto`: 5 s, or 1 s on a loopback address, which no other machine's load balancer can reach.
    #[serde(with = "duration_or_auto")]
    #[garde(skip)]
    pub drain_delay: Option<Duration>,
    /// At stop: how long requests in flight may take.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub drain_timeout: Duration,
    /// Lets other machines connect without TLS or tokens.
    #[garde(skip)]
    pub insecure: bool,
    /// The names with a dot under which the router serves while it requires no tokens.
    #[garde(inner(custom(host_name)))]
    pub allowed_hosts: Vec<String>,
    #[garde(dive)]
    pub auth: AuthConfig,
    #[garde(skip)]
    pub tls: TlsConfig,
    /// Mutual TLS between nodes, routers and direct clients.
    #[garde(skip)]
    pub cluster_tls: ClusterTlsConfig,
    #[garde(dive)]
    pub cors: CorsConfig,
    #[garde(dive)]
    pub rate_limit: RateLimitConfig,
    #[garde(dive)]
    pub limits: LimitsConfig,
    /// Requires tokens even if the cluster map does not yet. For `borough serve`.
    #[serde(skip)]
    #[garde(skip)]
    pub tokens_required: bool,
}

/// Who may do what. Any entry makes this router require tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct AuthConfig {
    #[garde(length(max = TOKENS_MAX), dive)]
    pub tokens: Vec<TokenConfig>,
    /// Issuers of JWTs.
    #[garde(length(max = 32), dive)]
    pub jwt: Vec<JwtConfig>,
    /// Collections that can be read without a token.
    #[garde(dive)]
    pub anonymous: Vec<AnonymousConfig>,
}

/// A bearer token and what it is good for.
// Fields are texts, and absent ones empty, so that all faults are found in one run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct TokenConfig {
    /// For people: problems and this file's faults name it.
    #[garde(custom(token_name))]
    pub name: String,
    /// SHA-256 of the token, in hex: the token itself is never configured here.
    #[garde(custom(digest))]
    pub sha256: String,
    /// `read`, `write`, `admin`.
    #[garde(custom(not_empty), inner(custom(right)))]
    pub rights: Vec<String>,
    /// Confines it to these collections; all when absent.
    #[garde(inner(custom(not_empty), inner(custom(collection))))]
    pub collections: Option<Vec<String>>,
}

/// Requests of one client: of a token while auth is on, else of an address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct RateLimitConfig {
    /// Requests a second; 0 switches the limit off.
    #[garde(skip)]
    pub per_second: u32,
    /// Requests at once; `per-second` when 0.
    #[garde(skip)]
    pub burst: u32,
    /// Take the client's address from the last `X-Forwarded-For`: only behind a proxy that sets it.
    #[garde(skip)]
    pub trust_forwarded: bool,
}

/// Bounds on what a router holds at once (I8).
#[derive(Debug, Clone, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct LimitsConfig {
    /// Requests in flight; more are refused with 503.
    #[garde(range(min = 1))]
    pub requests_max: usize,
    /// Queueing delay above which a share of new requests is refused with 503; 0s turns admission control off.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub queue_delay_max: Duration,
    /// A queue of up to this many requests is never treated as overload.
    #[garde(range(min = 8))]
    pub queue_length_min: usize,
    /// Connections; requests on more are refused with 503, but for probes and `/metrics`.
    #[garde(range(min = 1))]
    pub connections_max: usize,
    /// Closes a connection that sends no complete request headers for this long. Must exceed the time for which load balancers
    /// reuse idle connections (600 s on Google Cloud).
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<1000>))]
    pub connection_idle_max: Duration,
    /// A connection whose other end has taken nothing of an answer for this long is closed.
    #[serde(with = "humantime_serde")]
    #[garde(custom(at_least::<1000>))]
    pub connection_stall_max: Duration,
    /// A connection ends with its next response after a random age between half of this and all of it; 0s turns that off.
    #[serde(with = "humantime_serde")]
    #[garde(skip)]
    pub connection_age_max: Duration,
    /// Bytes of the bodies of requests in flight; more are refused with 503.
    #[garde(range(min = BATCH_BYTES_MAX))]
    pub body_bytes_max: usize,
    /// Bytes of answers that are being put together or sent; more are refused with 503. What is read slowly counts until it is
    /// read, and what has at most 16 KiB never does.
    #[garde(range(min = BATCH_ITEMS_MAX * DOCUMENT_BYTES_MAX))]
    pub answer_bytes_max: usize,
    /// Open streams and long polls of change feeds; more are refused with 503.
    #[garde(range(min = 1))]
    pub watches_max: usize,
    /// Calls in flight to one node; more are refused with 503.
    #[garde(range(min = 16))]
    pub calls_per_node_max: usize,
    /// Bytes of requests that wait to be sent to one node; more are refused with 503.
    #[garde(range(min = 16 << 20))]
    pub queued_bytes_per_node_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 8080)),
            nodes: Vec::new(),
            zone: String::new(),
            console: true,
            outbound_address: String::new(),
            threads: 0,
            batch_scheduling: true,
            cpu_affinity: String::new(),
            memory_budget_bytes: None,
            request_timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(2),
            log_slow_after: Duration::from_secs(1),
            drain_delay: None,
            drain_timeout: Duration::from_secs(20),
            insecure: false,
            allowed_hosts: Vec::new(),
            auth: AuthConfig::default(),
            tls: TlsConfig::default(),
            cluster_tls: ClusterTlsConfig::default(),
            cors: CorsConfig::default(),
            rate_limit: RateLimitConfig::default(),
            limits: LimitsConfig::default(),
            tokens_required: false,
        }
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            requests_max: 16_384,
            queue_delay_max: admission::QUEUE_DELAY_MAX,
            queue_length_min: admission::QUEUE_LENGTH_MIN,
            connections_max: 16_384,
            connection_idle_max: Duration::from_secs(620),
            connection_stall_max: Duration::from_secs(300),
            connection_age_max: Duration::from_secs(300),
            body_bytes_max: 128 << 20,
            answer_bytes_max: 128 << 20,
            watches_max: 4096,
            calls_per_node_max: 16_384,
            queued_bytes_per_node_max: 64 << 20,
        }
    }
}

mod duration_or_auto {
    use std::time::Duration;

    use serde::de::IntoDeserializer as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(value: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(duration) => humantime_serde::serialize(duration, serializer),
            None => serializer.serialize_str("auto"),
        }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
        match String::deserialize(deserializer)?.as_str() {
            "auto" => Ok(None),
            text => humantime_serde::deserialize::<Duration, _>(text.into_deserializer()).map(Some),
        }
    }
}

impl Config {
    /// `drain-delay`, with `auto` resolved.
    pub(crate) fn effective_drain_delay(&self) -> Duration {
        self.drain_delay.unwrap_or(Duration::from_secs(if self.listen.ip().is_loopback() { 1 } else { 5 }))
    }

    /// How connections to nodes are made, before TLS is added. A running router uses `security.channel`.
    pub fn channel(&self) -> ChannelSettings {
        let local_address = outbound_address(&self.outbound_address).unwrap_or_default();
        ChannelSettings { local_address, ..ChannelSettings::default() }
    }

    /// Faults that concern more than one field; the fields' own come from [`Validate`].
    pub fn cross_field_faults(&self) -> Vec<String> {
        let mut faults = self.security_faults();
        faults.extend(outbound_address(&self.outbound_address).err());
        if self.request_timeout > DEADLINE_MAX {
            faults.push(format!("request-timeout: must be at most {DEADLINE_MAX:?}"));
        }
        if self.attempt_timeout > self.request_timeout {
            faults.push("attempt-timeout: must not be longer than request-timeout".to_owned());
        }
        if self.rate_limit.burst > 0 && self.rate_limit.per_second == 0 {
            faults.push("rate-limit.burst: has no effect while rate-limit.per-second is 0".to_owned());
        }
        self.auth.cross_field_faults(&mut faults);
        faults
    }
}

impl TokenConfig {
    pub(crate) fn grant(&self) -> Grant {
        Grant::new(self.rights.clone(), self.collections.clone(), None)
    }
}

impl AuthConfig {
    pub(crate) fn is_on(&self) -> bool {
        !(self.tokens.is_empty() && self.jwt.is_empty() && self.anonymous.is_empty())
    }

    fn cross_field_faults(&self, faults: &mut Vec<String>) {
        let (mut names, mut digests) = (HashMap::new(), HashMap::new());
        for (number, token) in self.tokens.iter().enumerate() {
            if let Some(first) = names.insert(token.name.as_str(), number) {
                faults.push(format!("auth.tokens[{number}].name: duplicates auth.tokens[{first}]"));
            }
            let digest = digest_of_hex(&token.sha256);
            if let Some(first) = digest.and_then(|digest| digests.insert(digest, number)) {
                faults.push(format!("auth.tokens[{number}].sha256: duplicates auth.tokens[{first}]"));
            }
            // The control plane is one: half of it would be a promise that is not kept.
            if let Some(right) = cluster_wide(&token.rights).filter(|_| token.collections.is_some()) {
                faults.push(format!(
                    "auth.tokens[{number}].collections: a token with the right {right:?} cannot be restricted to collections"
                ));
            }
        }
    }
}

fn node_count(nodes: &[String], (): &()) -> garde::Result {
    match nodes.len() {
        0 => Err(garde::Error::new("must be set, for example --nodes 10.0.0.1:7070,10.0.0.2:7070")),
        1..=64 => Ok(()),
        _ => Err(garde::Error::new("must list at most 64 nodes; the router discovers the others")),
    }
}

fn token_name(name: &str, (): &()) -> garde::Result {
    if (1..=64).contains(&name.len()) { Ok(()) } else { Err(garde::Error::new("must be 1 to 64 bytes long")) }
}

fn not_empty(list: &[String], (): &()) -> garde::Result {
    if list.is_empty() { Err(garde::Error::new("must not be empty")) } else { Ok(()) }
}

/// Parses 64 hex digits, with or without the `  -` that `sha256sum` prints after them.
pub(crate) fn digest_of_hex(text: &str) -> Option<Digest> {
    let text = text.trim();
    let text = text.strip_suffix(" -").or_else(|| text.strip_suffix(" *-")).unwrap_or(text).trim_end();
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?.try_into().ok()
}

fn digest(text: &str, (): &()) -> garde::Result {
    match digest_of_hex(text) {
        // What an empty shell variable gives.
        digest if digest == digest_of_hex(SHA256_OF_NOTHING) => {
            Err(garde::Error::new("is the digest of an empty token"))
        }
        Some(_) => Ok(()),
        None => {
            Err(garde::Error::new("must be the 64 hex digits that `printf %s \"$TOKEN\" | sha256sum` prints"))
        }
    }
}

fn right(text: &str, (): &()) -> garde::Result {
    if ALL_RIGHTS.contains(&text) {
        return Ok(());
    }
    Err(garde::Error::new(format!("{text:?} is not a valid right; use {}", ALL_RIGHTS.join(", "))))
}

fn collection(name: &str, (): &()) -> garde::Result {
    if valid_collection_name(name) {
        Ok(())
    } else {
        Err(garde::Error::new(format!("{name:?} is not a valid collection name")))
    }
}

fn addr(addr: &str, (): &()) -> garde::Result {
    let port = addr
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty())
        .and_then(|(_, port)| port.parse::<u16>().ok());
    if port.is_none() { Err(garde::Error::new(format!("{addr:?} is not host:port"))) } else { Ok(()) }
}

fn at_least<const MILLIS: u64>(duration: &Duration, (): &()) -> garde::Result {
    let min = Duration::from_millis(MILLIS);
    if *duration < min { Err(garde::Error::new(format!("must be at least {min:?}"))) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_needs_only_nodes() {
        assert!(Config::default().validate().unwrap_err().to_string().starts_with("nodes: must be set"));
        let config = Config { nodes: vec!["a:1".to_owned()], ..Config::default() };
        assert!(config.validate().is_ok() && config.cross_field_faults().is_empty());
    }

    #[test]
    fn faults_are_all_found() {
        let config = Config {
            nodes: vec!["nowhere".to_owned(), ":1".to_owned()],
            request_timeout: Duration::from_secs(61),
            attempt_timeout: Duration::from_millis(1),
            ..Config::default()
        };
        let report = config.validate().unwrap_err();
        assert_eq!(report.iter().count(), 3, "{report}");
        assert_eq!(config.cross_field_faults().len(), 1);
    }

    fn token(name: &str, digit: char, rights: &[&str]) -> TokenConfig {
        TokenConfig {
            name: name.to_owned(),
            sha256: digit.to_string().repeat(64),
            rights: rights.iter().map(|&right| right.to_owned()).collect(),
            collections: None,
        }
    }

    fn with_tokens(tokens: Vec<TokenConfig>) -> Config {
        Config {
            nodes: vec!["a:1".to_owned()],
            auth: AuthConfig { tokens, ..AuthConfig::default() },
            ..Config::default()
        }
    }

    #[test]
    fn good_tokens_are_taken() {
        let mut confined = token("b", 'B', &["write", "read"]);
        confined.collections = Some(vec!["users".to_owned()]);
        let config = with_tokens(vec![token("a", 'a', &["read", "write", "admin"]), confined]);
        assert!(config.validate().is_ok() && config.cross_field_faults().is_empty());
    }

    #[test]
    fn faults_of_tokens_are_all_found_with_their_place() {
        let mut bad = token("", 'x', &["reed", "", "read"]);
        bad.collections = Some(vec!["Users".to_owned(), "partitions".to_owned()]);
        let mut confined = token("a", 'A', &["admin"]);
        confined.collections = Some(Vec::new());
        let nothing = TokenConfig { sha256: SHA256_OF_NOTHING.to_owned(), ..token("c", 'c', &[]) };
        let config = with_tokens(vec![token("a", 'a', &["read"]), bad, confined, nothing]);
        let report = config.validate().unwrap_err();
        let found: Vec<String> = report.iter().map(|(path, _)| path.to_string()).collect();
        for place in [
            "auth.tokens[1].name",
            "auth.tokens[1].sha256",
            "auth.tokens[1].rights[0]",
            "auth.tokens[1].rights[1]",
            "auth.tokens[1].collections[0]",
            "auth.tokens[1].collections[1]",
            "auth.tokens[2].collections",
            "auth.tokens[3].sha256",
            "auth.tokens[3].rights",
        ] {
            assert!(found.iter().any(|path| path == place), "{place} is missing: {found:?}");
        }
        assert_eq!(found.len(), 9, "{report}");
        let faults = config.cross_field_faults();
        assert_eq!(faults.len(), 3, "{faults:?}");
        for start in ["auth.tokens[2].name: ", "auth.tokens[2].sha256: ", "auth.tokens[2].collections: "] {
            assert!(faults.iter().any(|fault| fault.starts_with(start)), "{start}: {faults:?}");
        }
    }

    #[test]
    fn the_output_of_sha256sum_can_be_pasted() {
        for suffix in ["  -", "  -\n", " *-"] {
            assert_eq!(digest_of_hex(&format!("{}{suffix}", "ab".repeat(32))), Some([0xab; 32]));
            let empty = digest(&format!("{SHA256_OF_NOTHING}{suffix}"), &()).unwrap_err();
            assert!(empty.message().contains("empty token"), "{empty}");
        }
    }

    #[test]
    fn defaults_suit_load_balancers() {
        for (text, seconds) in [
            ("{}", 1),
            (r#"{"listen":"0.0.0.0:80"}"#, 5),
            (r#"{"listen":"[::]:80","drain-delay":"auto"}"#, 5),
            (r#"{"drain-delay":"15s"}"#, 15),
        ] {
            let config: Config = serde_json::from_str(text).unwrap();
            assert_eq!(config.effective_drain_delay().as_secs(), seconds, "{text}");
            assert!(config.limits.connection_idle_max > Duration::from_secs(600));
        }
    }

    #[test]
    fn tokens_are_bounded() {
        let numbered = |number: usize| TokenConfig {
            sha256: format!("{number:064x}"),
            ..token(&format!("t{number}"), 'a', &["read"])
        };
        assert!(with_tokens((0..TOKENS_MAX).map(numbered).collect()).validate().is_ok());
        assert!(with_tokens((0..=TOKENS_MAX).map(numbered).collect()).validate().is_err());
    }

    #[test]
    fn unknown_settings_are_refused() {
        assert!(serde_json::from_str::<Config>(r#"{"request-timeout":"5s"}"#).is_ok());
        assert!(serde_json::from_str::<Config>(r#"{"request_timeout":"5s"}"#).is_err());
    }
}
