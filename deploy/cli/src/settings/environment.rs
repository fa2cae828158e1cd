//! Decides what each `BOROUGH_*` variable is: a setting, a mistake, or somebody else's.

use std::ffi::OsStr;

use figment::value::Dict;

use super::embedded::{self, node_defaults};
use super::{ENV_PREFIX, ENV_RESERVED, Fault, Leaf, Sources, defaults, env_name, find, flatten, readings};

/// Names within this edit distance of a known name are taken for typos.
const TYPO_DISTANCE_MAX: usize = 2;

/// Read by the clients' test fixtures. Unlike with `ENV_RESERVED`, a similar name such as `BOROUGH_DIR` is no typo of it.
const FIXTURE_BINARY: &str = "BOROUGH_BIN";

enum Variable {
    /// With its key.
    Setting(String),
    Typo {
        key: String,
        meant: String,
    },
    Unknown,
    Ignored,
}

/// Reads the settings of the service whose defaults are `own`.
pub(super) fn read(sources: &Sources, own: &Dict, leaves: &mut Vec<Leaf>, faults: &mut Vec<Fault>) {
    let mut unknown = Vec::new();
    for (name, value) in sorted(sources) {
        let origin = format!("the environment, {name}");
        match (classify(name, value, own, &sources.others), value.to_str()) {
            (Variable::Setting(key), Some(text)) => {
                leaves.push(Leaf { readings: readings(text, find(own, &key)), key, origin });
            }
            (Variable::Setting(key), None) => {
                faults.push(Fault { key, what: "not UTF-8".to_owned(), origin })
            }
            (Variable::Typo { key, meant }, _) => {
                faults.push(Fault { key, what: format!("unknown setting; did you mean {meant}?"), origin });
            }
            (Variable::Unknown, _) => unknown.push(name),
            (Variable::Ignored, _) => {}
        }
    }
    if !unknown.is_empty() {
        // Settings are loaded again on every reload.
        static WARNED: std::sync::Once = std::sync::Once::new();
        WARNED.call_once(|| tracing::warn!("ignoring unknown environment variables: {}", unknown.join(", ")));
    }
}

/// The `BOROUGH_*` variables that neither nodes, routers nor the command line read. Service links are left out.
pub fn unread_variables(sources: &Sources) -> Vec<String> {
    let (node, router) = (node_defaults(), [defaults::<borough_router::Config>()]);
    let unread =
        sorted(sources).into_iter().filter(|(name, value)| match classify(name, value, &node, &router) {
            Variable::Setting(key) => find(&node, &key).is_none(),
            Variable::Typo { .. } | Variable::Unknown => true,
            Variable::Ignored => false,
        });
    unread.map(|(name, _)| name.to_owned()).collect()
}

fn sorted(sources: &Sources) -> Vec<(&str, &OsStr)> {
    let all =
        sources.environment.iter().filter_map(|(name, value)| Some((name.to_str()?, value.as_os_str())));
    let mut all: Vec<_> = all.collect();
    all.sort();
    all
}

fn classify(name: &str, value: &OsStr, own: &Dict, others: &[Dict]) -> Variable {
    let Some(rest) = name.strip_prefix(ENV_PREFIX) else { return Variable::Ignored };
    if ENV_RESERVED.contains(&name)
        || name == FIXTURE_BINARY
        || is_service_link(name, &value.to_string_lossy())
    {
        return Variable::Ignored;
    }
    let key = rest.to_lowercase().replace("__", ".").replace('_', "-");
    if find(own, &key).is_some() {
        Variable::Setting(key)
    } else if others.iter().any(|other| find(other, &key).is_some()) {
        Variable::Ignored
    } else if let Some(meant) = closest(name, others.iter().chain([own])) {
        Variable::Typo { key, meant }
    } else if key.split_once('.').is_some_and(|(section, _)| own.contains_key(section)) {
        // Clearly meant for this service. Loading it fails with a list of the section's keys.
        Variable::Setting(key)
    } else {
        Variable::Unknown
    }
}

/// Kubernetes and Docker set these for a service named `borough` or `borough-*`.
fn is_service_link(name: &str, value: &str) -> bool {
    ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme))
        || ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
}

fn closest<'a>(name: &str, services: impl Iterator<Item = &'a Dict>) -> Option<String> {
    let mut leaves = Vec::new();
    for service in services {
        flatten("", service.clone(), service, "", &mut leaves);
    }
    // A name such as `BOROUGH_ROUTER_LISTEN` may be a deployment's own, which must not stop a service.
    leaves.retain(|leaf| !leaf.key.starts_with(embedded::PREFIX));
    let known =
        leaves.iter().map(|leaf| env_name(&leaf.key)).chain(ENV_RESERVED.iter().map(ToString::to_string));
    let (distance, known) = known.map(|known| (strsim::osa_distance(name, &known), known)).min()?;
    (distance <= TYPO_DISTANCE_MAX).then_some(known)
}
