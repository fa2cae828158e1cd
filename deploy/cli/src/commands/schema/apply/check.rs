//! Finds what the cluster would refuse, so that a bad file is not applied halfway.

use borough_proto::data::subscription;
use borough_proto::limits::{
    COLLECTION_NAME_BYTES_MAX, COLLECTION_SUBSCRIPTIONS_MAX, COLLECTIONS_MAX, CONSUMERS_MAX,
    SUBSCRIPTIONS_MAX,
};
use borough_proto::rest::http_api::{IndexScope, valid_collection_name};
use borough_proto::wire;
use borough_query::index::definition;
use borough_query::language::rules::{check_arrays, validate_rules};
use serde_json::Value;

use super::definitions::{Collection, Definitions, Members, rules, set, text};

/// The mistakes of `wanted`. `merged` is the cluster with `wanted` added, before anything is pruned.
pub fn mistakes(wanted: &Definitions, merged: &Definitions) -> Vec<String> {
    let mut found = Vec::new();
    for (name, collection) in
        merged.collections.iter().filter(|(name, _)| wanted.collections.contains_key(*name))
    {
        if !valid_collection_name(name) {
            found.push(format!(
                "collection {name}: the name must match [a-z][a-z0-9_-]*, have at most {COLLECTION_NAME_BYTES_MAX} bytes, \
                 and not be \"partitions\""
            ));
        }
        if let Err(invalid) = validate_rules(&wire::Rules::from(rules(&collection.options))) {
            found.push(format!("collection {name}: {invalid}"));
        }
        found.extend(index_mistakes(name, collection));
    }
    found.extend(reference_mistakes(wanted, merged));
    for (name, options) in &merged.subscriptions {
        let mistake = if wanted.subscriptions.contains_key(name) {
            subscription_mistake(name, options, merged)
        } else {
            text(options, "deadLetters").and_then(|target| dead_letter_mistake(target, merged))
        };
        found.extend(mistake.map(|mistake| format!("subscription {name}: {mistake}")));
    }
    if merged.collections.len() > COLLECTIONS_MAX || merged.subscriptions.len() > SUBSCRIPTIONS_MAX {
        found.push(format!(
            "a cluster can have at most {COLLECTIONS_MAX} collections and {SUBSCRIPTIONS_MAX} subscriptions"
        ));
    }
    found
}

/// The changed rules and new indexes whose conditions compare an indexed array with a value.
pub fn misused_arrays(name: &str, wanted: &Collection, current: Option<&Collection>) -> Vec<String> {
    let all = current.into_iter().chain([wanted]).flat_map(|collection| collection.indexes.values());
    let indexes: Vec<_> = all.cloned().map(wire::IndexInfo::from).collect();
    let (conditions, mut found) = (rules(&wanted.options), Vec::new());
    if current.is_none_or(|current| rules(&current.options) != conditions) {
        for (rule, condition) in &conditions {
            let misuse = check_arrays(indexes.iter(), condition, &format!("rules.{rule}")).err();
            found.extend(misuse.map(|invalid| format!("collection {name}: {invalid}")));
        }
    }
    for (index, members) in &wanted.indexes {
        if let Some(condition) = &members.condition
            && current.is_none_or(|current| !current.indexes.contains_key(index))
            && let Err(invalid) = check_arrays(indexes.iter(), condition, "where")
        {
            found.push(format!("index {name}/{index}: {invalid}"));
        }
    }
    found
}

fn index_mistakes(name: &str, collection: &Collection) -> Vec<String> {
    let sort_key = set(&collection.options, "sortKey").is_some();
    let info = wire::CollectionInfo { sort_key, ..Default::default() };
    let mut map = wire::ClusterMap { collections: vec![info], ..Default::default() };
    let mut found = Vec::new();
    for (index, members) in &collection.indexes {
        let info = wire::IndexInfo { name: index.clone(), ..members.clone().into() };
        match definition::validate(&info, &map) {
            Ok(()) => map.indexes.push(info),
            Err(invalid) => found.push(format!("index {name}/{index}: {invalid}")),
        }
    }
    found
}

/// Those of the references that `wanted` lists. The others count towards the limit.
fn reference_mistakes(wanted: &Definitions, merged: &Definitions) -> Vec<String> {
    let info = |((name, collection), id): ((&String, &Collection), u32)| wire::CollectionInfo {
        id,
        name: name.clone(),
        sort_key: set(&collection.options, "sortKey").is_some(),
        // The length makes no difference.
        default_ttl_ms: set(&collection.options, "defaultTtl").map(|_| 1),
        ..Default::default()
    };
    let collections: Vec<_> = merged.collections.iter().zip(1..).map(info).collect();
    let mut map = wire::ClusterMap { collections: collections.clone(), ..Default::default() };
    let mut found = Vec::new();
    for (source, collection) in collections.iter().zip(merged.collections.values()) {
        let Some(listed) = wanted.collections.get(&source.name) else { continue };
        // Only a collection's own references count.
        map.indexes.clear();
        let unlisted =
            collection.references.iter().filter(|(name, _)| !listed.references.contains_key(*name));
        for (name, reference) in unlisted.chain(&listed.references) {
            let (subject, to) = (format!("reference {}/{name}", source.name), &reference.to);
            let position = collections.binary_search_by(|target| target.name.cmp(to)).ok();
            let Some(target) = position.and_then(|position| collections.get(position)) else {
                found.push(format!("{subject}: collection {to} is neither in the file nor in the cluster"));
                continue;
            };
            let info = wire::IndexInfo::of_reference(name, reference, source, target);
            match definition::check_reference(&map, &info) {
                Err(invalid) if listed.references.contains_key(name) => {
                    found.push(format!("{subject}: {invalid}"))
                }
                _ => map.indexes.push(info),
            }
        }
    }
    found
}

/// The targets of enforced references that get a default TTL. Options are changed before any reference is.
pub fn expiring_targets(wanted: &Definitions, current: &Definitions) -> Vec<String> {
    let mut found = Vec::new();
    for (source, collection) in &current.collections {
        for (name, reference) in collection.references.iter().filter(|(_, it)| it.on_delete.is_some()) {
            let to = &reference.to;
            if wanted.collections.get(to).is_some_and(|target| set(&target.options, "defaultTtl").is_some()) {
                found.push(format!(
                    "collection {to}: cannot get a default TTL while reference {source}/{name} is enforced; \
                     delete that or its onDelete in an earlier run"
                ));
            }
        }
    }
    found
}

fn subscription_mistake(name: &str, options: &Members, merged: &Definitions) -> Option<String> {
    let source = text(options, "collection").unwrap_or_default();
    let siblings = merged.subscriptions.values().filter(|other| text(other, "collection") == Some(source));
    let consumers = options.get("consumers").and_then(Value::as_array).map_or(1, Vec::len);
    let attempts = options.get("maxAttempts").and_then(Value::as_u64);
    if !subscription::valid_name(name) {
        return Some(format!("the name {}", subscription::NAME_RULE));
    }
    if !merged.collections.contains_key(source) {
        return Some(format!("collection {source} is neither in the file nor in the cluster"));
    }
    if siblings.count() > COLLECTION_SUBSCRIPTIONS_MAX {
        return Some(format!("a collection can have at most {COLLECTION_SUBSCRIPTIONS_MAX} subscriptions"));
    }
    if !(1..=CONSUMERS_MAX).contains(&consumers) {
        return Some(format!("consumers must have 1 to {CONSUMERS_MAX} names, or be false to name none"));
    }
    match (text(options, "deadLetters"), attempts) {
        (_, Some(0)) => Some("maxAttempts must be at least 1".to_owned()),
        (None, Some(_)) => Some("maxAttempts needs deadLetters".to_owned()),
        (None, None) => None,
        (Some(target), _) if target == source => Some("deadLetters must be another collection".to_owned()),
        (Some(target), _) => dead_letter_mistake(target, merged),
    }
}

fn dead_letter_mistake(name: &str, merged: &Definitions) -> Option<String> {
    let mistake = match merged.collections.get(name) {
        None => "is neither in the file nor in the cluster",
        Some(target) if set(&target.options, "sortKey").is_none() => "needs sortKey = true",
        Some(target) if target.indexes.values().any(|index| index.unique) => "cannot have a unique index",
        Some(target) if target.indexes.values().any(|index| index.scope == IndexScope::Global) => {
            "cannot have a global index"
        }
        Some(target) if target.references.values().any(|reference| reference.on_delete.is_some()) => {
            "cannot have an enforced reference"
        }
        Some(_) => return None,
    };
    Some(format!("its deadLetters collection {name} {mistake}"))
}
