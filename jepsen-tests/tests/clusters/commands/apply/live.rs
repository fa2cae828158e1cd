//! Definitions that change under a live application.

use std::cell::Cell;

use anyhow::{Result, ensure};
use borough_proto::rest::error::ProblemType;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{HEAL_LIMIT, indexes, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::printed;
use crate::commands::transfer::borough;

const DEPLOY: &str = "apply - --prune";
const DISCARD: &str = "apply - --prune --keep-backlogs=false";

pub async fn backlogs(http: &Http) -> Result<()> {
    let file =
        |name| format!("[collections.due]\n[subscriptions.{name}]\ncollection = 'due'\nnotBefore = 'at'");
    printed(http, DEPLOY, &file("empty")).await?;
    printed(http, DEPLOY, &file("old")).await?;
    http.get("/admin/v1/subscriptions/empty").expect(404).await?;
    for at in ["2001-01-01T00:00:00Z", "2091-01-01T00:00:00Z", "2092-01-01T00:00:00Z"] {
        http.post("/v1/due", &json!({"at": at})).expect(201).await?;
    }
    // As `borough migrate cutover` leaves them.
    http.create_collection("borough-migrations", &json!({})).await?;
    http.put("/v1/borough-migrations/shop", &json!({"subscriptions": ["shop.due"]})).expect(201).await?;
    for name in ["shop.due", "other.due"] {
        http.put(&format!("/admin/v1/subscriptions/{name}"), &json!({"collection": "due"}))
            .expect(201)
            .await?;
    }

    let (renamed, loss) =
        (file("new"), "deleting subscription old discards 3 events, including 2 waiting jobs");
    borough(http, &format!("{DISCARD} --dry-run"), &renamed, 0).await?.says(loss)?;
    for command in [DEPLOY, "apply - --prune --keep-backlogs --dry-run"] {
        borough(http, command, &renamed, 1).await?.says(loss)?;
    }
    http.get("/admin/v1/subscriptions/new").expect(404).await?;
    let pruned = borough(http, DISCARD, &renamed, 0).await?.says(loss)?.out;
    ensure!(pruned.contains("keep subscription shop.due (a migration's way back"), "{pruned}");
    for (name, status) in [("old", 404), ("other.due", 404), ("shop.due", 200), ("new", 200)] {
        http.get(&format!("/admin/v1/subscriptions/{name}")).expect(status).await?;
    }
    Ok(())
}

pub async fn letter_case(http: &Http) -> Result<()> {
    http.create_collection("members", &json!({})).await?;
    let create = "index create members byEmail --field org --field email:ignore-case --wait";
    printed(http, "index create members byOrg --field org", "").await?;
    let index: Value = serde_json::from_str(&printed(http, create, "").await?)?;
    check_eq!([&index["fields"][0]["ignoreCase"], &index["fields"][1]["ignoreCase"]], [false, true]);

    let warning = r#"index byEmail ignores the case of "email" and exact does not"#;
    let file = "[collections.members]\nindexes.exact = { fields = [{ field = 'email' }] }";
    for command in ["apply - --dry-run", "apply -", "index create members exact --field email"] {
        let out = borough(http, command, file, 0).await?.says("warning: ")?.says(warning)?.out;
        ensure!(!out.contains(warning), "{out}");
    }
    let definition = json!({"fields": [{"field": "org"}, {"field": "email"}]});
    let index = http.put(&indexes::path("members", "both"), &definition).expect(202).await?.json()?;
    check_eq!(index["warnings"].as_array().map(Vec::len), Some(1), "{index}");

    http.put("/v1/members/1", &json!({"userName": "a"})).expect(201).await?;
    let file = "[collections.members]\nrules.named = 'UserName != 1'\n\
        indexes.byName = { fields = [{ field = 'user_name' }] }";
    borough(http, "apply -", file, 0).await?.says("members: rule named: ")?.says("index members/byName: ")?;
    Ok(())
}

/// The steps of "Change the type of a field" in the manual.
pub async fn retyping(http: &Http) -> Result<()> {
    let file = |kind| {
        format!(
            "[collections.bills]\nindexes.{kind} = {{ fields = [{{ field = 'total', type = '{kind}' }}] }}"
        )
    };
    // While no document has the field, one step is enough.
    for kind in ["boolean", "string"] {
        printed(http, DEPLOY, &file(kind)).await?;
    }
    for (id, total) in [("live", "7"), ("old", "12")] {
        let (path, document) = (format!("/v1/bills/{id}"), json!({"total": total}));
        http.put(&path, &document).expect(201).await?;
    }
    let (is_deployed, is_done, numbers) = (Cell::new(false), Cell::new(false), Cell::new(0));
    let application = async {
        while !is_done.get() {
            let total = if is_deployed.get() { json!(7) } else { json!("7") };
            let answer = http.put("/v1/bills/live", &json!({"total": total})).send().await?;
            ensure!(matches!(answer.status, 200 | 201), "{answer}");
            numbers.set(numbers.get() + usize::from(total.is_number()));
        }
        anyhow::Ok(())
    };
    let operator = async {
        borough(http, DEPLOY, &file("number"), 1).await?.says("no value fits both")?;
        printed(http, DEPLOY, "[collections.bills]").await?;
        for (id, total) in [("live", 7), ("old", 12)] {
            let (path, document) = (format!("/v1/bills/{id}"), json!({"total": total}));
            http.put(&path, &document).expect(200).await?;
        }
        is_deployed.set(true);
        printed(http, DEPLOY, &file("number")).await?;
        is_done.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(application, operator)?;
    ensure!(numbers.get() > 0);
    check_eq!(printed(http, "count bills --filter total>0", "").await?, "2\n");
    Ok(())
}

async fn blocked_by(http: &Http, documents: usize) -> Result<()> {
    let finding = r#"index visits/byTime is blocked, so it serves no queries: \"at\" is a number"#;
    let count = format!("or else {documents} documents need repair");
    until(HEAL_LIMIT, &count, || async {
        for (page, text) in [("findings", finding), ("operations", &count)] {
            let shown = http.get(&format!("/admin/v1/{page}")).expect(200).await?.json()?.to_string();
            ensure!(shown.contains(text), "{shown}");
        }
        Ok(())
    })
    .await
}

pub async fn mistyped(http: &Http) -> Result<()> {
    let write = |id: usize, at: Value| http.put(&format!("/v1/visits/{id}"), &json!({"at": at}));
    http.create_collection("visits", &json!({})).await?;
    // The other shard has nothing to build, and finishes at once.
    write(0, json!(0)).expect(201).await?;
    let definition = json!({"fields": [{"field": "at"}], "unique": true});
    http.put(&indexes::path("visits", "byTime"), &definition).expect(202).await?;
    for id in 1..8 {
        write(id, json!(id)).expect(201).await?;
    }
    blocked_by(http, 8).await?;
    for id in 8..16 {
        write(id, json!(id)).expect(201).await?;
    }
    blocked_by(http, 16).await?;
    until(HEAL_LIMIT, "doctor to report the build", || async {
        let report = printed(http, "doctor", "").await?;
        ensure!(report.contains("index visits/byTime is blocked"), "{report}");
        Ok(())
    })
    .await?;

    let halves = reshard::run(http, 0, false).await?;
    for id in 16..24 {
        write(id, json!(id)).expect(201).await?;
    }
    blocked_by(http, 24).await?;
    reshard::run(http, halves[0], true).await?;
    http.get("/v1/visits?orderBy=at").refused(ProblemType::IndexBuilding).await?;
    for id in 0..24 {
        write(id, json!(id.to_string())).expect(200).await?;
    }
    indexes::wait_ready(http, "visits", "byTime").await?;
    write(0, json!(0)).refused(ProblemType::IndexValue).await?;
    check_eq!(printed(http, "list visits --order-by at", "").await?.lines().count(), 24);
    borough(http, "cluster check --indexes --wait-seconds 60", "", 0).await.map(drop)
}

/// Writers create misfits and repair them, so the build keeps getting close to its end.
pub async fn racing_misfits(http: &Http) -> Result<()> {
    const WRITERS: usize = 2;
    http.create_collection("flicker", &json!({})).await?;
    let index = indexes::path("flicker", "main");
    let writer = async |writer: usize| {
        let path = format!("/v1/flicker/{writer}");
        for turn in 0..40 {
            let answer = http.put(&path, &json!({"name": 7})).send().await?;
            let is_ready =
                || async { anyhow::Ok(http.get(&index).send().await?.json()?["state"] == "ready") };
            match answer.status {
                200 | 201 => ensure!(!is_ready().await?, "the index is ready with a misfit"),
                422 => ensure!(is_ready().await?, "refused by an index that is not ready"),
                _ => drop(answer.refused_as(&[ProblemType::Contended])?),
            }
            let answer = http.put(&path, &json!({"name": turn.to_string()})).send().await?;
            ensure!(matches!(answer.status, 200 | 201), "{answer}");
        }
        anyhow::Ok(())
    };
    let create = http.put(&index, &json!({"fields": [{"field": "name"}]})).expect(202);
    tokio::try_join!(create, try_join_all((0..WRITERS).map(writer)))?;
    indexes::wait_ready(http, "flicker", "main").await?;
    check_eq!(printed(http, "list flicker --order-by name", "").await?.lines().count(), WRITERS);
    Ok(())
}
