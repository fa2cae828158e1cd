//! Answers that are held, and the room that they take.

use std::time::Duration;

use axum::body::Body;
use borough_net::load::memory::Amount;
use http::{Request, Response};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use super::fake::FakeNode;
use super::process::start;
use super::{Reply, World};
use crate::config::{Config, LimitsConfig};
use crate::server::entry::service;

const LIMIT: Duration = Duration::from_secs(30);

fn limited(answer_bytes_max: usize) -> Config {
    let limits = LimitsConfig { answer_bytes_max, ..LimitsConfig::default() };
    Config { limits, listen: "127.0.0.1:0".parse().unwrap(), ..Config::default() }
}

/// A document of about so many bytes.
fn document(bytes: usize) -> String {
    format!("{{\"a\":\"{}\"}}", "x".repeat(bytes))
}

/// An answer that nobody reads.
async fn unread(world: &World, path: &str) -> Response<Body> {
    let request = Request::get(path).header("host", "x").body(Body::empty()).unwrap();
    service(&world.app).oneshot(request).await.unwrap()
}

#[tokio::test]
async fn answers_beyond_the_bound_of_all_together_are_refused_as_a_whole() {
    let world = World::with(limited(100_000)).await;
    for id in ["a", "b", "c"] {
        world.send("PUT", &format!("/v1/users/{id}"), &[], document(40_000)).await;
    }
    world.put("/v1/users/small", "{}").await;
    let refused = |reply: &Reply| {
        assert_eq!((reply.status, reply.header("retry-after")), (503, "1"), "{:?}", reply.headers);
        assert!(reply.json()["detail"].as_str().unwrap().contains("limits.answer-bytes-max"));
    };
    let batch =
        async |ids: &str| world.send("POST", "/v1/users:batchGet", &[], format!("{{\"ids\":[{ids}]}}")).await;

    // One that is larger than the limit runs alone.
    assert_eq!(batch(r#""a","b","c","small""#).await.status, 200);
    assert_eq!(world.get("/v1/users").await.status, 200);

    let held = [unread(&world, "/v1/users/a").await, unread(&world, "/v1/users/c").await];
    assert!(held.iter().all(|answer| answer.status() == 200), "{held:?}");
    refused(&world.get("/v1/users/b").await);
    refused(&batch(r#""b","small""#).await);
    refused(&world.get("/v1/users").await);
    for path in ["/v1/users/small", "/v1/posts/nobody"] {
        assert_eq!(world.get(path).await.status, 200, "{path} is small");
    }
    // What is written is written, and told.
    assert_eq!(world.send("PUT", "/v1/users/b", &[], document(40_000)).await.status, 200);
    assert_eq!(world.send("PATCH", "/v1/users/b", &[], "{\"b\":1}").await.status, 200);

    drop(held);
    assert_eq!(world.get("/v1/users/b").await.status, 200);
    assert_eq!(world.app.memory.reserved(), Amount::default(), "what was refused keeps no room");
}

#[tokio::test]
async fn an_answer_has_its_room_until_it_is_read() {
    const DOCUMENTS: usize = 16;
    let (tasks, shutdown) = (TaskTracker::new(), CancellationToken::new());
    let (_node, node) = FakeNode::start(&tasks).await;
    // More than one answer and the system's buffers for a connection have, less than two answers.
    let config = Config { nodes: vec![node], ..limited(20 << 20) };
    let (addr, run) = start(&tasks, config, &shutdown);
    let ask = async |method: &str, path: &str, body: &str| {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n"
        );
        stream.write_all((head + body).as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        (String::from_utf8(status.to_vec()).unwrap(), stream)
    };
    let large = document(1_000_000);
    for id in 0..DOCUMENTS {
        assert_eq!(ask("PUT", &format!("/v1/users/{id}"), &large).await.0, "HTTP/1.1 201");
    }
    let ids = serde_json::json!({"ids": (0..DOCUMENTS).map(|id| id.to_string()).collect::<Vec<_>>()});
    let batch = async || ask("POST", "/v1/users:batchGet", &ids.to_string()).await;

    let (status, mut slow) = batch().await;
    assert_eq!(status, "HTTP/1.1 200");
    assert_eq!(batch().await.0, "HTTP/1.1 503");
    let mut answer = Vec::new();
    slow.read_to_end(&mut answer).await.unwrap();
    assert!(answer.len() > DOCUMENTS * large.len() && answer.ends_with(b"}"), "{} bytes", answer.len());
    let again = async { while batch().await.0 != "HTTP/1.1 200" {} };
    tokio::time::timeout(LIMIT, again).await.expect("an answer that was read keeps its room");
    shutdown.cancel();
    tokio::time::timeout(LIMIT, run).await.unwrap().unwrap().unwrap();
}
