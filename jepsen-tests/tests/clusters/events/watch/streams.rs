//! The feed as Server-Sent Events and NDJSON.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::http::{Http, Method, segment};
use serde_json::{Value, json};

use super::{kinds, record, text};

pub const SSE: (&str, &str) = ("accept", "text/event-stream");
pub const NDJSON: (&str, &str) = ("accept", "application/x-ndjson");

/// An open stream in either format.
pub struct Stream {
    pub response: reqwest::Response,
    unread: Vec<u8>,
    /// From the latest checkpoint.
    pub token: String,
}

impl Stream {
    pub async fn open(http: &Http, path: &str, headers: &[(&str, &str)]) -> Result<Self> {
        let client = jepsen_tests::http::raw_builder().timeout(HEAL_LIMIT).build()?;
        let request = client.get(format!("{}{path}", http.base()));
        let response = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value))
            .send()
            .await?;
        ensure!(response.status() == 200, "{path}: {}", response.text().await?);
        check_eq!(response.headers()["x-accel-buffering"], "no");
        check_eq!(response.headers()["cache-control"], "no-store");
        Ok(Self { response, unread: Vec::new(), token: String::new() })
    }

    async fn line(&mut self) -> Result<String> {
        while !self.unread.contains(&b'\n') {
            self.unread.extend_from_slice(&self.response.chunk().await?.context("the stream ended")?);
        }
        let mut line = String::new();
        let length = std::io::BufRead::read_line(&mut self.unread.as_slice(), &mut line)?;
        self.unread.drain(..length);
        ensure!(!line.contains('\r'), "{line:?}");
        Ok(line.trim_end().to_owned())
    }

    /// The next message, in its NDJSON form.
    async fn message(&mut self) -> Result<Value> {
        let first = self.line().await?;
        if self.response.headers()["content-type"] == NDJSON.1 {
            return Ok(serde_json::from_str(&first)?);
        }
        let name = first.strip_prefix("event: ").context("no event type")?;
        let id = if name == "checkpoint" { self.line().await? } else { String::new() };
        let data: Value =
            serde_json::from_str(self.line().await?.strip_prefix("data: ").context("no data")?)?;
        check_eq!(self.line().await?, "");
        match name {
            "problem" => return Ok(json!({"problem": data})),
            "checkpoint" => ensure!(id.strip_prefix("id: ") == data["nextPageToken"].as_str()),
            _ => ensure!(data["type"] == name),
        }
        Ok(data)
    }

    /// Reads up to the first checkpoint after `count` events.
    pub async fn events(&mut self, count: usize) -> Result<Vec<Value>> {
        let mut events = Vec::new();
        loop {
            let message = self.message().await?;
            ensure!(message["problem"].is_null(), "{message}");
            if message["nextPageToken"].is_null() {
                events.push(message);
            } else if events.len() >= count {
                self.token = text(&message["nextPageToken"]).to_owned();
                return Ok(events);
            }
        }
    }

    /// The problem that ends the stream, with no event before it.
    pub async fn problem(&mut self) -> Result<Value> {
        loop {
            let message = self.message().await?;
            if message["nextPageToken"].is_null() {
                ensure!(
                    message["problem"].is_object() && self.response.chunk().await?.is_none(),
                    "{message}"
                );
                return Ok(message["problem"].clone());
            }
        }
    }
}

pub async fn formats(http: &Http) -> Result<()> {
    let id = "a\n\nevent: b\r\"ü";
    for accept in [SSE, NDJSON] {
        let path = format!("/v1/live:watch?pageToken={}", record(http, "live").await?);
        let mut stream = Stream::open(http, &path, &[accept]).await?;
        let document = format!("/v1/live/{}", segment(id));
        http.call(Method::PUT, &document)
            .body("application/json", "{\r\n\r\n\"a\": \"\\n\"\n}")
            .expect(201)
            .await?;
        check_eq!(stream.events(1).await?[0]["data"]["document"], json!({"id": id, "a": "\n"}));
        http.delete(&document).expect(204).await?;
        let mut resumed = Stream::open(http, &path, &[accept, ("last-event-id", &stream.token)]).await?;
        let events = resumed.events(1).await?;
        check_eq!(kinds(&events), ["deleted"]);
        check_eq!(stream.events(1).await?, events);
        http.delete("/admin/v1/collections/live").expect(204).await?;
        check_eq!(stream.problem().await?["status"], 404);
    }
    Ok(())
}

pub async fn shared(http: &Http) -> Result<()> {
    let own_reads = async || {
        let page = String::from_utf8(http.get("/metrics").expect(200).await?.body)?;
        let series = r#"borough_router_change_reads_total{reader="watcher"} "#;
        anyhow::Ok(page.lines().find_map(|line| line.strip_prefix(series)).context(series)?.parse::<u64>()?)
    };
    record(http, "popular").await?;
    let mut streams = Vec::new();
    for _ in 0..50 {
        streams.push(Stream::open(http, "/v1/popular:watch", &[NDJSON]).await?);
    }
    let mut reads = Vec::new();
    for round in 0..3 {
        super::write_round(http, "popular", 20, round).await?;
        for stream in &mut streams {
            check_eq!(stream.events(20).await?.len(), 20);
        }
        reads.push(own_reads().await?);
    }
    check_eq!(reads[2], reads[0], "watchers that have caught up read nothing themselves");
    Ok(())
}
