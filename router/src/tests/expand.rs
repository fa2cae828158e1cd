//! `expand` in a get and a batch: what it reads, the caller's rights, and its limits.

use borough_proto::cluster::token::digest;
use borough_proto::limits::{BATCH_ITEMS_MAX, EXPAND_BYTES_MAX, EXPAND_TARGETS_MAX};
use borough_proto::wire;
use serde_json::{Value, json};

use super::{Reply, World};
use crate::config::{Config, RateLimitConfig};

/// A post refers to users by `author` and `readers`, and to another post by `parent`.
async fn with_references(config: Config) -> World {
    let world = World::with(config).await;
    let reference = |(id, name, target): (u32, &str, u32)| wire::IndexInfo {
        id,
        collection: 2,
        name: name.to_owned(),
        fields: vec![wire::IndexField { path: name.to_owned(), ..Default::default() }],
        state: wire::IndexState::Ready.into(),
        reference: Some(wire::Reference { target, is_target_sorted: target == 2, ..Default::default() }),
        ..Default::default()
    };
    world.node.map.send_modify(|map| {
        map.indexes = [(3, "author", 1), (4, "readers", 1), (5, "parent", 2)].map(reference).into();
        map.epoch = 2;
    });
    world.see_epoch(2).await;
    world
}

async fn store(world: &World, path: &str, document: Value) {
    let reply = world.send("PUT", &format!("/v1/{path}"), &[], document.to_string()).await;
    assert_eq!(reply.status, 201, "{reply:?}");
}

async fn blog() -> World {
    let world = with_references(Config::default()).await;
    store(&world, "users/ann", json!({"name": "Ann", "age": 30})).await;
    store(&world, "users/7", json!({"name": "Bob"})).await;
    store(&world, "posts/ann/1", json!({"n": 1})).await;
    store(
        &world,
        "posts/ann/2",
        json!({"author": "ann", "readers": [7, "gone", null, "ann", "7"], "parent": "1"}),
    )
    .await;
    world.node.store.lock().requests.clear();
    world
}

/// The reads that the node has got since the last call.
fn take_reads(world: &World) -> Vec<wire::Read> {
    let requests = std::mem::take(&mut world.node.store.lock().requests);
    let read = |request: wire::DataRequest| match request.op {
        Some(wire::data_request::Op::Read(read)) => Some(read),
        _ => None,
    };
    requests.into_iter().filter_map(read).collect()
}

#[tokio::test]
async fn a_get_reads_each_target_once_and_has_no_etag() {
    let world = blog().await;
    let path = "/v1/posts/ann/2?expand=author,readers.name,parent";
    let reply = world.send("GET", path, &[("cache-control", "max-stale=5")], "").await;
    let expected = json!({
        "author": {"id": "ann", "name": "Ann", "age": 30},
        "parent": {"id": "ann", "sort": "1", "n": 1},
        "readers": [{"name": "Bob"}, null, null, {"name": "Ann"}, {"name": "Bob"}],
    });
    assert_eq!((&reply.json()["expanded"], reply.header("etag")), (&expected, ""));
    let reads = take_reads(&world);
    assert_eq!(reads.iter().map(|read| read.keys.len()).sum::<usize>(), 1 + 4, "{reads:?}");
    assert!(reads.iter().all(|read| read.freshness.is_some_and(|own| own.max_stale_ms == Some(5000))));

    let plain = world.get("/v1/posts/ann/2").await;
    assert_eq!(reply.json()["document"], plain.json());
    assert_eq!(reply.json()["etag"], plain.header("etag"));
    assert_eq!(world.send("GET", path, &[("if-none-match", plain.header("etag"))], "").await.status, 200);
    assert_eq!(world.get("/v1/posts/ann/3?expand=author").await.status, 404);
    assert_eq!(world.get("/v1/posts/ann/2?expand=editor").await.json()["field"], "expand");
}

#[tokio::test]
async fn a_get_tests_if_match_against_its_document() {
    let world = blog().await;
    let (path, plain) = ("/v1/posts/ann/2?expand=author", world.get("/v1/posts/ann/2").await);
    let etag = plain.header("etag");
    for wanted in [etag, "*"] {
        let reply = world.send("GET", path, &[("if-match", wanted)], "").await;
        assert_eq!((reply.status, reply.header("etag")), (200, ""), "{wanted}");
    }
    store(&world, "posts/ann/3", json!({})).await;
    let other = world.get("/v1/posts/ann/3").await;
    let reply = world.send("GET", path, &[("if-match", other.header("etag"))], "").await;
    assert_eq!((reply.status, reply.header("etag")), (412, etag));
}

#[tokio::test]
async fn a_batch_expands_fields_that_it_does_not_return() {
    let world = blog().await;
    let key = |sort: &str| json!({"collection": "posts", "id": "ann", "sort": sort, "fields": ["n"], "expand": {"author": ["name"]}});
    let keys = json!({"keys": [key("1"), key("2"), key("3"), {"collection": "users", "id": "7"}]});
    let reply = world.send("POST", "/v1:batchGet", &[], keys.to_string()).await.json();
    let items = reply["items"].as_array().unwrap();
    let expanded: Vec<_> = items.iter().map(|item| item.get("expanded").cloned()).collect();
    assert_eq!(
        expanded,
        [Some(json!({"author": null})), Some(json!({"author": {"name": "Ann"}})), None, None]
    );
    assert_eq!(items[1]["document"], json!({}));
}

#[tokio::test]
async fn the_caller_needs_the_right_to_read_each_target() {
    let world = blog().await;
    let token = |name: &str| wire::TokenInfo {
        name: name.to_owned(),
        sha256: digest(name).to_vec().into(),
        rights: vec!["read".to_owned()],
        ..Default::default()
    };
    let tokens = vec![
        wire::TokenInfo { collections: vec!["posts".to_owned()], ..token("posts") },
        wire::TokenInfo { partition: Some("ann".to_owned()), ..token("ann") },
    ];
    world.node.map.send_modify(|map| {
        map.security = Some(wire::Security { tokens_required: true, tokens, ..Default::default() });
        map.epoch = 3;
    });
    world.see_epoch(3).await;
    async fn get(world: &World, token: &str, expand: &str) -> Reply {
        let (path, bearer) = (format!("/v1/posts/ann/2?expand={expand}"), format!("Bearer {token}"));
        world.send("GET", &path, &[("authorization", bearer.as_str())], "").await
    }
    assert_eq!(get(&world, "posts", "parent").await.status, 200);
    assert_eq!(get(&world, "posts", "parent,author").await.status, 403);
    let readers = json!({"readers": [null, null, null, {"name": "Ann"}, null]});
    assert_eq!(get(&world, "ann", "readers.name").await.json()["expanded"], readers);
    assert!(take_reads(&world).iter().flat_map(|read| &read.keys).all(|key| key.id == "ann"));
}

#[tokio::test]
async fn too_many_or_too_large_targets_are_refused() {
    let world = blog().await;
    store(&world, "users/big", json!({"name": "Big", "text": "x".repeat(EXPAND_BYTES_MAX / 100)})).await;
    store(&world, "posts/ann/large", json!({"readers": vec!["big"; 100]})).await;
    store(&world, "posts/ann/many", json!({"readers": vec![7; EXPAND_TARGETS_MAX + 1]})).await;
    for (sort, limit) in [("large", EXPAND_BYTES_MAX), ("many", EXPAND_TARGETS_MAX)] {
        let problem = world.get(&format!("/v1/posts/ann/{sort}?expand=readers")).await.json();
        assert_eq!(problem["type"], "urn:borough:problem:query-too-costly");
        assert_eq!(problem["limit"], limit);
    }
    assert_eq!(world.get("/v1/posts/ann/large?expand=readers.name").await.status, 200);
}

#[tokio::test]
async fn a_batch_refuses_only_the_item_that_takes_most_of_a_limit() {
    let world = blog().await;
    store(&world, "users/big", json!({"text": "x".repeat(EXPAND_BYTES_MAX / 100)})).await;
    store(&world, "posts/eve/large", json!({"readers": vec!["big"; 100]})).await;
    store(&world, "posts/eve/many", json!({"readers": vec![7; EXPAND_TARGETS_MAX + 1]})).await;
    store(&world, "posts/eve/fits", json!({"readers": vec![7; EXPAND_TARGETS_MAX]})).await;
    store(&world, "posts/eve/third", json!({"readers": vec![7; EXPAND_TARGETS_MAX / 3 + 1]})).await;
    let batch = async |keys: &[(&str, &str)]| {
        let key = |&(id, sort): &(&str, &str)| json!({"collection": "posts", "id": id, "sort": sort, "expand": {"readers": true}});
        let body = json!({"keys": keys.iter().map(key).collect::<Vec<_>>()});
        world.send("POST", "/v1:batchGet", &[], body.to_string()).await.json()
    };
    let reply =
        batch(&[("eve", "fits"), ("ann", "2"), ("eve", "large"), ("eve", "many"), ("ann", "2")]).await;
    let items = reply["items"].as_array().unwrap();
    assert_eq!(items.iter().map(|item| &item["status"]).collect::<Vec<_>>(), [400, 200, 400, 400, 200]);
    assert!(items[0]["problem"]["detail"].as_str().unwrap().contains(r#""eve"/"fits""#), "{reply}");
    assert_eq!(items[4]["expanded"]["readers"][0]["name"], "Bob");
    let reply = batch(&[("eve", "third"), ("eve", "third"), ("eve", "many")]).await;
    assert_eq!([0, 1, 2].map(|position| &reply["items"][position]["status"]), [200, 200, 400], "{reply}");
    assert_eq!(batch(&[("eve", "third"); 3]).await["status"], 400);
    assert_eq!(batch(&[("eve", "many")]).await["status"], 400);
}

#[tokio::test]
async fn every_batch_of_targets_counts_against_the_rate_limit() {
    let rate_limit = RateLimitConfig { per_second: 1, burst: 5, trust_forwarded: true };
    let world = with_references(Config { rate_limit, ..Config::default() }).await;
    for (count, status) in [(2 * BATCH_ITEMS_MAX + 1, 200), (EXPAND_TARGETS_MAX, 429)] {
        let path = format!("posts/ann/{count}");
        store(&world, &path, json!({"readers": Vec::from_iter(0..count)})).await;
        let from = [("x-forwarded-for", "10.0.0.1")];
        let reply = world.send("GET", &format!("/v1/{path}?expand=readers"), &from, "").await;
        assert_eq!(reply.status, status, "{count}");
        assert_eq!(reply.headers.get("retry-after").is_some_and(|seconds| seconds == "5"), status == 429);
    }
    // A batch pays once for its targets, although a later item is refused.
    store(&world, "posts/ann/many", json!({"readers": vec![7; EXPAND_TARGETS_MAX + 1]})).await;
    let key = |sort| json!({"collection": "posts", "id": "ann", "sort": sort, "expand": {"readers": true}});
    let body = json!({"keys": [key("201"), key("many"), key("many")]}).to_string();
    let from = [("x-forwarded-for", "10.0.0.2")];
    let reply = world.send("POST", "/v1:batchGet", &from, body.clone()).await.json();
    assert_eq!([0, 1, 2].map(|position| &reply["items"][position]["status"]), [200, 400, 400], "{reply}");
    // The pause is only as long as its three batches need.
    let refused = loop {
        let reply = world.send("POST", "/v1:batchGet", &from, body.clone()).await;
        if reply.status == 429 {
            break reply;
        }
    };
    assert!(refused.headers["retry-after"].to_str().unwrap() <= "3", "{refused:?}");
}

#[tokio::test]
async fn an_empty_expand_gives_an_empty_object() {
    let world = blog().await;
    let keys = json!({"keys": [{"collection": "users", "id": "7", "expand": {}}]});
    let reply = world.send("POST", "/v1:batchGet", &[], keys.to_string()).await.json();
    assert_eq!(reply["items"][0]["expanded"], json!({}));
}
