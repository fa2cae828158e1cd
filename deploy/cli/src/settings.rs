//! Settings of the services: defaults < TOML file < `BOROUGH_*` environment < flags.
//!
//! Every value is tried alone on top of the defaults, so that one run reports all faults: unknown
//! keys, wrong types, ranges and contradictions, each with its key and where it came from.
//! It knows no field by name; the services' own types decide what is right.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use borough_proto::text::units;
use figment::error::Kind;
use figment::value::{Dict, Tag, Value};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{scheduling, text};

mod embedded;
mod environment;
pub mod reference;
mod requirements;
#[cfg(test)]
mod tests;

pub(crate) use embedded::{Advertise, Origins, load_node_over, node_defaults};
pub use embedded::{NodeSettings, load_node};
pub use environment::unread_variables;

/// Prefix of the environment variables that are settings; `__` separates the levels.
const ENV_PREFIX: &str = "BOROUGH_";

/// How an optional setting is left unset, since TOML has no null.
const UNSET: &str = "auto";

/// Variables with the prefix that are no settings of a service but options of the command line.
const ENV_RESERVED: &[&str] = &[
    "BOROUGH_ROUTER",
    borough_transfer::cli::ALL_ROUTERS,
    "BOROUGH_TOKEN",
    "BOROUGH_CA",
    "BOROUGH_CERT_DIR",
    "BOROUGH_KEY_FILE",
    "BOROUGH_CONFIG",
    "BOROUGH_LOG",
    "BOROUGH_LOG_FORMAT",
];

/// A service's configuration type.
pub trait Settings: Serialize + DeserializeOwned + Default + garde::Validate<Context = ()> {
    /// The command that takes it, for messages.
    const SERVICE: &'static str;

    /// Faults that concern more than one field, each as `key: what is wrong`.
    fn cross_field_faults(&self) -> Vec<String>;

    /// Tells it that a source has set the dotted `key`, perhaps to its default.
    fn note_given(&mut self, _key: &str) {}
}

impl Settings for borough_node::Config {
    const SERVICE: &'static str = "node";

    fn cross_field_faults(&self) -> Vec<String> {
        let mut faults = Self::cross_field_faults(self);
        faults.extend(scheduling::affinity(&self.cpu_affinity).err());
        faults
    }

    fn note_given(&mut self, key: &str) {
        self.engine_is_set |= key == "engine";
    }
}

impl Settings for borough_router::Config {
    const SERVICE: &'static str = "router";

    fn cross_field_faults(&self) -> Vec<String> {
        let mut faults = Self::cross_field_faults(self);
        faults.extend(scheduling::affinity(&self.cpu_affinity).err());
        faults
    }
}

/// A value given on the command line.
#[derive(Debug, Clone)]
pub struct Flag {
    /// As it was written, for messages: `--listen`.
    pub name: String,
    /// Dotted, as in the file: `raft.heartbeat`.
    pub key: String,
    pub value: FlagValue,
}

/// What a flag carries.
#[derive(Debug, Clone)]
pub enum FlagValue {
    /// Read like an environment variable.
    Text(String),
    List(Vec<String>),
}

/// Everything that settings come from.
#[derive(Debug, Default)]
pub struct Sources {
    pub file: Option<PathBuf>,
    /// Name and value of every variable; those without the prefix are passed over.
    pub environment: Vec<(OsString, OsString)>,
    /// Defaults of the other services: a variable that only they know is no fault here.
    pub others: Vec<Dict>,
    pub flags: Vec<Flag>,
}

/// One thing that is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// Dotted; empty when a source as a whole cannot be read.
    pub key: String,
    pub what: String,
    pub origin: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        write!(f, "{} (from {})", self.what, self.origin)
    }
}

/// All that is wrong with a configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", list(service, faults))]
pub struct ConfigError {
    pub service: &'static str,
    pub faults: Vec<Fault>,
}

fn list(service: &str, faults: &[Fault]) -> String {
    let mut text = match faults.len() {
        1 => format!("borough {service}: the configuration has an error:"),
        count => format!("borough {service}: the configuration has {count} errors:"),
    };
    for fault in faults {
        text.push_str("\n  ");
        text.push_str(&fault.to_string());
    }
    text
}

/// The faults that loading has found.
#[derive(Debug)]
pub(crate) struct Faults {
    all: Vec<Fault>,
    /// How many of them are names that do not resolve.
    unresolved: usize,
}

impl Faults {
    pub(crate) fn new(all: Vec<Fault>) -> Self {
        Self { all, unresolved: 0 }
    }

    /// The first one, if all are names that do not resolve. A later attempt may find none.
    pub(crate) fn only_unresolved(&self) -> Option<&Fault> {
        self.all.first().filter(|_| self.unresolved == self.all.len())
    }

    pub(crate) fn into_error(self, service: &'static str) -> ConfigError {
        ConfigError { service, faults: self.all }
    }
}

/// Why a value does not fit its setting.
enum Unfit {
    Invalid(String),
    /// A name that does not resolve.
    Unresolved(String),
}

/// A value for one key, from one source.
struct Leaf {
    key: String,
    /// Readings of the same text, the likeliest first.
    readings: Vec<Value>,
    origin: String,
}

/// The defaults of a service as a tree, for [`Sources::others`].
pub fn defaults<T: Settings>() -> Dict {
    Value::serialize(T::default()).ok().and_then(Value::into_dict).unwrap_or_default()
}

/// Reads and checks the settings of one service.
///
/// # Errors
/// [`ConfigError`] with every fault of every source.
pub fn load<T: Settings>(sources: &Sources) -> Result<T, ConfigError> {
    let (leaves, mut faults) = read(sources, &defaults::<T>());
    let settings = combine(leaves, "", &mut faults).filter(|_| faults.all.is_empty());
    settings.ok_or_else(|| faults.into_error(T::SERVICE))
}

/// The values of all sources. A later one overrides an earlier one, and those of the flags come last.
fn read(sources: &Sources, defaults: &Dict) -> (Vec<Leaf>, Faults) {
    let mut faults = Vec::new();
    let mut leaves = Vec::new();
    if let Some(path) = &sources.file {
        read_file(path, defaults, &mut leaves, &mut faults);
    }
    environment::read(sources, defaults, &mut leaves, &mut faults);
    leaves.extend(sources.flags.iter().map(|flag| from_flag(flag, defaults)));
    (leaves, Faults::new(faults))
}

/// Puts `leaves` over the defaults and checks the result. The keys of its `faults` start with `prefix`.
fn combine<T: Settings>(leaves: Vec<Leaf>, prefix: &str, faults: &mut Faults) -> Option<T> {
    let Faults { all: faults, unresolved } = faults;
    let defaults = defaults::<T>();
    let mut refuse =
        |key: &str, what, origin| faults.push(Fault { key: format!("{prefix}{key}"), what, origin });
    let mut tree = defaults.clone();
    let mut origins = BTreeMap::new();
    let mut refused = BTreeSet::new();
    for leaf in leaves {
        match fitting::<T>(&defaults, &leaf) {
            Ok(value) => {
                put(&mut tree, &leaf.key, value);
                origins.insert(leaf.key, leaf.origin);
            }
            Err(unfit) => {
                *unresolved += usize::from(matches!(unfit, Unfit::Unresolved(_)));
                let (Unfit::Invalid(what) | Unfit::Unresolved(what)) = unfit;
                refuse(&leaf.key, what, leaf.origin);
                refused.insert(leaf.key);
            }
        }
    }
    let mut settings: T = match Value::Dict(Tag::Default, tree).deserialize() {
        Ok(settings) => settings,
        Err(error) => {
            refuse(&error.path.join("."), error.kind.to_string(), "the combined settings".to_owned());
            return None;
        }
    };
    origins.keys().for_each(|key| settings.note_given(key));
    for (key, what) in value_faults(&settings) {
        // What was refused has its default in `settings`: judging that would only confuse.
        if !refused.contains(&key) {
            refuse(&key, what, origin(&origins, prefix, &key));
        }
    }
    Some(settings)
}

fn value_faults<T: Settings>(settings: &T) -> Vec<(String, String)> {
    let mut faults = Vec::new();
    if let Err(report) = garde::with_i18n(requirements::Requirements, || settings.validate()) {
        for (path, error) in report.iter() {
            faults.push((path.to_string().replace('_', "-"), error.message().to_owned()));
        }
    }
    for fault in settings.cross_field_faults() {
        let (key, what) = fault.split_once(": ").unwrap_or(("", &fault));
        faults.push((key.to_owned(), what.to_owned()));
    }
    faults
}

/// Where a key's value came from; elements of a list (`join[0]`) come from where the list came from.
fn origin(origins: &BTreeMap<String, String>, prefix: &str, key: &str) -> String {
    let key = key.split_once('[').map_or(key, |(list, _)| list);
    let whole = format!("{prefix}{key}");
    let default = || format!("the default; set it with --set {whole}=…, {} or in the file", env_name(&whole));
    origins.get(key).cloned().unwrap_or_else(default)
}

fn env_name(key: &str) -> String {
    format!("{ENV_PREFIX}{}", key.to_uppercase().replace('-', "_").replace('.', "__"))
}

fn read_file(path: &Path, defaults: &Dict, leaves: &mut Vec<Leaf>, faults: &mut Vec<Fault>) {
    let origin = path.display().to_string();
    let mut refuse = |what: String| faults.push(Fault { key: String::new(), what, origin: origin.clone() });
    let text = match text::read_file(path) {
        Ok(text) => text,
        Err(error) => return refuse(format!("{error:#}")),
    };
    let table = match text.parse::<toml::Table>() {
        Ok(table) => table,
        Err(error) => {
            // The parser's own message quotes the line, which may hold a secret.
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            return refuse(format!(
                "invalid TOML at line {}: {}",
                before.split('\n').count(),
                error.message()
            ));
        }
    };
    match Value::serialize(table).ok().and_then(Value::into_dict) {
        Some(dict) => flatten("", dict, defaults, &origin, leaves),
        None => refuse("not a table".to_owned()),
    }
}

/// One leaf for each value, going down only where the defaults have a table too.
fn flatten(prefix: &str, dict: Dict, defaults: &Dict, origin: &str, leaves: &mut Vec<Leaf>) {
    for (name, value) in dict {
        let key = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
        match (value, defaults.get(&name)) {
            (Value::Dict(_, inner), Some(Value::Dict(_, known))) => {
                flatten(&key, inner, known, origin, leaves)
            }
            (value, _) => leaves.push(Leaf { key, readings: vec![value], origin: origin.to_owned() }),
        }
    }
}

fn from_flag(flag: &Flag, defaults: &Dict) -> Leaf {
    let readings = match &flag.value {
        FlagValue::Text(text) => readings(text, find(defaults, &flag.key)),
        FlagValue::List(items) => vec![Value::from(items.clone())],
    };
    Leaf { key: flag.key.clone(), readings, origin: format!("the flag {}", flag.name) }
}

/// What a text may mean where the default is `default`.
fn readings(text: &str, default: Option<&Value>) -> Vec<Value> {
    let Ok(parsed) = text.parse::<Value>();
    let plain = Value::from(text);
    match default {
        Some(Value::String(..)) => vec![plain],
        Some(Value::Array(..)) if !text.trim_start().starts_with('[') => {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            vec![Value::from(items.map(str::to_owned).collect::<Vec<_>>())]
        }
        _ => vec![parsed, plain],
    }
}

/// The first reading that the type takes, tried alone on the defaults. The last one tried has the units of flags.
fn fitting<T: Settings>(defaults: &Dict, leaf: &Leaf) -> Result<Value, Unfit> {
    let default = find(defaults, &leaf.key);
    if let Some(unset @ Value::Empty(..)) = default
        && leaf.readings.iter().any(|reading| reading.as_str() == Some(UNSET))
    {
        return Ok(unset.clone());
    }
    if default.and_then(Value::as_str).is_some_and(|text| text.parse::<SocketAddr>().is_ok()) {
        let text = leaf.readings.iter().find_map(Value::as_str).unwrap_or_default();
        return resolve(text).map(|addr| addr.to_string().into());
    }
    // Every setting that is a size says so in its name.
    let is_size = default.is_some() && leaf.key.contains("bytes");
    let converted = leaf.readings.iter().find_map(Value::as_str).map(|text| {
        if is_size {
            units::size(text).map(Value::from).map_err(|expected| format!("{expected}, found {text:?}"))
        } else {
            let time = units::duration(text)?;
            Ok(format!("{}s {}ns", time.as_secs(), time.subsec_nanos()).into())
        }
    });
    let mut fault = converted.as_ref().and_then(|size| size.as_ref().err()).filter(|_| is_size).cloned();
    for reading in leaf.readings.iter().chain(converted.iter().flatten()) {
        let mut tree = defaults.clone();
        put(&mut tree, &leaf.key, reading.clone());
        match Value::Dict(Tag::Default, tree).deserialize::<T>() {
            Ok(_) => return Ok(reading.clone()),
            Err(error) => {
                fault.get_or_insert_with(|| describe(&leaf.key, &error.kind));
            }
        }
    }
    Err(Unfit::Invalid(fault.unwrap_or_else(|| "no value".to_owned())))
}

/// Resolves a listen address. IPv4 is preferred, so that `localhost` is where clients look by default.
fn resolve(text: &str) -> Result<SocketAddr, Unfit> {
    if !text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
        let expected = "expected HOST:PORT, such as localhost:7070, 0.0.0.0:7070 or [::]:7070";
        return Err(Unfit::Invalid(expected.to_owned()));
    }
    let addrs = text
        .to_socket_addrs()
        .map_err(|error| Unfit::Unresolved(format!("cannot resolve {text:?}: {error}")))?;
    addrs
        .min_by_key(SocketAddr::is_ipv6)
        .ok_or_else(|| Unfit::Unresolved(format!("{text:?} resolves to no address")))
}

fn describe(key: &str, kind: &Kind) -> String {
    match kind {
        Kind::UnknownField(_, known) => format!("unknown setting; expected one of: {}", known.join(", ")),
        // The value may be a token.
        Kind::InvalidType(_, expected) if key.starts_with("auth") => {
            format!("invalid type, expected {expected}")
        }
        kind => kind.to_string(),
    }
}

fn find<'a>(dict: &'a Dict, key: &str) -> Option<&'a Value> {
    match key.split_once('.') {
        Some((head, rest)) => find(dict.get(head)?.as_dict()?, rest),
        None => dict.get(key),
    }
}

fn put(dict: &mut Dict, key: &str, value: Value) {
    let Some((head, rest)) = key.split_once('.') else {
        dict.insert(key.to_owned(), value);
        return;
    };
    let slot = dict.entry(head.to_owned()).or_insert_with(|| Value::Dict(Tag::Default, Dict::new()));
    if !matches!(slot, Value::Dict(..)) {
        *slot = Value::Dict(Tag::Default, Dict::new());
    }
    if let Value::Dict(_, inner) = slot {
        put(inner, rest, value);
    }
}
