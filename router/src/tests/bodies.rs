//! The memory of bodies, while they arrive and while they are parsed.

use axum::body::Body;
use borough_net::load::memory::Amount;
use bytes::Bytes;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::World;
use crate::config::Config;

#[tokio::test]
async fn an_upload_reserves_what_it_has_sent_and_not_what_it_announces() {
    let world = World::new().await;
    let document = Bytes::from(json!({"a": "x".repeat(900_000)}).to_string());
    let length = document.len().to_string();
    for headers in [&[("content-length", length.as_str())][..], &[]] {
        let (sender, receiver) = mpsc::channel::<Result<Bytes, std::io::Error>>(1);
        let upload =
            world.send("PUT", "/v1/users/a", headers, Body::from_stream(ReceiverStream::new(receiver)));
        let sending = async {
            for (start, end, reserved) in [(0, 10, 0), (10, 100_000, 100_000), (100_000, 300_000, 300_000)] {
                sender.send(Ok(document.slice(start..end))).await.unwrap();
                // There is a place again once the router has read it.
                drop(sender.reserve().await.unwrap());
                assert_eq!(world.app.memory.reserved().memory, reserved);
            }
            sender.send(Ok(document.slice(300_000..))).await.unwrap();
            drop(sender);
        };
        let (reply, ()) = tokio::join!(upload, sending);
        assert!(
            reply.status < 300 && reply.json()["a"].as_str().unwrap().len() == 900_000,
            "{}",
            reply.status
        );
    }
    assert_eq!(world.app.memory.reserved(), Amount::default());
}

#[tokio::test]
async fn a_body_waits_for_the_room_to_be_parsed() {
    let world = World::with(Config { memory_budget_bytes: Some(8 << 20), ..Config::default() }).await;
    let mut others = world.app.memory.reservation(1);
    others.set(Amount::memory(4 << 20));
    let keys = vec![json!({"collection": "users", "id": "a", "fields": vec![["a"; 64].join("."); 64]}); 10];
    let mut reading = Box::pin(world.send("POST", "/v1:batchGet", &[], json!({"keys": keys}).to_string()));
    while !world.app.memory.is_wanted_from(1) {
        assert!(futures::poll!(&mut reading).is_pending(), "it has not waited");
        tokio::task::yield_now().await;
    }
    drop(others);
    assert_eq!(reading.await.json()["items"][9]["status"], 404);
    assert_eq!(world.app.memory.reserved(), Amount::default());
}

#[tokio::test]
async fn a_list_or_map_that_was_cut_fails_only_its_write_of_a_batch() {
    let world = World::new().await;
    let amounts: serde_json::Map<_, _> = (10..40).map(|number| (format!("n{number}"), json!(1))).collect();
    let writes = json!([
        {"update": {"id": "a", "append": {"list": vec![1; 5000]}}},
        {"add": {"id": "b", "add": amounts, "atLeast": {"n39": 0}}},
        {"put": {"id": "c", "document": {"list": vec![1; 5000]}}},
    ]);
    let reply = world.send("POST", "/v1/users:batchWrite", &[], json!({"writes": writes}).to_string()).await;
    let items = &reply.json()["items"];
    for (position, field, limit) in [(0, "writes[0].update.append.list", 1000), (1, "writes[1].add.add", 16)]
    {
        let problem = &items[position]["problem"];
        assert_eq!((&problem["field"], &problem["limit"]), (&json!(field), &json!(limit)), "{problem}");
    }
    assert_eq!(world.get("/v1/users/c").await.json()["list"], json!(vec![1; 5000]));
}

#[tokio::test]
async fn the_values_of_a_filter_wait_for_room() {
    let filter = |lists| vec![format!("a IN ({})", ["1"; 1000].join(",")); lists].join(" OR ");
    let url = format!("/v1/users:count?filter={}", filter(2).replace(' ', "%20"));
    for (method, path, body) in
        [("POST", "/v1/users:query", json!({"filter": filter(4)}).to_string()), ("GET", &url, String::new())]
    {
        let world = World::with(Config { memory_budget_bytes: Some(2 << 20), ..Config::default() }).await;
        let mut others = world.app.memory.reservation(1);
        others.set(Amount { early: 1 << 18, ..Amount::memory(5 << 18) });
        let mut more = world.app.memory.reservation(2);
        more.set(Amount::memory(5 << 18));
        let mut reading = Box::pin(world.send(method, path, &[], body));
        while !world.app.memory.is_wanted_from(1) {
            assert!(futures::poll!(&mut reading).is_pending(), "{method} has not waited");
            tokio::task::yield_now().await;
        }
        drop((others, more));
        assert_eq!(reading.await.status, 400, "no index serves the {method}");
    }
}

#[tokio::test]
async fn a_refusal_does_not_repeat_a_long_input() {
    let world = World::new().await;
    let long = "é".repeat(200_000);
    for body in [json!({"ids": long}), json!({long.as_str(): 1})] {
        let reply = world.send("POST", "/v1/users:batchGet", &[], body.to_string()).await;
        assert!(reply.status == 400 && reply.body.len() < 20_000, "{} bytes", reply.body.len());
        assert!(reply.json()["detail"].as_str().unwrap().contains("expected"));
    }
}
