//! The limits on a router's connections: their number, their age, and what they hold without a token.

use std::net::SocketAddr;
use std::time::Duration;

use borough_net::http_client;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::fake::FakeNode;
use super::process::{exchange, start, statuses};
use crate::config::{Config, LimitsConfig};
use crate::socket::capacity::OVERFLOW_MAX;

/// Far above what a spare place is given for.
const LIMIT: Duration = Duration::from_secs(30);

/// A connection that has been answered, and stays.
async fn stay(addr: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(b"GET /v1/users/a HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 404");
    stream
}

#[tokio::test]
async fn a_full_router_answers_its_probes_and_refuses_the_others() {
    let (tasks, shutdown) = (TaskTracker::new(), CancellationToken::new());
    let (_node, node) = FakeNode::start(&tasks).await;
    let limits = LimitsConfig { connections_max: 2, ..LimitsConfig::default() };
    let listen = "127.0.0.1:0".parse().unwrap();
    let (addr, run) =
        start(&tasks, Config { listen, nodes: vec![node], limits, ..Config::default() }, &shutdown);
    let ask = async |path: &str| {
        let answer = tokio::time::timeout(LIMIT, exchange(addr, path)).await;
        answer.unwrap_or_else(|_| panic!("{path} is not answered"))
    };
    let held = [stay(addr).await, stay(addr).await];

    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(statuses(&ask(path).await), [200], "{path}");
    }
    for path in ["/v1/users/a", "/v1/users", "/admin/v1/cluster", "/docs/", "/nope"] {
        let answer = ask(path).await;
        assert_eq!(statuses(&answer), [503], "{path}");
        for part in ["\r\nretry-after: 1\r\n", "\r\nconnection: close\r\n", "limits.connections-max"] {
            assert!(answer.contains(part), "{part}: {answer}");
        }
    }
    // Nobody gets a second request in, though none asks for an end here.
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all("GET /livez HTTP/1.1\r\nhost: x\r\n\r\n".repeat(2).as_bytes()).await.unwrap();
    let mut answers = String::new();
    stream.read_to_string(&mut answers).await.unwrap();
    assert_eq!(statuses(&answers), [200]);

    // Those who say nothing keep their places for a moment only.
    let mut silent = Vec::new();
    for _ in 0..OVERFLOW_MAX {
        silent.push(TcpStream::connect(addr).await.unwrap());
    }
    assert_eq!(statuses(&ask("/livez").await), [200]);

    drop(held);
    let served = async { while !ask("/v1/users/a").await.starts_with("HTTP/1.1 404 ") {} };
    tokio::time::timeout(LIMIT, served).await.expect("places that are free again are not taken");
    shutdown.cancel();
    tokio::time::timeout(LIMIT, run).await.unwrap().unwrap().unwrap();
}

/// The status of one request on `stream`, which stays open.
async fn head(stream: &mut TcpStream, path: &str, fields: &str) -> u16 {
    stream.write_all(format!("HEAD {path} HTTP/1.1\r\nhost: x\r\n{fields}\r\n").as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        answer.push(tokio::time::timeout(LIMIT, stream.read_u8()).await.unwrap().unwrap());
    }
    String::from_utf8_lossy(&answer[9..12]).parse().unwrap()
}

#[tokio::test]
async fn connections_without_a_token_give_their_places_to_new_ones() {
    const TOKEN: &str = "authorization: Bearer reader-token\r\n";
    let (tasks, shutdown) = (TaskTracker::new(), CancellationToken::new());
    let (_node, node) = FakeNode::start(&tasks).await;
    let limits = LimitsConfig { connections_max: 5, ..LimitsConfig::default() };
    let listen = "127.0.0.1:0".parse().unwrap();
    let mut config = Config { listen, nodes: vec![node], limits, ..super::auth::config() };
    config.auth.anonymous = serde_json::from_str(r#"[{"collections":["users"]}]"#).unwrap();
    let (addr, _run) = start(&tasks, config, &shutdown);
    let connect = async || TcpStream::connect(addr).await.unwrap();
    let mut known = connect().await;
    assert_eq!(head(&mut known, "/v1/users/a", TOKEN).await, 404);
    let mut others = vec![connect().await];
    for (path, fields, status) in
        [("/livez", "", 200), ("/v1/users/a", "", 404), ("/v1/users/a", "authorization: Bearer x\r\n", 401)]
    {
        let mut stream = connect().await;
        assert_eq!(head(&mut stream, path, fields).await, status);
        others.push(stream);
    }

    let (mut newcomers, began) = (Vec::new(), std::time::Instant::now());
    while newcomers.len() < others.len() {
        let mut stream = connect().await;
        // The last of the others may still be in its grace period.
        match head(&mut stream, "/v1/users/a", TOKEN).await {
            503 if newcomers.len() == others.len() - 1 && began.elapsed() < LIMIT => {}
            status => {
                assert_eq!(status, 404);
                newcomers.push(stream);
            }
        }
    }
    for mut stream in others {
        assert!(tokio::time::timeout(LIMIT, stream.read_u8()).await.unwrap().is_err());
    }
    assert_eq!(head(&mut connect().await, "/v1/users/a", TOKEN).await, 503);
    assert_eq!(head(&mut known, "/v1/users/a", TOKEN).await, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_connections_end_without_failing_a_request_unless_the_router_is_full() {
    for (connections_max, clients) in [(1000, 4), (1, 1)] {
        let (tasks, shutdown) = (TaskTracker::new(), CancellationToken::new());
        let (_node, node) = FakeNode::start(&tasks).await;
        let connection_age_max = Duration::from_nanos(1);
        let limits = LimitsConfig { connections_max, connection_age_max, ..LimitsConfig::default() };
        let (listen, drain_delay) = ("127.0.0.1:0".parse().unwrap(), Some(Duration::ZERO));
        let config = Config { listen, nodes: vec![node], limits, drain_delay, ..Config::default() };
        let (addr, run) = start(&tasks, config, &shutdown);
        // The pool of the Rust client, without the retries above it.
        let pool = http_client::build::<Full<Bytes>>(http_client::no_tls(), LIMIT);
        let is_full = clients == connections_max;
        let write = async |client: usize| {
            // The pool may open a second connection for a second request, which a full router would refuse.
            for number in 0..if is_full { 1 } else { 50 } {
                let request = Request::put(format!("http://{addr}/v1/users/{client}-{number}"));
                let request = request.body(Full::new(Bytes::from_static(b"{}"))).unwrap();
                let response = pool.request(request).await.unwrap();
                assert!(response.status().is_success(), "{response:?}");
                assert_eq!(response.headers().contains_key("connection"), !is_full, "{response:?}");
                response.into_body().collect().await.unwrap();
            }
        };
        futures::future::join_all((0..clients).map(|client| Box::pin(write(client)))).await;
        shutdown.cancel();
        tokio::time::timeout(LIMIT, run).await.unwrap().unwrap().unwrap();
    }
}
