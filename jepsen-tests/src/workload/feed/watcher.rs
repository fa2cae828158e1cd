//! A consumer of the change feed that keeps only its tokens between connections.

use std::time::Duration;

use anyhow::Context as _;
use rand::RngExt as _;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::checker::feed::{EXPIRED, Event};
use crate::http::{Answer, Http};
use crate::workload::{Caller, End};

const JSON: &str = "application/json";
const STREAMS: [&str; 2] = ["application/x-ndjson", "text/event-stream"];

#[derive(Debug)]
pub struct Watcher {
    pub name: &'static str,
    /// Paths that are read in turn, with their tokens. One without a token starts by listing the documents.
    parts: Vec<(String, Option<String>)>,
    /// Empty pages in a row.
    empty_pages: usize,
    /// It has read everything, or its token has expired.
    ended: bool,
}

/// Events up to a token.
#[derive(Default, Deserialize)]
struct Page {
    items: Vec<Value>,
    #[serde(rename = "nextPageToken")]
    token: Option<String>,
}

impl Watcher {
    pub fn new(name: &'static str, paths: Vec<String>) -> Self {
        let parts = paths.into_iter().map(|path| (path, None)).collect();
        Self { name, parts, empty_pages: 0, ended: false }
    }

    pub async fn start_now(mut self, http: &Http) -> anyhow::Result<Self> {
        for (path, token) in &mut self.parts {
            let answer = http.get(&format!("{path}from=now")).expect(200).await?;
            *token = Some(parse(&answer, JSON)?.token.context("no token")?);
        }
        Ok(self)
    }

    /// Whether it has its tokens.
    pub async fn ensure_started(&mut self, caller: &mut Caller) -> bool {
        self.parts.iter().all(|(_, token)| token.is_some()) || self.poll(caller, JSON, "pageSize=5").await
    }

    pub async fn poll_randomly(&mut self, caller: &mut Caller) {
        let (form, size) = (caller.rng.random_range(0..4), 1 << caller.rng.random_range(0..10));
        match STREAMS.get(form) {
            Some(stream) => self.poll(caller, stream, &format!("pageSize={size}")).await,
            None => self.poll(caller, JSON, &format!("pageSize={size}&wait={}ms", form % 2 * 100)).await,
        };
    }

    /// Reads to the end, which a page without a wait finds linearizably. Returns whether that succeeded.
    pub async fn catch_up(&mut self, caller: &mut Caller) -> bool {
        self.empty_pages = 0;
        while self.empty_pages < self.parts.len() && !self.ended {
            if !self.poll(caller, JSON, "pageSize=1000").await {
                return self.ended;
            }
        }
        self.ended = true;
        true
    }

    /// Reads a page, or a stream until it hangs up. Returns whether that succeeded.
    async fn poll(&mut self, caller: &mut Caller, accept: &str, query: &str) -> bool {
        self.parts.rotate_left(1);
        let Some((path, token)) = self.parts.first_mut() else { return false };
        let start = token.as_ref().map_or("from=documents".to_owned(), |token| format!("pageToken={token}"));
        let (http, input) = (caller.http(), json!(accept));
        let call = http.get(&format!("{path}{query}&{start}")).header("accept", accept);
        let hang_up = (accept != JSON).then(|| Duration::from_millis(caller.rng.random_range(1..300)));
        caller.begin("watch", self.name, input.clone());
        let answer = call.send_and_hang_up(hang_up).await;
        let events = caller.judge(answer, &[200, 410]).and_then(|answer| {
            if answer.status == 410 {
                self.ended = true;
                return Err(End::Fail(EXPIRED.to_owned()));
            }
            let page = parse(&answer, accept).map_err(|error| End::Breach(format!("{error}: {answer}")))?;
            *token = page.token.or(token.take());
            let is_filler = |item: &&Value| {
                item.get("source").and_then(Value::as_str).is_some_and(|it| it.ends_with(super::FILLER))
            };
            let events: Vec<_> =
                page.items.iter().filter(|it| !is_filler(it)).filter_map(Event::of).collect();
            self.empty_pages = if page.items.is_empty() { self.empty_pages + 1 } else { 0 };
            Ok(json!(events))
        });
        caller.finish("watch", self.name, input, events)
    }
}

/// What follows a stream's last token is dropped, because it will come again.
fn parse(answer: &Answer, accept: &str) -> serde_json::Result<Page> {
    if accept == JSON {
        return serde_json::from_slice(&answer.body);
    }
    let (text, mut page, mut pending) = (String::from_utf8_lossy(&answer.body), Page::default(), Vec::new());
    for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let data = line.strip_prefix("data:").unwrap_or(line).trim();
        let value = if data.starts_with('{') { serde_json::from_str(data)? } else { Value::Null };
        match line.strip_prefix("id:").or(value.get("nextPageToken").and_then(Value::as_str)) {
            Some(token) => {
                page.token = Some(token.trim().to_owned());
                page.items.append(&mut pending);
            }
            None => pending.push(value),
        }
    }
    Ok(page)
}
