//! libpq's connection strings. Errors quote nothing, because any part of a malformed string may be a password.
//!
//! Unlike in libpq, the default host is `localhost` and a login times out by default. Service files,
//! Kerberos, revocation lists and encrypted keys are not supported.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The settings that the driver handles, with their environment variables.
const DRIVER: &[(&str, Option<&str>)] = &[
    ("user", Some("PGUSER")),
    ("password", Some("PGPASSWORD")),
    ("dbname", Some("PGDATABASE")),
    ("options", Some("PGOPTIONS")),
    ("application_name", Some("PGAPPNAME")),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("target_session_attrs", Some("PGTARGETSESSIONATTRS")),
    ("tcp_user_timeout", None),
    ("keepalives", None),
    ("keepalives_idle", None),
    ("keepalives_interval", None),
    ("keepalives_count", None),
];
const OURS: &[(&str, Option<&str>)] = &[
    ("host", Some("PGHOST")),
    ("hostaddr", Some("PGHOSTADDR")),
    ("port", Some("PGPORT")),
    ("passfile", Some("PGPASSFILE")),
    ("sslmode", Some("PGSSLMODE")),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("sslcert", Some("PGSSLCERT")),
    ("sslkey", Some("PGSSLKEY")),
];
/// These notice a vanished server within about a minute. libpq's defaults take hours.
const DEFAULTS: &[(&str, &str)] = &[
    ("application_name", "borough"),
    ("connect_timeout", "15"),
    ("tcp_user_timeout", "60000"),
    ("keepalives_idle", "30"),
    ("keepalives_interval", "10"),
    ("keepalives_count", "3"),
];
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const RESERVED_IN_QUERY: &AsciiSet = &RESERVED.remove(b'/');
const FORM: &str = "expected postgres://USER@HOST:PORT/DATABASE, with special characters percent-encoded, \
                    or settings such as host=HOST dbname=DATABASE";

type Pairs = BTreeMap<String, String>;

#[derive(Clone)]
pub struct Settings(Pairs);

impl Settings {
    pub fn parse(text: &str, environment: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let text = text.trim();
        let url = text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://"));
        let mut pairs = url.map_or_else(|| from_words(text), from_url).context(FORM)?;
        let known: Vec<_> = OURS.iter().chain(DRIVER).map(|&(key, _)| key).collect();
        if !pairs.keys().all(|key| known.contains(&key.as_str())) {
            bail!("a connection setting is not supported; use only {}", known.join(", "));
        }
        pairs.retain(|_, value| !value.is_empty());
        for &(key, variable) in OURS.iter().chain(DRIVER) {
            if let Some(value) = variable.and_then(&environment).filter(|value| !value.is_empty()) {
                pairs.entry(key.to_owned()).or_insert(value);
            }
        }
        // In `user= password=secret`, the user's name is `password=secret`, and in `dbname=URL` the URL is a name.
        let hides_password = |value: &str| value.contains("password=") || value.contains("://");
        ensure!(pairs.iter().all(|(key, value)| key == "password" || !hides_password(value)), FORM);
        if let Some(user) = environment("USER") {
            pairs.entry("user".to_owned()).or_insert(user);
        }
        Ok(Self(pairs))
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Everything but the server's address and TLS.
    pub fn for_driver(&self) -> Result<tokio_postgres::Config> {
        let mut pairs: BTreeMap<_, _> = DEFAULTS.iter().copied().collect();
        pairs.extend(DRIVER.iter().filter_map(|&(key, _)| Some((key, self.get(key)?))));
        let pairs = pairs.into_iter().map(|(key, value)| match key {
            "keepalives_count" => ("keepalives_retries", value),
            _ => (key, value),
        });
        Ok(format!("postgres://{}", query(pairs)).parse()?)
    }

    /// Everything but the password.
    pub fn url<'a>(&self, servers: impl Iterator<Item = (&'a str, u16)>) -> String {
        let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
        let user = self.get("user").map(|user| encode(user) + "@").unwrap_or_default();
        let servers = servers.map(|(host, port)| match host.parse::<std::net::Ipv6Addr>() {
            Ok(_) => format!("[{host}]:{port}"),
            Err(_) => format!("{}:{port}", encode(host)),
        });
        let servers = servers.collect::<Vec<_>>().join(",");
        let database = encode(self.get("dbname").unwrap_or_default());
        let rest = self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let rest = rest.filter(|(key, _)| !["user", "password", "host", "port", "dbname"].contains(key));
        format!("postgres://{user}{servers}/{database}{}", query(rest))
    }
}

fn query<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let pairs: Vec<_> = pairs
        .map(|(key, value)| format!("{key}={}", utf8_percent_encode(value, RESERVED_IN_QUERY)))
        .collect();
    if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
}

fn from_url(url: &str) -> Option<Pairs> {
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let (authority, database) = url.split_once('/').unwrap_or((url, ""));
    // Most likely a password with a slash, which would be printed as a database's name.
    if database.contains('@') {
        return None;
    }
    let (login, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) = servers
        .split(',')
        .map(|server| server.rsplit_once(':').filter(|_| !server.ends_with(']')).unwrap_or((server, "")))
        .map(|(host, port)| (host.trim_matches(['[', ']']), port))
        .unzip();
    let (hosts, ports) = (hosts.join(","), ports.join(","));
    let mut pairs = vec![
        ("user", user),
        ("password", password),
        ("host", &hosts),
        ("port", &ports),
        ("dbname", database),
    ];
    for parameter in query.split_terminator('&') {
        pairs.push(parameter.split_once('=')?);
    }
    let decode = |text: &str| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
    pairs.into_iter().map(|(key, value)| Some((decode(key)?, decode(value)?))).collect()
}

fn from_words(mut text: &str) -> Option<Pairs> {
    let mut pairs = Pairs::new();
    loop {
        let (key, rest) = text.split_once('=')?;
        let quoted = rest.trim_start().strip_prefix('\'');
        let (mut value, mut characters) = (String::new(), quoted.unwrap_or(rest.trim_start()).chars());
        loop {
            match (characters.next(), quoted) {
                (None, Some(_)) => return None,
                (None, None) | (Some('\''), Some(_)) => break,
                (Some(character), None) if character.is_ascii_whitespace() => break,
                (Some('\\'), _) => value.extend(characters.next()),
                (Some(character), _) => value.push(character),
            }
        }
        pairs.insert(key.trim().to_owned(), value);
        text = characters.as_str();
        if text.is_empty() {
            return Some(pairs);
        }
    }
}
