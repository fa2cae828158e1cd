//! The collections, indexes, references and subscriptions of a file or a cluster.
//!
//! Options are JSON members in the form in which the admin API returns them, so a new option needs no code here.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use borough_proto::data::subscription::{MAX_ATTEMPTS_DEFAULT, RETRY_DELAY_DEFAULT, TYPES};
use borough_proto::rest::http_api::{
    IndexDefinition, ReferenceDefinition, SubscriptionStatus, WhenFull, WhenIdle,
};
use serde::Serialize;
use serde_json::Value;

pub type Members = serde_json::Map<String, Value>;

/// The options of a subscription that name a collection.
const COLLECTION_OPTIONS: [&str; 2] = ["collection", "deadLetters"];

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Definitions {
    pub collections: BTreeMap<String, Collection>,
    pub subscriptions: BTreeMap<String, Members>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Collection {
    pub options: Members,
    pub indexes: BTreeMap<String, IndexDefinition>,
    pub references: BTreeMap<String, ReferenceDefinition>,
}

impl Definitions {
    /// Whether it defines this collection or refers to it.
    pub fn mentions(&self, collection: &str) -> bool {
        let refers =
            |options| COLLECTION_OPTIONS.iter().any(|member| text(options, member) == Some(collection));
        self.collections.contains_key(collection) || self.subscriptions.values().any(refers)
    }

    pub fn with_prefix(self, prefix: &str) -> Self {
        self.renamed(|name| Some(format!("{prefix}{name}")))
    }

    /// The reverse of [`Self::with_prefix`]. It leaves out what lacks the prefix.
    pub fn without_prefix(self, prefix: &str) -> Self {
        self.renamed(|name| name.strip_prefix(prefix).map(str::to_owned))
    }

    fn renamed(self, rename: impl Fn(&str) -> Option<String>) -> Self {
        let collections = self.collections.into_iter().filter_map(|(name, mut collection)| {
            collection
                .references
                .retain(|_, reference| rename(&reference.to).map(|to| reference.to = to).is_some());
            Some((rename(&name)?, collection))
        });
        let subscriptions = self.subscriptions.into_iter().filter_map(|(name, mut options)| {
            for member in COLLECTION_OPTIONS {
                if let Some(Value::String(collection)) = options.get_mut(member) {
                    *collection = rename(collection.as_str())?;
                }
            }
            Some((rename(&name)?, options))
        });
        Self { collections: collections.collect(), subscriptions: subscriptions.collect() }
    }
}

/// The options in one of the admin API's objects.
pub fn options_of(object: &impl Serialize) -> Result<Members> {
    let Value::Object(mut members) = serde_json::to_value(object)? else { bail!("expected an object") };
    members.retain(|member, _| !matches!(member.as_str(), "name" | "backlog"));
    Ok(members)
}

pub fn text<'a>(options: &'a Members, member: &str) -> Option<&'a str> {
    options.get(member)?.as_str()
}

/// A collection's rules, by name.
pub fn rules(options: &Members) -> BTreeMap<String, String> {
    let rules = options.get("rules").and_then(Value::as_object).into_iter().flatten();
    rules.filter_map(|(name, condition)| Some((name.clone(), condition.as_str()?.to_owned()))).collect()
}

/// The member's value, unless it is absent or the default.
pub fn set<'a>(options: &'a Members, member: &str) -> Option<&'a Value> {
    options.get(member).filter(|value| !is_default(member, value))
}

fn is_default(member: &str, value: &Value) -> bool {
    match (member, value) {
        (_, Value::Null | Value::Bool(false)) => true,
        ("maxAttempts", attempts) => attempts.as_u64() == Some(MAX_ATTEMPTS_DEFAULT.into()),
        ("rules", Value::Object(rules)) => rules.is_empty(),
        ("types", Value::Array(types)) => types.len() == TYPES.len(),
        (_, Value::String(text)) => matches!(
            (member, text.as_str()),
            ("type", "string")
                | ("scope", "collection")
                | ("folding", "unicode")
                | ("retryDelay", RETRY_DELAY_DEFAULT)
                | ("whenFull", "refuse")
                | ("whenIdle", "keep")
        ),
        _ => false,
    }
}

/// The options of a subscription, with the `whenIdle` that the admin API leaves out if it is `drop`.
pub fn subscription_options(status: &SubscriptionStatus) -> Result<Members> {
    let mut status = status.clone();
    if status.when_full == WhenFull::Drop {
        status.when_idle.get_or_insert(WhenIdle::Drop);
    }
    options_of(&status)
}

/// The members without those at their defaults, at any depth.
pub fn short(members: &Members) -> Members {
    fn value(full: &Value) -> Value {
        match full {
            Value::Object(members) => Value::Object(short(members)),
            Value::Array(items) => items.iter().map(value).collect(),
            other => other.clone(),
        }
    }
    let kept = members.iter().filter(|(member, full)| !is_default(member, full));
    kept.map(|(member, full)| (member.clone(), value(full))).collect()
}

/// The definition of an index or a reference without the defaults.
pub fn short_definition(definition: &impl Serialize) -> Members {
    short(&options_of(definition).unwrap_or_default())
}
