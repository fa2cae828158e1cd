//! Unique indexes, references and rules hold once the commands that create them have succeeded.

use anyhow::{Result, ensure};
use borough_client::Error;
use borough_client::http_api::{IndexDefinition, IndexField, OnDelete, ReferenceDefinition};
use borough_proto::rest::error::ProblemType;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::json;

use super::printed;
use crate::commands::transfer::borough;

pub async fn duplicates(http: &Http) -> Result<()> {
    http.create_collection("guests", &json!({})).await?;
    for (id, email) in [json!("ann"), json!("Ann"), json!("bob"), json!("ANN"), json!(7)].iter().enumerate() {
        http.put(&format!("/v1/guests/{id}"), &json!({"email": email})).expect(201).await?;
    }
    let file = "[collections.guests]\n\
        indexes.byEmail = { fields = [{ field = 'email', ignoreCase = true }], unique = true }";
    let create = "index create guests byEmail --field email:ignore-case --unique";
    let fails = async |command: &str| {
        let said = borough(http, command, file, 1).await?.says("duplicate email = ")?;
        said.says("guests/0, guests/1, guests/3")?.says("guests/4: email = 7 has the wrong type").map(drop)
    };
    fails("apply - --dry-run").await?;
    check_eq!(printed(http, "index list guests", "").await?, "");
    for command in [create, "apply -", "apply - --dry-run"] {
        fails(command).await?;
    }
    printed(http, &format!("{create} --wait=false"), "").await?;
    let definition = IndexDefinition::new([IndexField::string("email").ignore_case()]).unique();
    let admin = http.rust_client().build()?.admin();
    let refused = admin.put_index("guests", "byEmail", &definition).await;
    ensure!(
        matches!(&refused, Err(Error::Violated { violations, .. }) if violations.findings.len() == 2),
        "{refused:?}"
    );

    for id in [1, 3, 4] {
        http.delete(&format!("/v1/guests/{id}")).expect(204).await?;
    }
    for command in ["apply - --dry-run", create] {
        printed(http, command, file).await?;
    }
    http.post("/v1/guests", &json!({"email": "BOB"})).refused(ProblemType::UniqueViolation).await.map(drop)
}

pub async fn orphans(http: &Http) -> Result<()> {
    http.create_collection("firms", &json!({})).await?;
    http.create_collection("cases", &json!({"sortKey": true})).await?;
    for path in ["firms/acme", "firms/brief?ttl=3600s", "cases/acme/1", "cases/brief/1", "cases/gone/1"] {
        http.put(&format!("/v1/{path}"), &json!({})).expect(201).await?;
    }
    let file = "[collections.cases]\nreferences.firm = { field = 'id', to = 'firms', onDelete = 'restrict' }";
    let create = "reference create cases firm --field id --to firms --on-delete restrict";
    printed(http, &format!("{create} --enforce-at-once=false --wait=false"), "").await?;
    borough(http, "apply -", file, 1).await?;
    http.put("/v1/cases/gone/2", &json!({})).expect(201).await?;
    printed(http, "reference delete cases firm", "").await?;

    for command in ["apply - --dry-run", create, "apply -"] {
        let said =
            borough(http, command, file, 1).await?.says(r#"cases/gone/1: id = "gone" names firms/gone"#)?;
        said.says("cases/brief/1")?;
    }
    let definition = ReferenceDefinition::new("id", "firms").on_delete(OnDelete::Restrict);
    let refused = http.rust_client().build()?.admin().create_reference("cases", "firm", &definition).await;
    ensure!(
        matches!(&refused, Err(Error::Violated { violations, .. }) if violations.findings.len() == 3),
        "{refused:?}"
    );
    http.put("/v1/cases/nobody/1", &json!({})).refused(ProblemType::MissingReference).await?;
    borough(http, "delete firms acme", "", 1).await?.says("still refer")?;
    printed(http, "apply -", &file.replace(" }", ", enforceAtOnce = true }")).await?;

    http.put("/v1/firms/gone", &json!({})).expect(201).await?;
    http.delete("/v1/cases/brief/1").expect(204).await?;
    ensure!(printed(http, create, "").await?.contains(r#""state":"enforced""#));
    Ok(())
}

pub async fn shared(http: &Http) -> Result<()> {
    let file = "collections.labels.sortKey = true\n[collections.issues]\nsortKey = true\n\
        references.labels = { field = 'labels', to = 'labels', onDelete = 'cascade' }";
    printed(http, "apply -", file).await?;
    for (path, labels) in [
        ("labels/1/bug", json!(null)),
        ("labels/1/urgent", json!(null)),
        ("issues/1/a", json!(["bug"])),
        ("issues/1/b", json!(["bug", "urgent"])),
    ] {
        http.put(&format!("/v1/{path}"), &json!({"labels": labels})).expect(201).await?;
    }
    for command in ["delete labels 1 --sort bug", "delete labels 1 --sort bug --in-steps"] {
        borough(http, command, "", 1).await?.says("has other targets")?.says("issues/1/b")?;
        check_eq!(printed(http, "count issues", "").await?, "2\n");
    }
    http.put("/v1/issues/1/b", &json!({"labels": ["urgent"]})).expect(200).await?;
    http.delete("/v1/labels/1/bug").expect(204).await?;
    check_eq!(printed(http, "count issues", "").await?, "1\n");
    Ok(())
}

pub async fn rules(http: &Http) -> Result<()> {
    let path = "/admin/v1/collections/ledgers";
    http.create_collection("ledgers", &json!({"rules": {"old": "n > 0"}})).await?;
    let commands =
        ["--set a=a>0", "--set b=b>0", "--remove old"].map(|it| format!("collection rules ledgers {it}"));
    let patches = ["c", "d"].map(|name| json!({"ruleChanges": {name: format!("{name}>0"), "unknown": null}}));
    tokio::try_join!(
        try_join_all(commands.iter().map(|command| printed(http, command, ""))),
        try_join_all(patches.iter().map(|patch| http.patch(path, patch).expect(200))),
        printed(http, "apply -", "collections.ledgers.rules.e = 'e>0'"),
    )?;
    let rules = async || anyhow::Ok(http.get(path).expect(200).await?.json()?["rules"].clone());
    check_eq!(rules().await?, json!({"a": "a>0", "b": "b>0", "c": "c>0", "d": "d>0", "e": "e>0"}));
    printed(http, "apply - --prune", "collections.ledgers.rules.e = 'e>0'").await?;
    check_eq!(rules().await?, json!({"e": "e>0"}));
    http.put(path, &json!({"ruleChanges": {"e": null}})).expect(400).await?;
    for bad in [json!({"ruleChanges": {"e": null}, "rules": {}}), json!({"ruleChanges": {"f": "n >"}})] {
        http.patch(path, &bad).expect(400).await?;
    }
    Ok(())
}
