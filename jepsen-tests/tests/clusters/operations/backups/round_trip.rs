//! What a restore brings back.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use borough_proto::data::document::parse_etag;
use borough_proto::rest::http_api::parse_time;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::Shell;

/// The data of a first cut.
pub async fn populate(http: &Http, shell: &Shell) -> Result<()> {
    http.create_collection("members", &json!({"changes": {"images": "both"}})).await?;
    http.create_collection("notes", &json!({"sortKey": true, "defaultTtl": "3000000000s"})).await?;
    http.create_collection("drafts", &json!({})).await?;
    for id in 0..8 {
        let member = json!({"email": format!("{id}@example.com")});
        http.put(&format!("/v1/members/{id}"), &member).expect(201).await?;
    }
    http.put("/v1/notes/Zo%C3%AB/a%2Fb", &json!({"text": "東京\n"})).expect(201).await?;
    http.put("/v1/drafts/old", &json!({})).expect(201).await?;
    shell.ok("index create members email --field email --unique --wait").await.map(drop)
}

/// The changes up to a second cut: a unique value moves, and a collection is deleted and created again.
pub async fn change(http: &Http, shell: &Shell) -> Result<()> {
    shell.ok("delete members 0").await?;
    http.patch("/v1/members/1", &json!({"email": "0@example.com"})).expect(200).await?;
    http.put("/v1/members/8", &json!({})).key("once").expect(201).await?;
    http.put("/v1/drafts/older", &json!({})).expect(201).await?;
    shell.ok("collection delete drafts --yes").await?;
    http.create_collection("drafts", &json!({"requirePreconditions": true})).await?;
    shell.ok("put drafts new {} --if-absent").await.map(drop)
}

/// Everything that a client can see of these collections.
pub async fn state(http: &Http) -> Result<Value> {
    let mut state = json!({});
    for name in ["members", "notes", "drafts"] {
        state[name] = http.get(&format!("/admin/v1/collections/{name}")).expect(200).await?.json()?;
        state[name]["count"] =
            http.get(&format!("/v1/{name}:count")).expect(200).await?.json()?["count"].take();
    }
    let others = ["notes/Zo%C3%AB/a%2Fb", "drafts/old", "drafts/older", "drafts/new"].map(str::to_owned);
    for key in (0..9).map(|id| format!("members/{id}")).chain(others) {
        let found = http.get(&format!("/v1/{key}")).send().await?;
        if found.status != 404 {
            let body = std::str::from_utf8(&found.body)?;
            state[key] =
                json!({"body": body, "etag": found.etag()?, "expires": found.header("borough-expires")});
        }
    }
    http.put("/v1/members/twin", &json!({"email": "0@example.com"})).expect(409).await?;
    Ok(state)
}

pub async fn every_cut(source: &Cluster, target: &Cluster) -> Result<()> {
    let from = Shell::new(source, "my backups");
    let (to, old, new) = (Shell::new(target, &from.backup), &source.http(), &target.http());
    populate(old, &from).await?;
    from.says("backup run --to @", "full backup").await?;
    let first = state(old).await?;
    change(old, &from).await?;
    from.says(&format!("backup run --to @ --nodes {}", source.seeds().join(",")), "incremental").await?;
    from.says("backup verify --from @ --deep", "0 problems").await?;
    check_eq!(old.get("/admin/v1/cluster").expect(200).await?.json()?["backup"]["cut"], 2);
    ensure!(!from.ok("cluster status").await?.contains("backup"), "piped output has changed");
    crate::commands::cli_usage::terminal::shows(old.base(), "cluster status", " ago (number 2)").await?;
    to.fails("backup run --to @", "its own directory").await?;

    to.says("restore --from @", "restored backup 2").await?;
    check_eq!(state(new).await?, state(old).await?);
    new.put("/v1/members/8", &json!({})).key("once").expect(201).await?;
    let restored = new.get("/v1/members/1").expect(200).await?.etag()?;
    let written = new.put("/v1/members/1", &json!({})).header("if-match", &restored).expect(200).await?;
    ensure!(parse_etag(&written.etag()?) > parse_etag(&restored), "versions went backwards");

    to.fails("restore --from @", "collection members is not empty").await?;
    to.fails("restore --from @ --at 2001-01-01 --replace", "before the first backup").await?;
    to.exits("restore --from @ --time now", 2, "use --at TIME for the state at that time, or --cut").await?;
    to.fails("restore --from @ --collection Members", r#""members""#).await?;
    let time = from.cuts().await?[0]["time"].take();
    to.ok(&format!("restore --from @ --replace --at {}", time.as_str().context("time")?)).await?;
    to.ok("restore --from @ --cut 2 --collection members --as copy").await?;
    check_eq!(state(new).await?, first);
    check_eq!(to.export("copy").await?, from.export("members").await?);
    to.ok("cluster check --indexes").await.map(drop)
}

pub async fn expiry(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (Shell::new(cluster, "expiry"), cluster.http());
    let expires = async |collection: &str| {
        let found = http.get(&format!("/v1/{collection}/long")).expect(200).await?;
        parse_time(found.need("borough-expires")?).context("time")
    };
    http.create_collection("timed", &json!({})).await?;
    shell.ok("put timed long {} --ttl 1h").await?;
    shell.ok("backup run --to @").await?;
    shell.ok("put timed short {} --ttl 0.05s").await?;
    until(HEAL_LIMIT, "the expiry", || http.get("/v1/timed/short").expect(404)).await?;
    shell.ok("backup run --to @").await?;
    for mode in ["absolute", "remaining"] {
        shell.ok(&format!("restore --from @ --collection timed --as {mode} --expiry {mode}")).await?;
        http.get(&format!("/v1/{mode}/short")).expect(404).await?;
    }
    check_eq!(expires("absolute").await?, expires("timed").await?);
    ensure!(expires("remaining").await? > expires("timed").await?);
    shell.says("backup run --to @ --one-off", "incremental").await?;
    shell.says("backup run --to @ --one-off", "starting a new chain").await.map(drop)
}

pub async fn splits(source: &Cluster) -> Result<()> {
    // Only the restore can split this cluster within the hour.
    let settings = [("FIRST_SPLIT_BYTES", "65536"), ("SPLIT_BYTES", "65536"), ("SETTLE", "1h")];
    let env = settings.map(|(name, value)| (format!("BOROUGH_PLACEMENT__{name}"), value.to_owned())).to_vec();
    let options = Options { nodes: 1, replicas: 1, shards: 1, start_small: true, env, ..Options::steady() };
    let target = &Box::pin(Cluster::start(options)).await?;
    let (from, http) = (Shell::new(source, "bulky"), source.http());
    http.create_collection("bulky", &json!({})).await?;
    // Both the pages and the changes have all 200 kB.
    for (letter, status) in [("x", 201), ("y", 200)] {
        for id in 0..20 {
            http.put(&format!("/v1/bulky/{id}"), &json!({"text": letter.repeat(10_000)}))
                .expect(status)
                .await?;
        }
        from.ok("backup run --to @").await?;
    }
    let to = Shell::new(target, &from.backup);
    to.says("restore --from @ --collection bulky", "splitting shards").await?;
    check_eq!(target.status().await?.shards.len(), 4);
    let lines = |export: String| export.lines().map(str::to_owned).collect::<BTreeSet<_>>();
    ensure!(lines(to.export("bulky").await?) == lines(from.export("bulky").await?), "the documents differ");
    Ok(())
}
