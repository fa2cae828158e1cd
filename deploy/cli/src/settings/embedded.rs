//! A node's settings with the section `router`, which holds those of the router in the same process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use borough_net::exchange::local::OWN_ADDRESS;
use borough_net::listen::browsers::host_of;
use borough_node::base::config::memory;
use figment::value::{Dict, Tag, Value};

use super::{
    ConfigError, Fault, Faults, Flag, Leaf, Sources, combine, defaults, env_name, find, flatten, from_flag,
    read, readings,
};

const SECTION: &str = "router";
pub(super) const PREFIX: &str = "router.";
/// A router's settings that the node decides for both.
const OF_THE_NODE: [&str; 8] = [
    "nodes",
    "zone",
    "outbound-address",
    "batch-scheduling",
    "cpu-affinity",
    "memory-budget-bytes",
    "cluster-tls",
    "insecure",
];
/// With less memory than this, the router's default limits shrink in proportion.
const AMPLE_MEMORY_BYTES: u64 = 4 << 30;

/// What `borough node` runs.
#[derive(Debug)]
pub struct NodeSettings {
    pub node: borough_node::Config,
    /// `None` unless `router.listen` is set.
    pub router: Option<borough_router::Config>,
    pub(crate) advertise: Advertise,
    pub(crate) given: Origins,
}

/// `router.advertise`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Advertise {
    Auto,
    Never,
    Url(String),
}

/// The defaults of a node with the section.
pub(crate) fn node_defaults() -> Dict {
    let mut router = defaults::<borough_router::Config>();
    router.retain(|key, _| !OF_THE_NODE.contains(&key));
    router.insert("advertise".to_owned(), Value::from("auto"));
    let mut node = defaults::<borough_node::Config>();
    node.insert(SECTION.to_owned(), Value::Dict(Tag::Default, router));
    node
}

/// [`load`](super::load) for a node that may have a router.
///
/// # Errors
/// [`ConfigError`] with every fault of both.
pub fn load_node(sources: &Sources) -> Result<NodeSettings, ConfigError> {
    load_node_over(&[], sources).map_err(|faults| faults.into_error("node"))
}

/// Each key that a source has set, and which source that was.
pub(crate) type Origins = BTreeMap<String, String>;

/// [`load_node`], with `base` for the keys that no source sets.
pub(crate) fn load_node_over(base: &[Flag], sources: &Sources) -> Result<NodeSettings, Faults> {
    load(base, sources, memory::available())
}

pub(super) fn load(base: &[Flag], sources: &Sources, memory: Option<u64>) -> Result<NodeSettings, Faults> {
    let defaults = node_defaults();
    let (mut leaves, mut faults) = read(sources, &defaults);
    let is_on = leaves
        .iter()
        .map(|leaf| &leaf.key)
        .chain(base.iter().map(|flag| &flag.key))
        .any(|key| key == "router.listen");
    if is_on {
        let first_flag = leaves.len() - sources.flags.len();
        leaves.splice(first_flag..first_flag, router_variables(&sources.environment, &defaults));
    }
    let origins: Origins = leaves.iter().map(|leaf| (leaf.key.clone(), leaf.origin.clone())).collect();
    let unset = base.iter().filter(|flag| !origins.contains_key(&flag.key));
    leaves.splice(..0, unset.map(|flag| from_flag(flag, &defaults)));
    let (mut of_node, mut advertise) = (Vec::new(), Advertise::Auto);
    let seeds = vec![Value::from(vec![OWN_ADDRESS.to_owned()])];
    let mut of_router = vec![Leaf { key: "nodes".to_owned(), readings: seeds, origin: String::new() }];
    for leaf in leaves {
        let fault =
            |what: &str| Fault { key: leaf.key.clone(), what: what.to_owned(), origin: leaf.origin.clone() };
        match leaf.key.strip_prefix(PREFIX).map(str::to_owned) {
            None => of_node.push(leaf),
            Some(key) if key == "advertise" => match parse_advertise(&leaf) {
                Some(given) => advertise = given,
                None => faults
                    .all
                    .push(fault("expected auto, none, or a URL such as https://db1.example.com:8080")),
            },
            Some(key) if key.split('.').next().is_some_and(|first| OF_THE_NODE.contains(&first)) => {
                faults.all.push(fault("an embedded router follows its node in this; remove the setting"));
            }
            Some(key) => of_router.push(Leaf { key, ..leaf }),
        }
    }
    let given: Vec<String> = of_router.iter().map(|leaf| leaf.key.clone()).collect();
    let node = combine::<borough_node::Config>(of_node, "", &mut faults);
    let router = combine::<borough_router::Config>(of_router, PREFIX, &mut faults);
    let Some((mut node, mut router)) = node.zip(router).filter(|_| faults.all.is_empty()) else {
        return Err(faults);
    };
    // A source may have set the whole section.
    node.fit_buffers(|key| origins.keys().any(|given| key.starts_with(given.as_str())));
    follow(&mut router, &node, memory, |key| given.iter().any(|given| given == key));
    // `Borough-Leader` sends clients to this name.
    let announced = match &advertise {
        Advertise::Auto => Some(node.advertise.as_str()).filter(|address| !address.is_empty()),
        Advertise::Url(url) => url.split_once("://").map(|(_, authority)| authority),
        Advertise::Never => None,
    };
    router.allowed_hosts.extend(announced.map(|authority| host_of(authority).to_owned()));
    let given = with_absolute_path(origins, sources.file.as_deref());
    Ok(NodeSettings { node, router: is_on.then_some(router), advertise, given })
}

/// A later start, which names these origins, may run in another folder.
fn with_absolute_path(mut origins: Origins, file: Option<&Path>) -> Origins {
    if let Some(file) = file
        && let Ok(absolute) = std::path::absolute(file)
    {
        let as_given = file.display().to_string();
        for origin in origins.values_mut().filter(|origin| **origin == as_given) {
            *origin = absolute.display().to_string();
        }
    }
    origins
}

/// The variables that only a router knows, such as `BOROUGH_AUTH__JWT`. Ignoring them would leave it open.
fn router_variables(environment: &[(OsString, OsString)], defaults: &Dict) -> Vec<Leaf> {
    let Some(section) = defaults.get(SECTION).and_then(Value::as_dict) else { return Vec::new() };
    // A variable can also set a whole section, as `BOROUGH_AUTH` does. Those of its keys come later, and override it.
    let whole = |key: &String| Leaf { key: key.clone(), readings: Vec::new(), origin: String::new() };
    let mut known: Vec<Leaf> =
        section.iter().filter(|(_, value)| value.as_dict().is_some()).map(|(key, _)| whole(key)).collect();
    flatten("", section.clone(), section, "", &mut known);
    let value_of = |name: &str| environment.iter().find(|(set, _)| set == name).map(|(_, value)| value);
    let given = |Leaf { key, .. }: Leaf| {
        let (name, in_section) = (env_name(&key), format!("{PREFIX}{key}"));
        if find(defaults, &key).is_some() || value_of(&env_name(&in_section)).is_some() {
            return None;
        }
        let readings = readings(&value_of(&name)?.to_string_lossy(), find(section, &key));
        Some(Leaf { key: in_section, readings, origin: format!("the environment, {name}") })
    };
    known.into_iter().filter_map(given).collect()
}

fn parse_advertise(leaf: &Leaf) -> Option<Advertise> {
    match leaf.readings.iter().find_map(Value::as_str)? {
        "auto" => Some(Advertise::Auto),
        "none" => Some(Advertise::Never),
        url => {
            let url = url.strip_suffix('/').unwrap_or(url);
            let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"))?;
            let is_host = !host.contains('@') && host.parse::<http::uri::Authority>().is_ok();
            is_host.then(|| Advertise::Url(url.to_owned()))
        }
    }
}

/// Gives the router what the node decides, and defaults that leave the node its memory.
fn follow(
    router: &mut borough_router::Config,
    node: &borough_node::Config,
    memory: Option<u64>,
    is_given: impl Fn(&str) -> bool,
) {
    router.zone.clone_from(&node.zone);
    router.outbound_address.clone_from(&node.outbound_address);
    router.cluster_tls.clone_from(&node.cluster_tls);
    router.insecure = node.insecure;
    if !is_given("threads") {
        router.threads = node.threads;
    }
    // Limits stay above the least that their settings accept.
    let memory = memory.unwrap_or(u64::MAX).clamp(AMPLE_MEMORY_BYTES / 4, AMPLE_MEMORY_BYTES);
    let limits = &mut router.limits;
    for (key, limit) in [
        ("limits.connections-max", &mut limits.connections_max),
        ("limits.body-bytes-max", &mut limits.body_bytes_max),
        ("limits.queued-bytes-per-node-max", &mut limits.queued_bytes_per_node_max),
    ] {
        if !is_given(key) {
            *limit = usize::try_from(*limit as u64 * memory / AMPLE_MEMORY_BYTES).unwrap_or(*limit);
        }
    }
}
