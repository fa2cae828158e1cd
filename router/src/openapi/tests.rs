//! The description against itself and the bounds of the contract.

use std::collections::BTreeSet;

use borough_proto::limits;
use http::Method;
use serde_json::{Value, json};

use super::*;
use crate::http::path::Target;
use crate::routes::{Spec, TEMPLATES};

#[test]
fn every_route_is_described_and_parses_to_its_own_row() {
    let document = description();
    let described: BTreeSet<&str> =
        document["paths"].as_object().unwrap().keys().map(|path| &**path).collect();
    assert_eq!(described, TEMPLATES.iter().copied().chain(["/openapi.json", "/docs"]).collect());
    for template in TEMPLATES {
        let example = template.replace("{id}", "7").replace(['{', '}'], "");
        let target = Target::of(&Method::POST, &example).unwrap();
        let spec = Spec::of(&target, &Method::POST);
        assert_eq!(spec.template, *template);
        // Rights are checked on these two, so a row that forgets one would let a restricted token through.
        let is_data = template.starts_with("/v1");
        assert_eq!(spec.collection, template.contains("{collection}").then_some("collection"), "{template}");
        assert_eq!(spec.id, (is_data && template.contains("{id}")).then_some("7"), "{template}");
    }
}

#[test]
fn every_call_but_those_of_the_process_may_ask_for_a_token() {
    let document = description();
    assert_eq!(
        document["components"]["securitySchemes"]["bearer"],
        json!({"type": "http", "scheme": "bearer"})
    );
    assert_eq!(document["security"], json!([{}, {"bearer": []}]));
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let open = operation["tags"] == json!(["process"]);
            let expected = if open { json!([]) } else { Value::Null };
            assert_eq!(operation["security"], expected, "{method} {path}");
            for status in ["401", "403"] {
                assert_eq!(operation["responses"][status].is_null(), open, "{method} {path}: {status}");
            }
        }
    }
}

#[test]
fn every_reference_has_its_target() {
    fn check(root: &Value, value: &Value, count: &mut usize) {
        if let Some(target) = value.get("$ref").and_then(Value::as_str) {
            *count += 1;
            assert!(root.pointer(target.trim_start_matches('#')).is_some(), "{target}");
        }
        let inner: Vec<&Value> = match value {
            Value::Object(map) => map.values().collect(),
            Value::Array(items) => items.iter().collect(),
            _ => Vec::new(),
        };
        for value in inner {
            check(root, value, count);
        }
    }
    let (document, mut count) = (description(), 0);
    check(&document, &document, &mut count);
    assert!(count > 200, "only {count} references");
}

#[test]
fn bounds_are_those_of_the_contract() {
    let document = description();
    let parameter = |path: &str, method: &str, name: &str| {
        let all = document["paths"][path][method]["parameters"].as_array().unwrap();
        all.iter().find(|parameter| parameter["name"] == name).unwrap().clone()
    };
    let item = |name: &str| parameter("/v1/{collection}/{id}/{sort}", "put", name);
    for (name, bytes) in [("id", limits::ID_BYTES_MAX), ("sort", limits::SORT_BYTES_MAX)] {
        assert_eq!(item(name)["schema"]["maxLength"], bytes);
        assert!(item(name)["description"].as_str().unwrap().contains(&format!("1 to {bytes} bytes")));
        assert_eq!(item(name)["required"], true);
    }
    assert_eq!(item("Idempotency-Key")["schema"]["maxLength"], limits::IDEMPOTENCY_KEY_BYTES_MAX);
    assert_eq!(item("Idempotency-Key")["required"], false);
    let millis = u64::try_from(limits::DEADLINE_MAX.as_millis()).unwrap();
    assert_eq!(item("Borough-Timeout-Ms")["schema"]["maximum"], millis);
    let rest = limits::COLLECTION_NAME_BYTES_MAX - 1;
    assert_eq!(item("collection")["schema"]["pattern"], format!("^[a-z][a-z0-9_-]{{0,{rest}}}$"));
    let page = parameter("/v1/{collection}", "get", "pageSize");
    assert_eq!(page["schema"]["maximum"], limits::PAGE_SIZE_MAX);
    assert!(
        page["description"].as_str().unwrap().ends_with(&format!("Default: {}.", limits::PAGE_SIZE_DEFAULT))
    );
    assert_eq!(
        parameter("/v1/{collection}", "get", "filter")["schema"]["maxLength"],
        limits::FILTER_BYTES_MAX
    );
    for name in ["start", "end"] {
        let bound = parameter("/v1/{collection}/{id}", "get", name);
        assert_eq!(bound["schema"]["maxLength"], limits::SORT_BYTES_MAX);
    }
    let schemas = &document["components"]["schemas"];
    for (name, field, limit) in [
        ("BatchGetRequest", "ids", limits::BATCH_ITEMS_MAX),
        ("BatchWriteRequest", "writes", limits::BATCH_ITEMS_MAX),
        ("TransactRequest", "ops", limits::TRANSACTION_OPS_MAX),
    ] {
        let list = &schemas[name]["properties"][field];
        assert_eq!((&list["minItems"], &list["maxItems"]), (&json!(1), &json!(limit)), "{name}");
        assert_eq!(schemas[name]["additionalProperties"], false);
    }
    assert_eq!(schemas["BatchWrite"]["oneOf"][0]["additionalProperties"], false);
    assert_eq!(
        schemas["Problem"]["properties"]["type"]["examples"].as_array().unwrap().len(),
        ProblemType::ALL.len()
    );
}
