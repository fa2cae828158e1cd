//! The word indexes that release 0.6 stored are rebuilt once the data format has risen.

use std::time::Duration;

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::{Process, run_plain};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::stored_cluster::{lock_stored_cluster, unpack};

const LIMIT: Duration = Duration::from_secs(90);

#[tokio::test]
async fn an_upgrade_rebuilds_word_indexes() -> Result<()> {
    let _alone = lock_stored_cluster().await?;
    let dir = tempfile::tempdir()?;
    unpack("0.6", "sled", dir.path())?;
    let data = dir.path().join("0.6/sled").display().to_string();
    let args = ["dev", "--port", "0", "--engine", "sled", "--data-dir", &data].map(str::to_owned);
    let mut dev = Process::start("dev", dir.path(), &args, &[])?;
    let router = dev.line("ready: ", LIMIT).await?;
    let http = &Http::new(&router)?;
    let search = async |text: &str, token: &Value| {
        let filter = format!("WORDS(subject, body) MATCH {}", json!(text));
        let body = json!({"filter": filter, "pageSize": 1, "pageToken": token});
        http.post("/v1/tickets:query", &body).expect(200).await?.json()
    };
    let succeeds = async |words: &[&str]| {
        let output = run_plain(&[words, &["--router", router.as_str()]].concat()).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    http.put("/v1/tickets/acme/new", &json!({"subject": "Пётр", "body": 558_207})).expect(201).await?;
    let first = search("login", &Value::Null).await?;
    let second = search("login", &first["nextPageToken"]).await?;

    until(LIMIT, "the rebuild", || async {
        check_eq!(search("петр 558207", &Value::Null).await?["items"][0]["sort"], "new");
        Ok(())
    })
    .await?;
    check_eq!(search("login", &first["nextPageToken"]).await?, second);
    until(LIMIT, "equal replicas", || succeeds(&["cluster", "check", "--indexes"])).await?;
    dev.signal(Signal::SIGTERM)?;
    dev.wait_end(LIMIT).await.map(drop)
}
