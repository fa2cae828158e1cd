//! Warns when a node starts without settings that an earlier start had, for example because `--config` was forgotten.
//!
//! The node's directory records each setting's name and origin, but never its value, which may be a secret.

use std::collections::BTreeMap;

use borough_node_storage::identity::{DataDir, ENGINE_DIR};
use borough_node_storage::migrate;
use borough_proto::cluster::token::now_ms;
use serde::{Deserialize, Serialize};

use crate::settings::{NodeSettings, Origins};

const FILE: &str = "given-settings.json";
/// The directory itself has what these say, once a node has run in it.
const NEEDED_ONCE: [&str; 3] = ["data-dir", "engine", "join"];
/// A single warning would be lost when a supervisor restarts the server at once. One without an end would nag whoever
/// has removed a setting on purpose.
const WARNING_DAYS: u64 = 7;
const DAY_MS: u64 = 86_400_000;

/// By the setting's dotted key.
type Record = BTreeMap<String, Given>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Given {
    origin: String,
    /// The time of the first start that lacked it.
    missing_since_ms: Option<u64>,
}

/// Logs what this start lacks, and records what it has. It never keeps a node from starting.
pub(super) fn compare(settings: &NodeSettings) {
    // The lock keeps a mistaken second process from changing the record. The node reports why it cannot be taken.
    let Ok(dir) = DataDir::open(&settings.node.data_dir) else { return };
    // A node without room to migrate its data refuses to start, and must leave its directory as it is.
    if migrate::check_room(&dir.path().join(ENGINE_DIR)).is_err() {
        return;
    }
    let stored = dir.read(FILE).ok().flatten();
    let earlier: Record = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let record = updated(&earlier, &settings.given, now_ms());
    if let Some(missing) = list_missing(&record) {
        tracing::warn!(
            "this start lacks settings that an earlier start had, so their defaults apply: {missing}. Pass settings \
             at every start, a file with --config. If you removed them on purpose, ignore this warning, which ends \
             after {WARNING_DAYS} days"
        );
    }
    if record != earlier
        && let Ok(bytes) = serde_json::to_vec(&record)
        && let Err(error) = dir.write(FILE, &bytes)
    {
        tracing::warn!(%error, "cannot record which settings this start has");
    }
}

fn updated(earlier: &Record, given: &Origins, now_ms: u64) -> Record {
    let mut record = Record::new();
    for (key, origin) in given.iter().filter(|(key, _)| !NEEDED_ONCE.contains(&key.as_str())) {
        record.insert(key.clone(), Given { origin: origin.clone(), missing_since_ms: None });
    }
    for (key, Given { origin, missing_since_ms }) in earlier {
        // A source may set a whole section, or one key of it.
        let is_given = given.keys().any(|set| is_within(key, set) || is_within(set, key));
        let since_ms = missing_since_ms.unwrap_or(now_ms);
        // A time in the future was recorded with a wrong clock, and must not prolong the warning.
        if !is_given && now_ms.abs_diff(since_ms) < WARNING_DAYS * DAY_MS {
            record.insert(key.clone(), Given { origin: origin.clone(), missing_since_ms: Some(since_ms) });
        }
    }
    record
}

/// Whether `key` is `section`, or one of its keys.
fn is_within(key: &str, section: &str) -> bool {
    key.strip_prefix(section).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The missing settings by their origin, if there are any.
fn list_missing(record: &Record) -> Option<String> {
    let mut by_origin = BTreeMap::<&str, Vec<&str>>::new();
    for (key, given) in record.iter().filter(|(_, given)| given.missing_since_ms.is_some()) {
        by_origin.entry(given.origin.as_str()).or_default().push(key.as_str());
    }
    let lists: Vec<_> =
        by_origin.iter().map(|(origin, keys)| format!("{} (from {origin})", keys.join(", "))).collect();
    (!lists.is_empty()).then(|| lists.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_setting_is_named_for_a_week_or_until_it_is_back() {
        let mut record = Record::new();
        let mut start = |day: u64, keys: &[&str]| {
            let origin = |key: &str| if key == "threads" { "the flag --set" } else { "/a.toml" };
            let given: Origins = keys.iter().map(|&key| (key.to_owned(), origin(key).to_owned())).collect();
            record = updated(&record, &given, day * DAY_MS);
            list_missing(&record).unwrap_or_default()
        };
        assert_eq!(start(0, &["engine", "join", "router.tls.cert", "threads", "zone"]), "");
        // However long the earlier start has run.
        let all = "router.tls.cert, zone (from /a.toml); threads (from the flag --set)";
        assert_eq!(start(100, &[]), all);
        assert_eq!(start(100, &[]), all);
        assert_eq!(start(106, &["router.tls", "threads"]), "zone (from /a.toml)");
        assert_eq!(start(107, &["router.tls.key", "threads"]), "");
        // A clock that was far ahead.
        assert_eq!(start(9000, &["router.tls.key"]), "threads (from the flag --set)");
        assert_eq!(start(108, &["router.tls.key"]), "");
    }
}
