//! Writes definitions as a file that `read` accepts, without the members that are at their defaults.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use super::definitions::{Collection, Definitions, Members, short, short_definition};

pub fn json(definitions: &Definitions) -> String {
    let collections = definitions.collections.iter().map(|(name, collection)| {
        let mut members = short(&collection.options);
        for (member, table) in nested(collection).into_iter().filter(|(_, table)| !table.is_empty()) {
            members.insert(member.to_owned(), table.into());
        }
        (name.clone(), Value::Object(members))
    });
    let subscriptions =
        definitions.subscriptions.iter().map(|(name, options)| (name.clone(), Value::Object(short(options))));
    let (collections, subscriptions): (Members, Members) = (collections.collect(), subscriptions.collect());
    format!("{:#}\n", json!({"collections": collections, "subscriptions": subscriptions}))
}

pub fn toml(definitions: &Definitions) -> String {
    let mut tables = Vec::new();
    for (name, collection) in &definitions.collections {
        let mut lines = vec![format!("[collections.{}]", key(name))];
        lines.extend(assignments(&short(&collection.options)));
        for (member, table) in nested(collection) {
            lines.extend(assignments(&table).iter().map(|assignment| format!("{member}.{assignment}")));
        }
        tables.push(lines.join("\n"));
    }
    if tables.is_empty() {
        tables.push("[collections]".to_owned());
    }
    for (name, options) in &definitions.subscriptions {
        tables.push(format!("[subscriptions.{}]\n{}", key(name), assignments(&short(options)).join("\n")));
    }
    tables.join("\n\n") + "\n"
}

/// The tables within a collection, each after its name.
fn nested(collection: &Collection) -> [(&'static str, Members); 2] {
    fn table(definitions: &BTreeMap<String, impl Serialize>) -> Members {
        definitions.iter().map(|(name, it)| (name.clone(), Value::Object(short_definition(it)))).collect()
    }
    [("indexes", table(&collection.indexes)), ("references", table(&collection.references))]
}

/// `member = value` for each member.
pub fn assignments(members: &Members) -> Vec<String> {
    members.iter().map(|(member, value)| format!("{} = {}", key(member), inline(value))).collect()
}

/// A TOML value on one line.
pub fn inline(value: &Value) -> String {
    match value {
        Value::Null => "false".to_owned(),
        Value::Array(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Value::Object(members) => format!("{{ {} }}", assignments(members).join(", ")),
        // TOML has JSON's escapes, and needs one more.
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            value.to_string().replace('\u{7f}', "\\u007f")
        }
    }
}

fn key(name: &str) -> String {
    let is_bare =
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if is_bare { name.to_owned() } else { inline(&name.into()) }
}
