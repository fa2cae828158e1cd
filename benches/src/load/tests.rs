//! The loops against a router that is only a handler.

use std::sync::{Mutex, OnceLock};

use axum::Router;
use axum::extract::{Path, Request as Incoming};
use http::{HeaderMap, HeaderValue, Method, Response};
use http_body_util::{BodyExt, Full};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;

use super::*;

/// A server that answers with what `answer` makes of the request's method and key.
async fn serve<F, A>(tasks: &mut JoinSet<()>, answer: F) -> String
where
    F: Fn(Method, String) -> A + Clone + Send + Sync + 'static,
    A: Future<Output = StatusCode> + Send,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let handler = move |Path(key): Path<String>, request: Incoming| {
        let answer = answer.clone();
        async move { (answer(request.method().clone(), key).await, [("borough-node", "1")]) }
    };
    let app = Router::new().route("/v1/users/{key}", axum::routing::any(handler));
    tasks.spawn(async move { axum::serve(listener, app).await.unwrap() });
    url
}

fn short() -> Options {
    Options { seconds: 0.4, warm_up: 0.1, connections: 4, timeout: 2.0, ..Options::default() }
}

fn load(url: &str, options: &Options) -> Load {
    Load::new(Service::borough(&[url], "users").unwrap(), options.clone()).unwrap()
}

#[tokio::test]
async fn preload_writes_each_document_once_and_the_closed_loop_counts_what_it_sends() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&seen);
    let mut tasks = JoinSet::new();
    let url = serve(&mut tasks, move |method, key| {
        log.lock().unwrap().push((method, key));
        async { StatusCode::OK }
    })
    .await;
    let mix = "get=3,put=1".parse().unwrap();
    let options = Options { mix, keys: 20, warm_up: 0.0, ..short() };
    load(&url, &options).preload().await.unwrap();
    let mut written: Vec<_> = std::mem::take(&mut *seen.lock().unwrap());
    assert!(written.iter().all(|(method, _)| *method == Method::PUT));
    written.sort_by_key(|(_, key)| key.clone());
    written.dedup();
    assert_eq!(written.len(), 20);
    let report = load(&url, &options).measure().await.unwrap();
    let sent = seen.lock().unwrap();
    let puts = sent.iter().filter(|(method, _)| *method == Method::PUT).count();
    assert_eq!(report.failed(), 0, "{report}");
    assert_eq!((report.all.requests, report.kinds["put"].requests), (sent.len() as u64, puts as u64));
    assert!(report.all.requests > 20 && puts > 0, "{report}");
}

#[tokio::test]
async fn the_open_loop_sends_what_is_due_and_charges_a_stall_to_all_that_waited() {
    let mut tasks = JoinSet::new();
    let first_request = Arc::new(OnceLock::new());
    // The stall starts with the first request, however long the setup takes.
    let url = serve(&mut tasks, move |_, _| {
        let stall_end = *first_request.get_or_init(Instant::now) + Duration::from_millis(600);
        async move {
            tokio::time::sleep_until(stall_end).await;
            StatusCode::OK
        }
    })
    .await;
    let options = Options { rate: Some(500.0), seconds: 1.0, warm_up: 0.0, ..short() };
    let report = load(&url, &options).measure().await.unwrap();
    assert_eq!((report.all.requests, report.failed()), (500, 0), "{report}");
    // Half of the requests were due 100 ms or more before the stall ended; a closed loop would have seen four.
    assert!(report.all.p50_us > 50_000 && report.all.max_us >= 500_000, "{report}");
}

#[tokio::test]
async fn requests_that_were_due_but_never_sent_are_failures() {
    let mut tasks = JoinSet::new();
    let url = serve(&mut tasks, |_, _| async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        StatusCode::OK
    })
    .await;
    let options = Options { rate: Some(1000.0), warm_up: 0.0, timeout: 0.5, ..short() };
    let report = load(&url, &options).measure().await.unwrap();
    assert_eq!(report.all.requests + report.failed(), 400, "{report}");
    assert!(report.errors[NOT_SENT] > 300, "{report}");
}

/// It would otherwise end two timeouts after the time asked for.
#[tokio::test]
async fn the_open_loop_waits_for_no_answer_that_comes_later_than_its_end() {
    let mut tasks = JoinSet::new();
    let came = Arc::new(AtomicU64::new(0));
    let url = serve(&mut tasks, move |_, _| {
        // The first is given up after a second, 0.6 s before the end, so the second would come too late.
        let late = if came.fetch_add(1, Ordering::Relaxed) == 0 { 60_000 } else { 800 };
        async move {
            tokio::time::sleep(Duration::from_millis(late)).await;
            StatusCode::OK
        }
    })
    .await;
    let options = Options {
        rate: Some(50.0),
        connections: 1,
        seconds: 0.6,
        warm_up: 0.0,
        timeout: 1.0,
        ..Options::default()
    };
    let report = load(&url, &options).measure().await.unwrap();
    assert_eq!((report.all.requests, report.failed()), (0, 30), "{report}");
}

/// A warm-up at more than the service can do leaves a backlog: measured is only what is due after it.
#[tokio::test]
async fn what_the_warm_up_could_not_send_is_no_failure_and_holds_nothing_up() {
    let mut tasks = JoinSet::new();
    let url = serve(&mut tasks, |_, _| async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        StatusCode::OK
    })
    .await;
    // Four connections hold 200 a second; 2,000 are due before the 400 that are measured.
    let options = Options { rate: Some(1000.0), warm_up: 2.0, timeout: 0.5, ..short() };
    let report = load(&url, &options).measure().await.unwrap();
    assert_eq!(report.all.requests + report.failed(), 400, "{report}");
    assert!(report.all.requests > 4, "{report}");
}

#[tokio::test]
async fn a_rate_at_which_nothing_is_due_is_refused() {
    let mut tasks = JoinSet::new();
    let url = serve(&mut tasks, |_, _| async { StatusCode::OK }).await;
    let options = Options { rate: Some(0.1), seconds: 2.0, warm_up: 0.0, ..short() };
    let error = load(&url, &options).measure().await.unwrap_err().to_string();
    assert!(error.contains("--rate") && error.contains("--seconds"), "{error}");
}

#[tokio::test]
async fn failures_are_told_apart() {
    let mut tasks = JoinSet::new();
    let url = serve(&mut tasks, |method, _| async move {
        if method == Method::GET { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE }
    })
    .await;
    let mix: Mix = "get=1,put=1".parse().unwrap();
    let options = Options { mix, ..short() };
    let error = load(&url, &options).preload().await.unwrap_err().to_string();
    assert!(error.contains("put answered 503"), "{error}");
    let report = load(&url, &options).measure().await.unwrap();
    assert_eq!(report.all.requests, 0);
    assert!(report.errors["get answered 404"] > 0 && report.errors["put answered 503"] > 0, "{report}");
    // Without the documents written first, 404 is an answer like any other.
    let report = load(&url, &Options { no_preload: true, ..options }).measure().await.unwrap();
    assert!(report.absent > 0 && report.absent == report.all.requests, "{report}");
    assert!(!report.errors.contains_key("get answered 404"), "{report}");
}

#[tokio::test]
async fn a_dead_router_ends_the_run_in_time_with_a_reason() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, options) = (format!("http://{}", listener.local_addr().unwrap()), short());
    drop(listener);
    let report = load(&url, &options).measure().await.unwrap();
    assert_eq!(report.errors.keys().collect::<Vec<_>>(), ["get: connection refused"]);
}

#[tokio::test]
async fn connections_leave_a_silent_router() {
    let mut tasks = JoinSet::new();
    let silent = serve(&mut tasks, |_, _| std::future::pending()).await;
    let working = serve(&mut tasks, |_, _| async { StatusCode::OK }).await;
    let options = Options { keys: 5, connections: 1, warm_up: 0.0, seconds: 3.0, timeout: 1.0, ..short() };
    let load = Load::new(Service::borough(&[silent, working], "users").unwrap(), options).unwrap();
    assert_eq!(load.preload().await.unwrap().all.requests, 5);
    let report = load.measure().await.unwrap();
    assert!(report.failed() > 0 && report.all.requests > 0, "{report}");
}

#[tokio::test]
async fn an_answer_that_lacks_a_document_is_a_failure_and_what_is_done_is_counted() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut tasks = JoinSet::new();
    // The second document of two is never found.
    let answer = r#"{"items":[{"status":200},{"status":404}]}"#;
    let app = Router::new().fallback(move || async move { ([("borough-node", "1")], answer) });
    tasks.spawn(async move { axum::serve(listener, app).await.unwrap() });
    let options = Options { mix: Mix::only(Kind::BatchGet), batch: 1, ..short() };
    let good = load(&url, &options);
    let report = good.measure().await.unwrap();
    assert!(report.failed() == 0 && report.kinds["batchGet"].requests > 0, "{report}");
    assert!(good.progress().answered() >= report.all.requests && good.progress().failed() == 0);
    let bad = load(&url, &Options { batch: 2, ..options });
    let report = bad.measure().await.unwrap();
    assert_eq!(report.all.requests, 0, "{report}");
    assert!(report.errors["batchGet: an answer lacks what it should hold"] > 0, "{report}");
    assert!(bad.progress().failed() >= report.failed());
}

#[tokio::test]
async fn grpc_calls_share_a_connection_and_their_status_decides() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let accepted = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&accepted);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let io = TokioIo::new(listener.accept().await.unwrap().0);
            counted.fetch_add(1, Ordering::Relaxed);
            let answer = service_fn(|request: http::Request<hyper::body::Incoming>| async move {
                assert_eq!(request.headers()["content-type"], "application/grpc");
                let status = if request.uri().path() == "/kv.KV/Get" { "0" } else { "14" };
                let trailers = HeaderMap::from_iter([(
                    "grpc-status".parse().unwrap(),
                    HeaderValue::from_static(status),
                )]);
                // The message is sent back.
                let body = Full::new(request.into_body().collect().await?.to_bytes());
                let body = body.with_trailers(async move { Some(Ok(trailers)) });
                Ok::<_, hyper::Error>(Response::new(body))
            });
            connections.spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(io, answer));
        }
    });
    let requests = r#"{"get": {"method": "POST", "path": "/kv.KV/Get", "message": {"1": "{key}"}, "expect": "load-"},
        "put": {"method": "POST", "path": "/kv.KV/Put", "message": {"1": "{key}", "2": "{value}"}}}"#;
    let service = Service::described(&[&url], requests).unwrap();
    let options = Options { mix: "get=1,put=1".parse().unwrap(), preloaded: true, ..short() };
    let report = Load::new(service, options).unwrap().measure().await.unwrap();
    assert!(
        report.kinds["get"].requests > 0 && report.all.requests == report.kinds["get"].requests,
        "{report}"
    );
    assert_eq!(report.errors.keys().collect::<Vec<_>>(), ["put answered gRPC status 14"]);
    assert_eq!(accepted.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn another_servers_404_is_a_failure() {
    let mut tasks = JoinSet::new();
    let url = serve(&mut tasks, |_, _| async { StatusCode::OK }).await;
    // The web framework itself responds for this collection.
    let service = Service::borough(&[&url], "unrouted").unwrap();
    let options = Options { no_preload: true, rate: Some(10.0), warm_up: 0.0, ..short() };
    let report = Load::new(service, options).unwrap().measure().await.unwrap();
    let cause = format!("get: {} is not a Borough router", url.trim_start_matches("http://"));
    assert!(report.all.requests == 0 && report.errors.contains_key(&cause), "{report}");
}
