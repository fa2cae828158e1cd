//! Connects to PostgreSQL with libpq's settings. No message contains a password.
//!
//! A pooler can pass a session on to the application, so every `SET` ends with its transaction.

use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::{Client, Config, SimpleQueryMessage};

mod password;
pub(crate) mod pooler;
mod settings;
#[cfg(test)]
mod tests;
mod tls;

use pooler::Pooling;
use settings::Settings;

use crate::sql::quote_literal;

/// The text of a value must not depend on the defaults of the server or role. With `row_security` off, a policy that
/// would hide rows raises an error.
const SETTINGS: &[(&str, &str)] = &[
    ("TimeZone", "UTC"),
    ("DateStyle", "ISO, YMD"),
    ("IntervalStyle", "iso_8601"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("standard_conforming_strings", "on"),
    ("row_security", "off"),
];

/// PostgreSQL 17 and later would end the session during a long copy, or while a slot waits for other transactions.
const NO_TRANSACTION_TIMEOUT: &str = "SELECT pg_catalog.set_config('transaction_timeout', '0', true)
    WHERE pg_catalog.current_setting('transaction_timeout', true) IS NOT NULL;";

/// The statements that make these settings for the current transaction.
pub(crate) fn set_local(settings: &[(&str, &str)]) -> String {
    settings.iter().map(|(name, value)| format!("SET LOCAL {name} = {};", quote_literal(value))).collect()
}

/// The statements that come first in every transaction.
pub(crate) fn prelude() -> String {
    format!(
        "SET LOCAL transaction_isolation = 'read committed'; {} {NO_TRANSACTION_TIMEOUT}",
        set_local(SETTINGS)
    )
}

/// Starts a transaction after [`Database::log_in`], and runs `statements` in the same round trip.
///
/// # Errors
/// When a statement fails, or a pooler allows no transactions.
pub async fn begin(client: &Client, statements: &str) -> Result<()> {
    match client.batch_execute(&format!("BEGIN; {} {statements}", prelude())).await {
        // PostgreSQL itself has no reason to answer a simple query with this code.
        Err(error) if error.code() == Some(&SqlState::PROTOCOL_VIOLATION) => {
            Err(error).context(pooler::NO_TRANSACTIONS)
        }
        result => Ok(result?),
    }
}

/// The first value of a query's result. It prepares no statement, so it works through any pooler without a transaction.
pub(crate) async fn value(client: &Client, query: &str) -> Result<Option<String>> {
    for message in client.simple_query(query).await? {
        if let SimpleQueryMessage::Row(row) = message {
            return Ok(row.try_get(0_usize)?.map(str::to_owned));
        }
    }
    Ok(None)
}

/// Where a database is and how to log in. It prints as a URL without the password.
#[derive(Clone)]
pub struct Database {
    settings: Settings,
    mode: tls::Mode,
    /// Tried in order.
    servers: Vec<Server>,
}

#[derive(Clone)]
struct Server {
    host: String,
    port: u16,
    config: Config,
}

impl Database {
    /// Reads a URL or `key=value` pairs. Variables such as `PGPASSWORD` supply the missing settings.
    ///
    /// # Errors
    /// What is wrong, without quoting `text`.
    pub fn parse(text: &str) -> Result<Self> {
        let settings = Settings::parse(text, |variable| std::env::var(variable).ok())?;
        Ok(Self { mode: tls::Mode::of(&settings)?, servers: servers(&settings)?, settings })
    }

    /// Replaces the password from any other source.
    #[must_use]
    pub fn with_password(mut self, password: &str) -> Self {
        for server in &mut self.servers {
            server.config.password(password);
        }
        self
    }

    /// Opens a session that nobody shares, and that ends when the client is dropped. A direct connection logs in with
    /// the settings of [`begin`]. Behind a pooler, only that function makes them.
    ///
    /// # Errors
    /// Why each attempt failed, or that a pooler shares its sessions.
    pub async fn connect(&self) -> Result<Client> {
        let settings = [SETTINGS, &[("default_transaction_isolation", "read committed")]].concat();
        self.log_in_alone(&settings).await
    }

    /// Like [`Self::log_in`], but refuses a pooler that shares its sessions. Only a direct connection gets `options`,
    /// as part of its login, so they cannot reach another client.
    pub(crate) async fn log_in_alone(&self, options: &[(&str, &str)]) -> Result<Client> {
        let client = Box::pin(self.log_in()).await?;
        match Box::pin(pooler::detect(self, &client)).await? {
            Pooling::Transaction => bail!("cannot use {self}: {}", pooler::EXPLANATION),
            Pooling::Session => Ok(client),
            // Some proxies pass a login on, but refuse one with options.
            Pooling::Direct => Ok(Box::pin(self.with_options(options).log_in()).await.unwrap_or(client)),
        }
    }

    fn with_options(&self, options: &[(&str, &str)]) -> Self {
        let mut database = self.clone();
        for server in &mut database.servers {
            let mut all = server.config.get_options().unwrap_or_default().to_owned();
            for (name, value) in options {
                all += &format!(" -c {name}={}", value.replace(' ', "\\ "));
            }
            server.config.options(all.trim_start());
        }
        database
    }

    /// Opens a connection without any settings. It may go through a pooler, so use it only in transactions that start
    /// with [`begin`]. Reads the password file and certificates anew.
    ///
    /// # Errors
    /// Why each attempt failed.
    pub async fn log_in(&self) -> Result<Client> {
        let (mut causes, mut may_need_password) = (Vec::new(), false);
        for server in &self.servers {
            let config = self.config_with_password(server);
            let attempts =
                if server.host.starts_with('/') { &[SslMode::Disable] } else { self.mode.attempts() };
            // The driver applies the timeout only to the socket, and libpq to the whole login.
            let timeout = config.get_connect_timeout().copied().unwrap_or(Duration::MAX);
            for &encryption in attempts {
                match tokio::time::timeout(timeout, Box::pin(self.open(config.clone(), encryption))).await {
                    Ok(Ok(client)) => return Ok(client),
                    Ok(Err(error)) => {
                        may_need_password |= config.get_password().is_none() && driver_gave_up(&error);
                        causes.push(format!("{error:#}"));
                    }
                    Err(_) => {
                        causes.push(format!("no answer within {timeout:?}"));
                        break;
                    }
                }
            }
        }
        causes.dedup();
        if may_need_password {
            causes.push(
                "if the server needs a password, set PGPASSWORD, or add the password to ~/.pgpass".to_owned(),
            );
        }
        Err(anyhow!("cannot connect to {self}: {}", causes.join("; ")))
    }

    fn config_with_password(&self, server: &Server) -> Config {
        let mut config = server.config.clone();
        if config.get_password().is_none()
            && let Some(password) = password::from_file(&self.settings, &server.host, server.port)
        {
            config.password(password);
        }
        config
    }

    async fn open(&self, mut config: Config, encryption: SslMode) -> Result<Client> {
        let mode = if encryption == SslMode::Disable { tls::Mode::Disable } else { self.mode };
        let connector = tls::connector(&self.settings, mode)?;
        let (client, connection) = config.ssl_mode(encryption).connect(connector).await?;
        #[expect(
            clippy::disallowed_methods,
            reason = "the client owns the task: it gets its errors and ends it"
        )]
        tokio::spawn(connection);
        Ok(client)
    }
}

/// Whether the driver ended the login, and neither the server nor the network. It does so when it is asked for a password
/// and has none, and in a few rarer cases that its error type does not tell apart from that.
fn driver_gave_up(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<tokio_postgres::Error>().and_then(|error| error.source());
    cause.is_some_and(|cause| !cause.is::<DbError>() && !cause.is::<io::Error>())
}

fn servers(settings: &Settings) -> Result<Vec<Server>> {
    let list = |key| settings.get(key).map(|values| values.split(',').collect::<Vec<_>>());
    let hosts = list("host").or_else(|| list("hostaddr")).unwrap_or_else(|| vec![""]);
    let (ports, addresses) = (list("port").unwrap_or_else(|| vec![""]), list("hostaddr").unwrap_or_default());
    ensure!([1, hosts.len()].contains(&ports.len()), "give one port, or one for each host");
    ensure!([0, hosts.len()].contains(&addresses.len()), "give one hostaddr for each host");
    let mut servers = Vec::new();
    for (index, (&host, port)) in hosts.iter().zip(ports.iter().cycle()).enumerate() {
        let host = if host.is_empty() { "localhost" } else { host };
        let port = if port.is_empty() { 5432 } else { port.parse().ok().context("the port is invalid")? };
        let mut config = settings.for_driver()?;
        config.host(host).port(port);
        if let Some(address) = addresses.get(index) {
            config.hostaddr(address.parse().context("hostaddr is invalid")?);
        }
        servers.push(Server { host: host.to_owned(), port, config });
    }
    Ok(servers)
}

/// The file that a setting names, or else `default` in the home directory if it exists.
fn file(settings: &Settings, key: &str, default: &str) -> Option<PathBuf> {
    let default = || Some(std::env::home_dir()?.join(default)).filter(|path| path.exists());
    settings.get(key).map(PathBuf::from).or_else(default)
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.settings.url(self.servers.iter().map(|server| (server.host.as_str(), server.port))))
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
