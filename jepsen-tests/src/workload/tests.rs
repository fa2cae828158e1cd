//! What the ends of calls mean.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener};

use super::document::Place;
use super::*;
use crate::record::Record;

/// A caller of a router that answers every call so, and hangs up: in the middle of it where the answer is empty.
fn answered(workload: Workload, dir: &std::path::Path, answer: String) -> Caller {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let base = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            // Once something has arrived, so that it was sent.
            let _read = stream.read(&mut [0; 4096]);
            let _written = stream.write_all(answer.as_bytes());
            // Closing with part of the request unread would reset the connection, which can discard the answer.
            let _ended = stream.shutdown(Shutdown::Write);
            std::thread::spawn(move || std::io::copy(&mut stream, &mut std::io::sink()));
        }
    });
    let http = Http::with_limit(&base, Duration::from_secs(5)).unwrap();
    let site = Site {
        workload,
        recorder: Recorder::create(&dir.join("history.jsonl")).unwrap(),
        routers: vec![http.clone()],
        impatient: vec![http],
        clients: None,
        watchers: Vec::new(),
        combined: combined::Shared::default(),
        limit_factor: 1,
        keys: vec!["k".to_owned()],
        callers: 1,
        seed: 1,
        generation: AtomicU64::new(0),
        breaches: Mutex::default(),
        begun: Instant::now(),
    };
    Arc::new(site).caller(0)
}

fn cut_off(workload: Workload, dir: &std::path::Path) -> Caller {
    answered(workload, dir, String::new())
}

/// An answer of this status. It announces the hang-up, or the next call could be sent on the closed connection.
fn answer(status: u16, body: &Value) -> String {
    let body = body.to_string();
    let head = format!("HTTP/1.1 {status} so\r\nconnection: close\r\netag: \"1\"");
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn ends(caller: &Caller) -> Vec<Record> {
    let records = caller.site.recorder.clone().finish().unwrap();
    records.into_iter().filter(|record| record.kind != Kind::Invoke).collect()
}

#[tokio::test]
async fn a_read_without_an_answer_is_unknown_in_every_workload() {
    for workload in Workload::ALL {
        let dir = tempfile::tempdir().unwrap();
        let mut caller = cut_off(workload, dir.path());
        let process = caller.process;
        assert!(!caller.last_read("k").await, "{workload:?}");
        assert_ne!(caller.process, process, "{workload:?}: it goes on as another process");
        let ends = ends(&caller);
        assert!(!ends.is_empty() && ends.iter().all(|end| end.kind == Kind::Info), "{workload:?}: {ends:?}");
    }
}

#[tokio::test]
async fn a_write_without_an_answer_is_unknown_and_one_of_which_nothing_was_sent_has_failed() {
    let dir = tempfile::tempdir().unwrap();
    let mut caller = cut_off(Workload::Register, dir.path());
    let document = json!({"value": 1});
    let put = caller.store(Place::user("k"), &document, document::Write::default()).await;
    assert!(matches!(put, Err(End::Info(_))), "{put:?}");
    assert!(matches!(caller.erase(Place::user("k")).await, Err(End::Info(_))));
    assert_eq!(End::Info("why".to_owned()).before_any_write(), End::Fail("why".to_owned()));
    // Nobody listens.
    let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let http = Http::with_limit(&format!("http://{gone}"), Duration::from_secs(5)).unwrap();
    let answer = http.put("/v1/users/k", &document).send().await;
    assert!(matches!(caller.judge(answer, &[200]), Err(End::Fail(_))));
}

#[tokio::test]
async fn answers_that_no_call_may_have_are_breaches() {
    let is_told = |caller: &Caller, word: &str| {
        let told = caller.site.faults().join("; ");
        assert!(told.contains(word), "{:?}: {told}", caller.site.workload);
    };
    for workload in Workload::ALL {
        let dir = tempfile::tempdir().unwrap();
        let item = json!({"items": [{"other": 1}], "other": 1});
        let mut caller = answered(workload, dir.path(), answer(200, &item));
        assert!(!caller.last_read("k").await, "{workload:?}");
        is_told(
            &caller,
            "no value in|no count in|no list in|without an id|no keyed in|no events in"
                .split('|')
                .nth(match workload {
                    Workload::Counter => 1,
                    Workload::Idempotent | Workload::Append | Workload::AppendAcross => 2,
                    Workload::Scan => 3,
                    Workload::Transfer => 4,
                    Workload::Queue => 5,
                    _ => 0,
                })
                .unwrap(),
        );
    }
    // Nobody had added it: it was there twice.
    for workload in [Workload::Set, Workload::Scan] {
        let dir = tempfile::tempdir().unwrap();
        let mut caller = answered(workload, dir.path(), answer(200, &json!({"items": []})));
        // Not every step is an add.
        for _ in 0..30 {
            caller.step().await;
        }
        is_told(&caller, "before anybody had added it");
    }
    // The caller's request is never wrong.
    let dir = tempfile::tempdir().unwrap();
    let mut caller = answered(Workload::Register, dir.path(), answer(422, &json!({})));
    let put = caller.store(Place::user("k"), &json!({"value": 1}), document::Write::default()).await;
    assert!(matches!(put, Err(End::Breach(_))), "{put:?}");
}
