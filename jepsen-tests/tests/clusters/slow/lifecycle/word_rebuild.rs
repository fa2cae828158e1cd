//! The word indexes that earlier releases stored keep serving, and are rebuilt whenever the data format changes their rows.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::{Process, run_plain};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::stored_cluster::{lock_stored_cluster, unpack};

const LIMIT: Duration = Duration::from_secs(90);

/// A release's stored cluster, and a collection of it that has a word index.
struct Stored {
    dev: Process,
    router: String,
    http: Http,
    collection: &'static str,
    fields: &'static str,
}

impl Stored {
    async fn start(
        dir: &Path,
        release: &str,
        collection: &'static str,
        fields: &'static str,
    ) -> Result<Self> {
        unpack(release, "sled", dir)?;
        let data = dir.join(release).join("sled").display().to_string();
        let args = ["dev", "--port", "0", "--engine", "sled", "--data-dir", &data].map(str::to_owned);
        let mut dev = Process::start("dev", dir, &args, &[])?;
        let router = dev.line("ready: ", LIMIT).await?;
        Ok(Self { http: Http::new(&router)?, dev, router, collection, fields })
    }

    /// A page of one match.
    async fn search(&self, text: &str, order_by: &str, token: &Value) -> Result<Value> {
        let filter = format!("WORDS({}) MATCH {}", self.fields, json!(text));
        let body = json!({"filter": filter, "orderBy": order_by, "pageSize": 1, "pageToken": token});
        self.http.post(&format!("/v1/{}:query", self.collection), &body).expect(200).await?.json()
    }

    async fn succeeds(&self, words: &[&str]) -> Result<()> {
        let output = run_plain(&[words, &["--router", self.router.as_str()]].concat()).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    /// The operations that built the word indexes which now serve.
    async fn builds(&self) -> Result<Vec<Value>> {
        let path = format!("/admin/v1/collections/{}/indexes", self.collection);
        let listed = self.http.get(&path).expect(200).await?.json()?;
        let indexes = listed.get("items").and_then(Value::as_array).context("no items")?.iter();
        let of_words =
            indexes.filter(|index| index.pointer("/fields/0/type").is_some_and(|kind| kind == "words"));
        Ok(of_words.filter_map(|index| index.get("operation").cloned()).collect())
    }

    /// Raises the data format, and waits until its word indexes have been replaced.
    async fn upgrade(&self) -> Result<()> {
        let old = &self.builds().await?;
        ensure!(!old.is_empty(), "no word index");
        self.succeeds(&["cluster", "upgrade"]).await?;
        until(LIMIT, "the rebuild for the new format", || async {
            let new = self.builds().await?;
            ensure!(new.len() == old.len() && new.iter().all(|build| !old.contains(build)), "{new:?}");
            Ok(())
        })
        .await
    }

    async fn check_and_stop(mut self) -> Result<()> {
        until(LIMIT, "equal replicas", || self.succeeds(&["cluster", "check", "--indexes"])).await?;
        self.dev.signal(Signal::SIGTERM)?;
        self.dev.wait_end(LIMIT).await.map(drop)
    }
}

#[tokio::test]
async fn page_tokens_outlive_both_rebuilds_of_an_index_of_0_6() -> Result<()> {
    let _alone = lock_stored_cluster().await?;
    let dir = tempfile::tempdir()?;
    let stored = Stored::start(dir.path(), "0.6", "tickets", "subject, body").await?;
    stored.http.put("/v1/tickets/acme/new", &json!({"subject": "Пётр", "body": 558_207})).expect(201).await?;
    let first = stored.search("login", "", &Value::Null).await?;
    let second = stored.search("login", "", &first["nextPageToken"]).await?;

    until(LIMIT, "the rebuild", || async {
        check_eq!(stored.search("петр 558207", "", &Value::Null).await?["items"][0]["sort"], "new");
        Ok(())
    })
    .await?;
    check_eq!(stored.search("login", "", &first["nextPageToken"]).await?, second);
    stored.upgrade().await?;
    check_eq!(stored.search("login", "", &first["nextPageToken"]).await?, second);
    stored.check_and_stop().await
}

#[tokio::test]
async fn an_index_of_0_7_ranks_alike_before_and_after_its_rebuild() -> Result<()> {
    let _alone = lock_stored_cluster().await?;
    let dir = tempfile::tempdir()?;
    let stored = Stored::start(dir.path(), "0.7", "products", "name, code").await?;
    let best = json!({"name": "4711 full"});
    stored.http.put("/v1/products/acme/best", &best).expect(201).await?;
    let (mut pages, mut token) = (Vec::new(), Value::Null);
    // Each of three partitions has a stored match, with the number in its second field.
    for _ in 0..4 {
        let page = stored.search("4711 ful", "MATCH desc", &token).await?;
        check_eq!(page["items"][0]["sort"], if pages.is_empty() { "best" } else { "ink" });
        let next = page["nextPageToken"].clone();
        pages.push((std::mem::replace(&mut token, next), page));
    }

    stored.upgrade().await?;
    for (token, page) in pages {
        check_eq!(stored.search("4711 ful", "MATCH desc", &token).await?, page);
    }
    stored.check_and_stop().await
}
