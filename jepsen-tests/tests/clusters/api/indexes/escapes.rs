//! A key with control characters reaches messages as text, and data unchanged.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::cluster::indexes;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use crate::commands::transfer::{Printed, borough};

const KEY: &str = "x\x1b[2J\x07\u{9b}\r\nforged";
const SHOWN: &str = r"x\u001b[2J\u0007\u009b\r\nforged";

fn check(printed: &Printed) -> Result<()> {
    let text = format!("{}{}", printed.out, printed.err);
    ensure!(text.contains(SHOWN), "the key is missing from {text:?}");
    ensure!(
        !text.contains(|one: char| one.is_control() && one != '\n') && !text.contains("\nforged"),
        "{text:?}"
    );
    Ok(())
}

pub async fn run(http: &Http) -> Result<()> {
    http.create_collection("escaped", &json!({})).await?;
    let row = format!("{}\n", json!({"id": KEY, "n": "text"}));
    borough(http, "import escaped -", &row, 0).await?;
    check_eq!(borough(http, "list escaped", "", 0).await?.out, row);
    check_eq!(borough(http, "export escaped", "", 0).await?.out, row);
    check(&borough(http, &format!("put escaped {KEY} {{}} --if-absent"), "", 1).await?)?;
    check(&borough(http, &format!("get escaped {KEY}2"), "", 1).await?)?;

    // The document blocks this build, so the status names it.
    let index = indexes::path("escaped", "byN");
    http.put(&index, &json!({"fields": [{"field": "n", "type": "number"}]})).expect(202).await?;
    until(HEAL_LIMIT, "the status to name the key", || async {
        check(&borough(http, "cluster status", "", 0).await?)
    })
    .await?;
    let status = borough(http, "cluster status --json", "", 0).await?.out;
    ensure!(status.contains(json!(KEY).to_string().trim_matches('"')), "{status}");
    http.delete(&index).expect(204).await.map(drop)
}
