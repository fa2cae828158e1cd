//! Traces from a request to the log's fsync, as an OTLP/HTTP receiver gets them.

use anyhow::{Context as _, Result, ensure};
use axum::http::HeaderMap;
use axum::{Json, routing::post};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{env, restart_router};

const TRACE: &str = "0123456789abcdef0123456789abcdef";
const PARENT: &str = "00000000000000cd";

fn text<'a>(span: &'a Value, field: &str) -> &'a str {
    span.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// Follows `names` down from the caller's span.
fn check_path(spans: &[Value], names: &[&str]) -> Result<()> {
    let mut parents = vec![PARENT];
    for name in names {
        let named = spans.iter().filter(|span| text(span, "name") == *name);
        let children = named.filter(|span| parents.contains(&text(span, "parentSpanId")));
        parents = children.map(|span| text(span, "spanId")).collect();
        ensure!(!parents.is_empty(), "no span {name:?} in {}", json!(spans));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sampled_write_is_traced_to_its_fsync() -> Result<()> {
    let (sender, received) = watch::channel(Vec::<Value>::new());
    let (stall, stalled) = watch::channel(false);
    let collect = move |headers: HeaderMap, Json(body): Json<Value>| async move {
        assert!(headers.get("x-key").is_some_and(|key| key == "a b"), "{headers:?}");
        let spans = body.pointer("/resourceSpans/0/scopeSpans/0/spans").and_then(Value::as_array);
        sender.send_modify(|all| all.extend(spans.into_iter().flatten().cloned()));
        let _closed = stalled.clone().wait_for(|stalled| !stalled).await.is_err();
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let mut collector = tokio::task::JoinSet::new();
    collector
        .spawn(axum::serve(listener, axum::Router::new().route("/v1/traces", post(collect))).into_future());
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-key=a%20b"),
        ("OTEL_TRACES_SAMPLER_ARG", "0"),
    ];
    let mut cluster =
        Cluster::start(Options { nodes: 1, shards: 1, env: env(&variables), ..Options::steady() }).await?;
    restart_router(&mut cluster, &variables).await?;
    let (http, sampled) = (cluster.http(), format!("00-{TRACE}-{PARENT}-01"));
    let put = || http.put("/v1/users/private", &json!({"private": 1}));
    put().expect(201).await?;
    put().header("traceparent", &format!("00-{}-{PARENT}-00", "f".repeat(32))).expect(200).await?;
    put().header("traceparent", &sampled).expect(200).await?;
    http.get("/v1/users").header("traceparent", &sampled).expect(200).await?;
    until(HEAL_LIMIT, "the spans", || async {
        for stage in ["propose", "flush log", "apply"] {
            check_path(&received.borrow(), &["PUT /v1/{collection}/{id}", "call node", "write", stage])?;
        }
        check_path(&received.borrow(), &["GET /v1/{collection}", "call node", "scan"])
    })
    .await?;
    for span in received.borrow().iter() {
        check_eq!(text(span, "traceId"), TRACE, "only the sampled trace is exported");
        ensure!(text(span, "startTimeUnixNano") <= text(span, "endTimeUnixNano"), "{span}");
        ensure!(!span.to_string().contains("private"), "{span}");
    }
    // A collector that hangs holds up neither requests nor the exit.
    stall.send_replace(true);
    for _ in 0..300 {
        put().header("traceparent", &sampled).expect(200).await?;
    }
    ensure!(cluster.nodes.first_mut().context("no node")?.terminate().await?.success());
    Ok(())
}
