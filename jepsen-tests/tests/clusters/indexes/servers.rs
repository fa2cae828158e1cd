//! Generated filters over the sample data give the same results as PostgreSQL with the C collation.

use std::collections::HashMap;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};
use jepsen_tests::http::{Http, segment};
use rand::prelude::*;
use serde_json::{Value, json};

use super::{index_path, read, wait_for, walk};
use crate::external::Postgres;
use crate::transfer::borough;

const QUERIES_PER_INDEX: usize = 100;

/// A path and its type. `folded` is a string with `ignoreCase`.
type Field = (&'static str, &'static str);

/// The sample file, whether the index is unique, and its fields.
const INDEXES: &[(&str, bool, &[Field])] = &[
    ("users", false, &[("address.geo.lat", "string"), ("company.name", "string")]),
    ("posts", false, &[("body", "string")]),
    ("albums", true, &[("userId", "number"), ("id", "number")]),
    ("todos", false, &[("completed", "boolean")]),
    ("todos", false, &[("userId", "number"), ("completed", "boolean"), ("title", "string")]),
    ("comments", true, &[("email", "folded")]),
    ("comments", false, &[("email", "string")]),
    ("photos", false, &[("albumId", "number"), ("title", "string")]),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: needs PostgreSQL"]
async fn queries_equal_those_of_postgresql() -> Result<()> {
    let postgres = Postgres::start().await?;
    let cluster = Cluster::start(Options { nodes: 1, replicas: 1, ..Options::default() }).await?;
    let http = &cluster.http();
    for (seed, &(file, unique, fields)) in (0..).zip(INDEXES) {
        let (name, mut rng) = (format!("{file}{seed}"), StdRng::seed_from_u64(seed));
        let documents = documents(file, (!unique).then_some(fields), &mut rng)?;
        let all = json!(documents).to_string();
        postgres
            .sql(&format!("CREATE TABLE {name} AS SELECT jsonb_array_elements({}) AS doc", quoted(&all)))?;
        borough(http, &format!("import {name} -"), &all, 0).await?;
        let field = |&(path, kind): &Field| json!({"field": path, "type": kind.replace("folded", "string"), "ignoreCase": kind == "folded"});
        http.put(
            &index_path(&name),
            &json!({"fields": fields.iter().map(field).collect::<Vec<_>>(), "unique": unique}),
        )
        .expect(202)
        .await?;
        wait_for(http, &index_path(&name), "state", "ready").await?;
        let mut with_matches = 0;
        for _ in 0..QUERIES_PER_INDEX {
            let query = generate(fields, &documents, &mut rng);
            with_matches += usize::from(
                compare(http, &postgres, &name, &query)
                    .await
                    .with_context(|| format!("{name}: {query:?}"))?
                    > 0,
            );
        }
        ensure!(with_matches > QUERIES_PER_INDEX / 3, "{name}: only {with_matches} queries matched anything");
    }
    Ok(())
}

/// The sample's documents. It has no nulls, fractions or non-ASCII text, so copies with such values in `vary` are added.
fn documents(file: &str, vary: Option<&[Field]>, rng: &mut StdRng) -> Result<Vec<Value>> {
    let text = std::fs::read_to_string(format!(
        "{}/data/jsonplaceholder/{file}.ndjson",
        env!("CARGO_MANIFEST_DIR")
    ))?;
    let mut documents = text.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    for (id, (path, _)) in (10_000..10_060).zip(vary.unwrap_or_default().iter().cycle()) {
        let mut copy = pick(&documents, rng).clone();
        let value = path.split('.').fold(&mut copy, |value, name| &mut value[name]);
        *value = if rng.random() { Value::Null } else { nearby(value, rng) };
        copy["id"] = json!(id);
        documents.push(copy);
    }
    Ok(documents)
}

fn pick<'a, T>(items: &'a [T], rng: &mut StdRng) -> &'a T {
    &items[rng.random_range(0..items.len())]
}

fn nearby(value: &Value, rng: &mut StdRng) -> Value {
    match value {
        Value::String(text) if rng.random() => json!(text.to_uppercase()),
        Value::String(text) => json!(
            text.chars().take(rng.random_range(0..6)).collect::<String>()
                + *pick(&["", "É", "é", "'\"\\", "🦀", "\u{fffd}", "_"], rng)
        ),
        Value::Number(number) => {
            json!(number.as_f64().map(|number| number * pick(&[-1.0, 0.0, 0.125, 1.0, 1e20], rng)))
        }
        other => other.clone(),
    }
}

#[derive(Debug)]
struct Query {
    comparisons: Vec<(Field, &'static str, Value)>,
    order: &'static [Field],
    descending: bool,
}

fn generate(fields: &'static [Field], documents: &[Value], rng: &mut StdRng) -> Query {
    loop {
        let operand = |document: &Value, (path, _): Field, rng: &mut StdRng| {
            let value = path.split('.').fold(document, |value, name| &value[name]);
            if rng.random_bool(0.2) { nearby(value, rng) } else { value.clone() }
        };
        let (equal, order) = fields.split_at(rng.random_range(0..=fields.len()));
        let model = pick(documents, rng);
        let mut comparisons: Vec<_> =
            equal.iter().map(|&field| (field, "=", operand(model, field, rng))).collect();
        for &field in order.iter().take(1).cycle().take(rng.random_range(0..=2)) {
            comparisons.push((
                field,
                *pick(&["<", "<=", ">", ">="], rng),
                operand(pick(documents, rng), field, rng),
            ));
        }
        comparisons.retain(|(_, operator, value)| *operator == "=" || !value.is_null());
        comparisons.shuffle(rng);
        if comparisons.iter().any(|(_, _, value)| !value.is_null()) {
            return Query {
                comparisons,
                order: if order.is_empty() { fields } else { order },
                descending: rng.random(),
            };
        }
    }
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Converts an SQL text expression to the field's type.
fn typed(text: &str, (_, kind): Field) -> String {
    match kind {
        "number" => format!("({text})::numeric"),
        "boolean" => format!("({text})::boolean"),
        "folded" => format!("lower(({text}) COLLATE \"C\")"),
        _ => format!("({text}) COLLATE \"C\""),
    }
}

/// Selects the rank of each match by its id. Ties have the same rank, and may come in any order.
fn sql(table: &str, query: &Query) -> String {
    let column = |field: Field| typed(&format!("doc #>> '{{{}}}'", field.0.replace('.', ",")), field);
    let conditions = query.comparisons.iter().map(|(field, operator, value)| match value {
        Value::Null => format!("{} IS NULL", column(*field)),
        Value::String(text) => format!("{} {operator} {}", column(*field), typed(&quoted(text), *field)),
        other => format!("{} {operator} {other}", column(*field)),
    });
    let direction = if query.descending { " DESC NULLS LAST" } else { " NULLS FIRST" };
    let order = query.order.iter().map(|&field| column(field) + direction).collect::<Vec<_>>().join(", ");
    let conditions = conditions.collect::<Vec<_>>().join(" AND ");
    format!(
        "SELECT coalesce(json_object_agg(id, rank), '{{}}') FROM \
         (SELECT doc ->> 'id' AS id, rank() OVER (ORDER BY {order}) FROM {table} WHERE {conditions}) matches"
    )
}

/// Returns the number of matches.
async fn compare(http: &Http, postgres: &Postgres, name: &str, query: &Query) -> Result<usize> {
    let mut ranks: HashMap<String, u64> = serde_json::from_str(&postgres.sql(&sql(name, query))?)?;
    let terms: Vec<_> = query
        .comparisons
        .iter()
        .map(|((path, _), operator, value)| format!("{path} {operator} {value}"))
        .collect();
    let filter = segment(&terms.join(" AND "));
    check_eq!(read(http, &format!("/v1/{name}:count?filter={filter}"), "count").await?, ranks.len());
    let direction = if query.descending { "desc" } else { "asc" };
    let order =
        query.order.iter().map(|(path, _)| format!("{path} {direction}")).collect::<Vec<_>>().join(",");
    let size = (ranks.len() / 3).clamp(1, 1000);
    let ids =
        walk(http, &format!("/v1/{name}?filter={filter}&orderBy={order}&pageSize={size}"), "id").await?;
    let found = ids.iter().map(|id| {
        ranks.remove(&id.to_string()).with_context(|| format!("{id} is repeated or does not match"))
    });
    ensure!(found.collect::<Result<Vec<_>>>()?.is_sorted(), "wrong order: {ids:?}");
    ensure!(ranks.is_empty(), "missing: {ranks:?}");
    Ok(ids.len())
}
