//! The sinks file. Errors name a line but never quote it, because it may hold a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::Read as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, ensure};
use borough_proto::text::encoding;
use serde::Deserialize;
use toml::Spanned;

const FILE_BYTES_MAX: usize = 1 << 20;
const CONCURRENCY_MAX: usize = 1000;

/// A parsed sinks file. The files that it names are not read yet.
pub struct Config {
    path: PathBuf,
    text: String,
    pub(crate) tables: Tables,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tables {
    pub lease: Timeout,
    pub webhook: Vec<Webhook>,
    pub kafka: Vec<Kafka>,
    pub postgres: Vec<Postgres>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Webhook {
    pub subscription: Spanned<String>,
    pub concurrency: Option<Concurrency>,
    #[serde(default)]
    pub timeout: Timeout,
    pub url: Spanned<String>,
    pub secret_file: Spanned<PathBuf>,
    pub ca: Option<Spanned<PathBuf>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[cfg_attr(not(feature = "kafka"), expect(dead_code, reason = "parsed only to report the missing feature"))]
pub struct Kafka {
    pub subscription: Spanned<String>,
    pub concurrency: Option<Concurrency>,
    #[serde(default)]
    pub timeout: Timeout,
    pub brokers: Spanned<Vec<String>>,
    pub topic: Spanned<String>,
    #[serde(default)]
    pub tombstones: bool,
    #[serde(default)]
    pub allow_compaction: bool,
    #[serde(default)]
    pub tls: bool,
    pub ca: Option<Spanned<PathBuf>>,
    pub sasl: Option<Sasl>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[cfg_attr(not(feature = "kafka"), expect(dead_code, reason = "parsed only to report the missing feature"))]
pub struct Sasl {
    pub mechanism: Spanned<String>,
    pub username: String,
    pub password_file: Spanned<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "parsed to report the missing feature"))]
pub struct Postgres {
    pub subscription: Spanned<String>,
    pub collection: Option<String>,
    #[serde(default)]
    pub timeout: Timeout,
    pub url: Spanned<String>,
    pub password_file: Option<Spanned<PathBuf>>,
    pub table: Spanned<String>,
    pub mode: Spanned<Mode>,
    #[serde(default)]
    pub key: Vec<String>,
    #[serde(default)]
    pub rename: BTreeMap<String, String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    Documents,
    Columns,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "usize")]
pub struct Concurrency(pub usize);

impl TryFrom<usize> for Concurrency {
    type Error = Error;

    fn try_from(count: usize) -> Result<Self> {
        ensure!((1..=CONCURRENCY_MAX).contains(&count), "concurrency must be from 1 to {CONCURRENCY_MAX}");
        Ok(Self(count))
    }
}

#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub struct Timeout(pub Duration);

impl Default for Timeout {
    fn default() -> Self {
        Self(Duration::from_secs(15))
    }
}

impl TryFrom<String> for Timeout {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let allowed = Duration::from_secs(1)..=Duration::from_secs(600);
        borough_proto::text::units::duration(&text)
            .ok()
            .filter(|timeout| allowed.contains(timeout))
            .map(Self)
            .ok_or("expected a duration from \"1s\" to \"10m\"")
    }
}

impl Config {
    /// # Errors
    /// The file, the line and what is wrong there.
    pub fn load(path: &Path) -> Result<Self> {
        let mut config = Self { path: path.to_owned(), text: read(path)?, tables: Tables::default() };
        config.tables = toml::from_str(&config.text).map_err(|error| {
            let file = config.text.parse::<toml::Table>().unwrap_or_default();
            let single = ["webhook", "kafka", "postgres"]
                .iter()
                .any(|&kind| file.get(kind).is_some_and(toml::Value::is_table));
            let hint =
                if single { "; write [[webhook]], [[kafka]] or [[postgres]], with two brackets" } else { "" };
            config.error(error.span().unwrap_or_default(), format!("{}{hint}", error.message()))
        })?;
        let Tables { webhook, kafka, postgres, .. } = &config.tables;
        let mut names = BTreeSet::new();
        let subscriptions = webhook
            .iter()
            .map(|sink| &sink.subscription)
            .chain(kafka.iter().map(|sink| &sink.subscription))
            .chain(postgres.iter().map(|sink| &sink.subscription));
        for name in subscriptions {
            if !names.insert(name.get_ref()) {
                let cause =
                    "two sinks use this subscription, so each would get only some events; give each its own";
                return Err(config.error(name.span(), cause));
            }
        }
        ensure!(
            !names.is_empty(),
            "{}: no sinks; add a [[webhook]], [[kafka]] or [[postgres]] table",
            path.display()
        );
        Ok(config)
    }

    pub(crate) fn error(&self, span: Range<usize>, cause: impl Display) -> Error {
        let line = 1 + self.text.bytes().take(span.start).filter(|&byte| byte == b'\n').count();
        anyhow!("{}, line {line}: {cause:#}", self.path.display())
    }

    /// Converts a setting, and reports a failure at its line.
    pub(crate) fn check<T, U>(
        &self,
        setting: &Spanned<T>,
        convert: impl FnOnce(&T) -> Result<U>,
    ) -> Result<U> {
        convert(setting.get_ref()).map_err(|error| self.error(setting.span(), error))
    }

    /// The text of a file that a setting names.
    pub(crate) fn read(&self, path: &Path) -> Result<String> {
        read(&self.resolve(path))
    }

    /// TLS settings that trust `ca`, or the system's roots.
    pub(crate) fn tls(&self, ca: Option<&Spanned<PathBuf>>) -> Result<rustls::ClientConfig> {
        let path = ca.map(|ca| self.resolve(ca.get_ref()));
        borough_client::tls_config(path.as_deref())
            .map_err(|error| self.error(ca.map(Spanned::span).unwrap_or_default(), error))
    }

    /// Paths are relative to the sinks file.
    fn resolve(&self, path: &Path) -> PathBuf {
        self.path.parent().map_or_else(|| path.to_owned(), |dir| dir.join(path))
    }
}

fn read(path: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(bytes.len() <= FILE_BYTES_MAX, "{} is larger than 1 MiB", path.display());
    encoding::decode(&bytes).with_context(|| format!("cannot read {}", path.display()))
}
