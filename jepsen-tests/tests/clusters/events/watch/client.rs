//! The feed in the Rust client's example and on the command line.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use borough_client::Error;
use futures::StreamExt as _;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::{kinds, record};
use crate::commands::transfer::borough;

#[path = "../../../../../client/examples/read_model/model.rs"]
mod model;

pub async fn read_model(http: &Http) -> Result<()> {
    let client = http.rust_client().build()?;
    let (users, mut saved) =
        (client.collection("residents"), serde_json::to_string(&model::Model::default())?);
    // Each call is a restart of the example.
    let mut reaches = async |expected: &[(&str, usize)]| {
        let mut model: model::Model = serde_json::from_str(&saved)?;
        let (mut watch, deadline) = (model.watch(&users), tokio::time::Instant::now() + HEAL_LIMIT);
        while !model.ready || model.users_by_city() != BTreeMap::from_iter(expected.iter().copied()) {
            tokio::time::timeout_at(deadline, model.advance(&users, &mut watch)).await??;
        }
        saved = serde_json::to_string(&model)?;
        anyhow::Ok(())
    };
    let token = record(http, "residents").await?;
    borough(http, "import residents -", "id,city\n1,Oslo\n2,Oslo\n3,Lima\n", 0).await?;
    reaches(&[("Lima", 1), ("Oslo", 2)]).await?;
    http.patch("/v1/residents/1", &json!({"city": "Rome"})).expect(200).await?;
    http.delete("/v1/residents/3").expect(204).await?;
    reaches(&[("Oslo", 1), ("Rome", 1)]).await?;

    client.admin().set_changes("residents", None).await?;
    http.delete("/v1/residents/2").expect(204).await?;
    record(http, "residents").await?;
    reaches(&[("Rome", 1)]).await?;
    let expired: Vec<_> = client.raw("residents").watch().resume(token).take(2).collect().await;
    ensure!(matches!(expired[..], [Err(Error::PositionExpired(_))]), "{expired:?}");
    let mistyped: Vec<_> =
        client.collection::<u8>("residents").watch().from_documents().take(2).collect().await;
    ensure!(matches!(mistyped[..], [Err(Error::Decode { .. }), Ok(_)]), "{mistyped:?}");
    Ok(())
}

pub async fn commands(http: &Http) -> Result<()> {
    let run = async |command: &str, code| borough(http, command, "", code).await;
    let dir = tempfile::tempdir()?;
    let watch = format!("watch notes --from documents --limit 2 --token-file {}/token", dir.path().display());
    run("collection create notes --changes both --default-ttl 1h", 0).await?;
    run("collection create notes --changes none", 1).await?.says("collection changes notes none")?;
    for (writes, expected) in [(1, ["current", "complete"]), (2, ["replaced", "replaced"])] {
        for _ in 0..writes {
            run("put notes 1 {}", 0).await?;
        }
        let events: Vec<Value> =
            run(&watch, 0).await?.out.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        check_eq!(kinds(&events), expected);
    }
    let export = run("export notes --full", 0).await?.out;
    borough(http, "import copies -", &export, 0).await?;
    let copy: Value = serde_json::from_str(&run("collection get copies", 0).await?.out)?;
    check_eq!(json!([copy["changes"]["images"], copy["defaultTtl"]]), json!(["both", "3600s"]));

    run("collection changes notes --off", 0).await?;
    borough(http, "import notes - --verify", &export, 1).await?.says("has changes = null")?;
    run(&watch, 1).await?.says("borough collection changes notes after")?;
    run("collection changes notes after", 0).await?;
    run(&watch, 1).await?.says("to start over, delete")?;
    run("collection changes absent after", 1).await?.says("no such collection").map(drop)
}
