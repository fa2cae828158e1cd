//! Property: a full export followed by an import restores keys, bytes, expiry times and options.
//!
//! Documents are written and read with ordinary requests, so the check does not rely on the export.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use borough_client::http_api::CollectionOptions;
use borough_client::{Client, Json};
use futures::TryStreamExt;
use jepsen_tests::check_eq;
use jepsen_tests::http::{Http, segment};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};
use serde_json::json;

use super::borough;

const COLLECTIONS: usize = 16;

/// Id and sort key, then the text and the TTL in seconds.
type Documents = BTreeMap<(String, Option<String>), (String, Option<u32>)>;

fn key() -> impl Strategy<Value = String> {
    prop_oneof![
        vec(any::<char>(), 1..64).prop_map(String::from_iter),
        "[./:%\" \\\\\n]{1,3}",
        "\\.\\.?",
        "[0-2]"
    ]
}

fn text(sorted: bool) -> impl Strategy<Value = String> {
    let value = prop_oneof![
        (1_u64 << 53..).prop_map(|number| number.to_string()),
        "-?[1-9][0-9]{0,30}(\\.[0-9]{0,5}0)?([eE]-?[0-9])?",
        key().prop_map(|text| json!([text, {"$oid": "x"}]).to_string()),
        Just(r#""\u00e9\/""#.to_owned()),
    ];
    // Only items of sorted collections can have an `id` that is not their key.
    let name = if sorted { "id|sort|text" } else { "ID|sort|expires" };
    let space = || "|[ \t\r\n]{0,2}";
    (space(), name, space(), value, space())
        .prop_map(|(a, name, b, value, c)| format!("{a}{{\"{name}\":{b}{value}}}{c}"))
}

fn documents(sorted: bool) -> impl Strategy<Value = Documents> {
    let key = (key(), key().prop_map(move |sort| sorted.then_some(sort)));
    btree_map(key, (text(sorted), proptest::option::of(3600..1_000_000_000_u32)), 0..24)
}

/// `None` for `.` and `..`, which only batches can name.
fn path(name: &str, (id, sort): &(String, Option<String>)) -> Option<String> {
    let parts = [id].into_iter().chain(sort);
    let parts = parts.map(|part| (part != "." && part != "..").then(|| format!("/{}", segment(part))));
    Some(format!("/v1/{name}{}", parts.collect::<Option<String>>()?))
}

async fn fill(http: &Http, client: &Client, name: &str, documents: &Documents) -> Result<()> {
    for (key, (text, ttl)) in documents {
        if let Some(path) = path(name, key) {
            let path = path + &ttl.map(|ttl| format!("?ttl={ttl}s")).unwrap_or_default();
            http.call(reqwest::Method::PUT, &path).body("application/json", text.clone()).expect(201).await?;
        } else {
            let (batch, json) = (client.raw(name).batch_write(), serde_json::from_str::<Json>(text)?);
            let batch = match key {
                (id, Some(sort)) => batch.put((id, sort), &json),
                (id, None) => batch.put(id.as_str(), &json),
            };
            batch.ttl(Duration::from_secs(3600)).await?.pop().context("no result")??;
        }
    }
    Ok(())
}

/// Options, keys, bytes and expiry times, as ordinary reads show them.
async fn observe(http: &Http, client: &Client, name: &str, documents: &Documents) -> Result<Vec<String>> {
    let listed: Vec<_> = client.raw(name).list().stored().keyed().try_collect().await?;
    check_eq!(listed.len(), documents.len(), "documents in {name}");
    let mut seen = vec![format!("{:?} {listed:?}", client.admin().collection(name).await?)];
    for (key, (text, _)) in documents {
        let Some(path) = path(name, key) else { continue };
        let answer = http.get(&format!("{path}?view=stored")).expect(200).await?;
        check_eq!(std::str::from_utf8(&answer.body)?, text, "{path}");
        seen.push(format!("{path} {:?}", answer.header("borough-expires")));
    }
    Ok(seen)
}

pub async fn random_collections(http: &Http) -> Result<()> {
    let seed = std::env::var("JEPSEN_SEED").map_or_else(|_| Ok(rand::random()), |seed| seed.parse())?;
    println!("JEPSEN_SEED={seed}");
    let mut runner = TestRunner::new(Config { rng_seed: RngSeed::Fixed(seed), ..Config::default() });
    let client = http.rust_client().build()?;
    let mut collections = Vec::new();
    for n in 0..COLLECTIONS {
        let (name, sort_key) = (format!("random-{n}"), n & 1 != 0);
        let mut documents =
            documents(sort_key).new_tree(&mut runner).map_err(|why| anyhow!("{why}"))?.current();
        if n == COLLECTIONS - 1 {
            documents.clear();
        }
        http.create_collection(&name, &json!({"sortKey": sort_key})).await?;
        fill(http, &client, &name, &documents).await?;
        // Set afterwards, so that some documents never expire despite a default TTL.
        let default_ttl = (n & 2 != 0).then(|| "7200.500s".to_owned());
        let options = CollectionOptions { sort_key, default_ttl, require_preconditions: n & 4 != 0 };
        client.admin().put_collection(&name, &options).await?;
        collections.push((observe(http, &client, &name, &documents).await?, name, documents));
    }
    let backup = borough(http, "export --all", "", 0).await?.out;
    for (_, name, _) in &collections {
        client.admin().delete_collection(name).await?;
    }
    // First into missing collections, then over existing documents.
    for import in ["import --all -", "import --all -", "import --all - --replace"] {
        borough(http, import, &backup, 0).await?;
        for (before, name, documents) in &collections {
            check_eq!(observe(http, &client, name, documents).await?, *before, "{name}");
        }
        check_eq!(borough(http, "export --all", "", 0).await?.out, backup);
    }
    borough(http, "import --all - --verify", &backup, 0).await?;
    Ok(())
}
