//! Reshapes the description so that generated clients are correct. `jepsen-tests/openapi` runs two of them.

use serde_json::{Map, Value, json};

/// The members of which a transaction's operation has exactly one.
const ACTIONS: [&str; 7] = ["put", "patch", "add", "update", "delete", "check", "get"];
/// The members that go only with `add`.
const BOUNDS: [&str; 2] = ["atLeast", "atMost"];

pub fn adapt(api: &mut Value) {
    remove_defaults(api);
    let Some(Value::Object(schemas)) = api.pointer_mut("/components/schemas") else { return };
    split_by_action(schemas, "TransactionOp", "Transaction", &["collection", "id"]);
    split_by_action(schemas, "TransactOp", "Partition", &["collection"]);
    if let Some(Value::Array(writes)) = schemas.get_mut("BatchWrite").and_then(|write| write.get_mut("oneOf"))
    {
        name_and_separate(writes);
    }
    name_changes(schemas);
}

/// Moves the body of each `DefinitionChange` to a schema such as `PutIndexChange`. Python's generator refuses them inline.
fn name_changes(schemas: &mut Map<String, Value>) {
    let changes =
        schemas.get_mut("DefinitionChange").and_then(|change| change.get_mut("oneOf")?.as_array_mut());
    let members =
        changes.into_iter().flatten().filter_map(|change| change.get_mut("properties")?.as_object_mut());
    let mut bodies = Map::new();
    for (action, body) in members.flatten() {
        let name = format!("{}Change", capitalized(action));
        let reference = json!({"$ref": format!("#/components/schemas/{name}")});
        bodies.insert(name, std::mem::replace(body, reference));
    }
    schemas.extend(bodies);
}

/// Generated clients send defaults, but the router tells a given parameter or option from an absent one.
/// A parameter's description must therefore state its default.
fn remove_defaults(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.shift_remove("default");
            members.values_mut().for_each(remove_defaults);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_defaults),
        _ => {}
    }
}

/// Replaces the schema `name` with a choice of schemas such as `{prefix}Put`.
fn split_by_action(schemas: &mut Map<String, Value>, name: &str, prefix: &str, required: &[&str]) {
    let Some(Value::Object(all)) = schemas.get(name).and_then(|op| op.get("properties")).cloned() else {
        return;
    };
    let mut choices = Vec::new();
    for action in ACTIONS.into_iter().filter(|action| all.contains_key(*action)) {
        let required: Vec<_> = required.iter().copied().chain([action]).collect();
        let member = |(member, schema): (&String, &Value)| {
            let schema = match member.as_str() {
                own if own == action && schema.get("type") == Some(&json!("boolean")) => {
                    json!({"type": "boolean", "const": true})
                }
                needed if required.contains(&needed) => without_null(schema),
                other if ACTIONS.contains(&other) => forbidden(),
                _ => schema.clone(),
            };
            (member.clone(), schema)
        };
        let applies = |(member, _): &(&String, &Value)| action == "add" || !BOUNDS.contains(&member.as_str());
        let properties: Map<_, _> = all.iter().filter(applies).map(member).collect();
        let variant = format!("{prefix}{}", capitalized(action));
        choices.push(json!({"$ref": format!("#/components/schemas/{variant}")}));
        let schema = json!({"type": "object", "required": required, "properties": properties, "additionalProperties": false});
        schemas.insert(variant, schema);
    }
    schemas.insert(
        name.to_owned(),
        json!({"description": "An operation with exactly one action.", "oneOf": choices}),
    );
}

/// Gives each write of a batch a name such as `WritePut`, and no member but its action.
fn name_and_separate(writes: &mut [Value]) {
    let action =
        |write: &Value| write.pointer("/required/0").and_then(Value::as_str).unwrap_or_default().to_owned();
    let actions: Vec<_> = writes.iter().map(action).collect();
    for (write, own) in writes.iter_mut().filter_map(Value::as_object_mut).zip(&actions) {
        write.insert("title".to_owned(), format!("Write{}", capitalized(own)).into());
        write.insert("additionalProperties".to_owned(), false.into());
        if let Some(Value::Object(properties)) = write.get_mut("properties") {
            properties.extend(
                actions.iter().filter(|other| *other != own).map(|other| (other.clone(), forbidden())),
            );
        }
    }
}

/// A member that must be absent. TypeScript would accept the members of one choice in all others if they did not
/// name them. Not every generator reads the schema `false`, and openapi-fetch mistypes a member that is only `null`.
fn forbidden() -> Value {
    json!({"type": "boolean", "const": false, "not": {}})
}

fn without_null(schema: &Value) -> Value {
    if let Some(choices) = schema.get("oneOf").and_then(Value::as_array) {
        return choices.iter().find(|choice| **choice != json!({"type": "null"})).unwrap_or(schema).clone();
    }
    let mut schema = schema.clone();
    if let Some(kind) = schema.get_mut("type")
        && let Some(first) = kind.get(0).cloned()
    {
        *kind = first;
    }
    schema
}

fn capitalized(word: &str) -> String {
    let (first, rest) = word.split_at_checked(1).unwrap_or_default();
    first.to_uppercase() + rest
}
