//! Restores of one partition in place.

mod marks;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, in_place};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::moments::{define, moment};
use super::{Shell, encrypted, intervals, one_node};

const TENANTS: u32 = 3;

/// Documents by tenant, collection and sort key.
type Model = BTreeMap<(u32, &'static str, u32), Value>;

async fn check(http: &Http, model: &Model) -> Result<()> {
    for tenant in 0..TENANTS {
        for (collection, sort) in (0..4).flat_map(|sort| [("lists", sort), ("cards", sort)]) {
            let found = http.document(&format!("/v1/{collection}/{tenant}/{sort}")).await?;
            check_eq!(found.as_ref(), model.get(&(tenant, collection, sort)), "{collection} {tenant} {sort}");
        }
    }
    Ok(())
}

/// One transaction on two tenants. Some are refused, for a missing list or a taken code.
async fn write_at_random(http: &Http, rng: &mut StdRng, model: &mut Model) -> Result<()> {
    let (first, mut next, mut ops) = (rng.random_range(0..TENANTS), model.clone(), Vec::new());
    for tenant in [first, (first + 1) % TENANTS] {
        let (choice, list) = (rng.random_range(0..8), rng.random_range(0..2));
        let (collection, sort) = if choice < 4 { ("lists", list) } else { ("cards", rng.random_range(0..4)) };
        let mut op = json!({"collection": collection, "id": tenant.to_string(), "sort": sort.to_string()});
        if choice == 0 {
            op["delete"] = json!(true);
            next.retain(|key, document| key.0 != tenant || document["list"] != op["sort"]);
        } else {
            let code = format!("{tenant}-{}", rng.random_range(0..5));
            op["put"] = json!({"id": op["id"], "sort": op["sort"], "list": list.to_string(), "code": code});
            next.insert((tenant, collection, sort), op["put"].clone());
        }
        if choice == 7 {
            op["ttl"] = json!("3600s");
        }
        ops.push(op);
    }
    let answer = http.post("/v1:transact", &json!({"ops": ops})).send().await?;
    match answer.status {
        200 => *model = next,
        status => ensure!(matches!(status, 409 | 412), "{answer}"),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_moment_of_an_encrypted_history_equals_the_model() -> Result<()> {
    let (cluster, target) = &tokio::try_join!(Box::pin(one_node()), Box::pin(one_node()))?;
    let (private, _) = encrypted::keygen(cluster, "key").await?;
    let keyless = Shell::new(cluster, "history");
    let (shell, http) = (keyless.with("BOROUGH_KEY_FILE", private), &cluster.http());
    Box::pin(define(http, &shell)).await?;
    shell.ok("backup run --to @").await?;
    let (rng, mut model, mut history) = (&mut StdRng::seed_from_u64(1), Model::new(), Vec::new());
    for step in
        ["cluster split 0 --wait", "backup run --to @ --full", "cluster merge 1 --wait", "backup run --to @"]
    {
        for _ in 0..40 {
            write_at_random(http, rng, &mut model).await?;
            history.push((moment().await?, model.clone()));
        }
        shell.ok(step).await?;
        for tenant in 0..TENANTS {
            let (time_ms, then) = history[rng.random_range(0..history.len())].clone();
            shell.ok(&format!("restore --from @ --partition {tenant} --at {time_ms} --yes")).await?;
            model.retain(|key, _| key.0 != tenant);
            model.extend(then.into_iter().filter(|(key, _)| key.0 == tenant));
            check(http, &model).await?;
        }
    }
    ensure!(history.iter().any(|(_, model)| model.len() > 10), "too few writes succeeded");
    keyless.fails("restore --from @ --partition 0 --at now --yes", "--key-file").await?;
    shell.ok("cluster check --indexes").await?;
    let elsewhere = shell.with("BOROUGH_ROUTER", target.http().base());
    for round in history.chunks(40) {
        let (time_ms, then) = &round[rng.random_range(0..round.len())];
        elsewhere.ok(&format!("restore --from @ --at {time_ms} --replace")).await?;
        check(&target.http(), then).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guards() -> Result<()> {
    let cluster = &one_node().await?;
    let shell = &Shell::new(cluster, "guards");
    Box::pin(define(&cluster.http(), shell)).await?;
    shell.ok("reference create lists next --field next --to lists --on-delete restrict --wait").await?;
    shell.ok("backup run --to @").await?;
    let mut cases = Cases::new();
    cases.run("cycles are restored, and that can be undone", Box::pin(cycles(cluster, shell))).await;
    cases.run("newer writes and taken values stay", Box::pin(conflicts(cluster, shell))).await;
    cases.run("an undone interval keeps later writes", Box::pin(intervals::later_writes(shell))).await;
    cases.run("so it does if they end in the same state", Box::pin(intervals::changed_back(shell))).await;
    cases.run("an expired document keeps its later writes", Box::pin(intervals::expired(shell))).await;
    cases.run("unknown later changes stop an undo", Box::pin(intervals::unrecorded(cluster))).await;
    cases.run("partial transactions are named", Box::pin(intervals::transactions(cluster, shell))).await;
    cases
        .run(
            "large documents of several ids wait for each other",
            Box::pin(intervals::across_ids(cluster, shell)),
        )
        .await;
    cases.run("a repeated command keeps its interval", Box::pin(intervals::repeated(cluster, shell))).await;
    cases.run("but not after it has only kept documents", Box::pin(repeated_after_keeping(shell))).await;
    cases.run("job queues get no events", Box::pin(marks::events(cluster))).await;
    cases.run("only the jobs that never ran are queued", Box::pin(marks::delayed_jobs(cluster))).await;
    cases.run("an erased id is left out", Box::pin(erased(shell))).await;
    cases.run("so is one that is erased after the preview", Box::pin(erased_late(cluster, shell))).await;
    cases
        .run("a repeat names the erased ids that came back", Box::pin(erased_and_killed(cluster, shell)))
        .await;
    cases.run("a skip names the erasure that causes it", Box::pin(erased_target(shell))).await;
    cases.run("other ids' changes are not read", Box::pin(unread(cluster))).await;
    cases.run("deletions make room within a quota", Box::pin(quota(cluster, shell))).await;
    cases.run("collections change between cuts", Box::pin(recreated(shell))).await;
    cases.finish().with_context(|| cluster.logs(10))
}

async fn put(shell: &Shell, id: &str, documents: &[(&str, &str, Value)]) -> Result<()> {
    for (collection, sort, document) in documents {
        shell.ok(&format!("put {collection} {id} --sort {sort} {document}")).await?;
    }
    Ok(())
}

async fn cycles(cluster: &Cluster, shell: &Shell) -> Result<()> {
    cluster.http().put("/admin/v1/subscriptions/mail", &json!({"collection": "cards"})).expect(201).await?;
    let card = |sort, code| ("cards", sort, json!({"code": code}));
    let list = |sort, next| ("lists", sort, json!({"next": next}));
    put(shell, "ring", &[list("a", "a"), list("b", "a"), list("a", "b"), card("1", "x"), card("2", "y")])
        .await?;
    let state = async || anyhow::Ok([shell.export("lists").await?, shell.export("cards").await?]);
    let (good, line) =
        (state().await?, format!("restore --from @ --partition ring --at {}", moment().await?));
    shell.ok("delete-all ring --all-collections").await?;
    put(shell, "ring", &[card("1", "y"), card("2", "x")]).await?;
    let bad = state().await?;
    shell.fails(&line, "subscription mail gets 2 events").await?;
    shell.says(&format!("{line} --dry-run --documents"), r#""live":null,"restored":{"id":"ring""#).await?;
    shell.fails(&format!("{line} --collection lists,nope --yes"), "no collection \"nope\"").await?;
    check_eq!(state().await?, bad);
    let printed = shell.says(&format!("{line} --yes"), "lists: add 2, change 0, delete 0").await?;
    check_eq!(state().await?, good);
    shell.says(&line, "nothing to restore").await?;
    let (_, undo) = printed.rsplit_once("with --at ").context("no time to undo it")?;
    // The cluster may drop the changes that it holds, so only a cut keeps the promise.
    shell.says("backup list --from @ --json", undo.trim()).await?;
    shell.ok(&format!("restore --from @ --partition ring --at {} --yes", undo.trim())).await?;
    check_eq!(state().await?, bad);
    Ok(())
}

fn options(id: &str, point: Point) -> in_place::Options<'_> {
    in_place::Options { id: Some(id), point, ..Default::default() }
}

async fn conflicts(cluster: &Cluster, shell: &Shell) -> Result<()> {
    let card = |sort| ("cards", sort, json!({"code": sort}));
    put(shell, "busy", &["edited", "fine", "taken"].map(card)).await?;
    let point = Point::Moment(moment().await?);
    shell.ok("delete-all busy --all-collections").await?;
    put(shell, "busy", &[("lists", "used", json!({}))]).await?;
    put(shell, "other", &[card("taken")]).await?;
    let connection = borough_backup::connect(cluster.seeds(), None, None, HEAL_LIMIT)?;
    let options = options("busy", point);
    let preview =
        in_place::preview(&connection.client, &Storage::directory(&shell.backup)?, &options, &drop).await?;
    put(shell, "busy", &[("cards", "edited", json!({"list": "used"}))]).await?;
    // The second time, it is as if the replies had been lost.
    for _ in 0..2 {
        let mut skipped = Vec::new();
        Box::pin(in_place::apply(&connection.client, &preview, &drop, |one| skipped.push(one))).await?;
        skipped.sort_by(|one, other| one.sort.cmp(&other.sort));
        check_eq!(
            Vec::from_iter(skipped.iter().flat_map(|one| one.sort.as_deref())),
            ["edited", "taken", "used"]
        );
        for (one, reason) in skipped.iter().zip(["created again", "must be unique", "still refer"]) {
            ensure!(one.reason.contains(reason), "{one:?}");
        }
    }
    Box::pin(in_place::finish(&connection.client, &preview, false, &drop)).await;
    shell.ok("get cards busy --sort fine").await?;
    shell.says("get cards busy --sort edited", "used").await.map(drop)
}

async fn repeated_after_keeping(shell: &Shell) -> Result<()> {
    let write =
        async |id: &str, state: &str| shell.ok(&format!(r#"put lamps {id} {{"is":"{state}"}}"#)).await;
    shell.ok("collection create lamps").await?;
    write("a", "good").await?;
    let start = moment().await?;
    write("a", "bad").await?;
    let line = format!("restore --from @ --at {start} --until {} --collection lamps --yes", moment().await?);
    write("a", "newer").await?;
    for _ in 0..2 {
        let printed = shell.fails(&line, "kept later changes of 1 document").await?;
        ensure!(!printed.contains("resuming"), "{printed}");
    }
    Ok(())
}

async fn erased(shell: &Shell) -> Result<()> {
    shell.ok("put wallets ada {}").await?;
    shell.ok("put lists ada --sort a {}").await?;
    let earlier = moment().await?;
    shell.ok("backup run --to @").await?;
    let later = moment().await?;
    shell.ok("delete-all ada --collection wallets --erase").await?;
    shell.ok("delete lists ada --sort a").await?;
    // The erasure is first in the cluster, then in the moment's own increment, and then in a later one.
    for time_ms in [earlier, later, earlier] {
        shell
            .says(&format!("restore --from @ --partition ada --at {time_ms} --yes"), "left out 1 document")
            .await?;
        shell.fails("get wallets ada", "").await?;
    }
    shell.ok("get lists ada --sort a").await?;
    let undo = format!("restore --from @ --collection wallets --at {later} --until now --yes");
    shell.says(&undo, "left out 1 document").await?;
    shell.says("restore --from @ --partition ada --at now", "nothing to restore").await?;
    shell.ok(&format!("restore --from @ --partition ada --at {later} --yes --even-if-erased")).await?;
    shell.ok("get wallets ada").await.map(drop)
}

async fn erased_late(cluster: &Cluster, shell: &Shell) -> Result<()> {
    shell.ok("put wallets grace {}").await?;
    let options = options("grace", Point::Moment(moment().await?));
    shell.ok("delete wallets grace").await?;
    let connection = borough_backup::connect(cluster.seeds(), None, None, HEAL_LIMIT)?;
    let (client, storage) = (&connection.client, &Storage::directory(&shell.backup)?);
    let mut preview = in_place::preview(client, storage, &options, &drop).await?;
    let mut overtaken = in_place::preview(client, storage, &options, &drop).await?;
    overtaken.check_concurrent_erasures(client, storage, &drop).await?;
    shell.ok("delete-all grace --collection wallets --erase").await?;
    preview.add_late_erasures(client, storage, &drop).await?;
    check_eq!((preview.erased, in_place::apply(client, &preview, &drop, drop).await?), (1, 0));
    in_place::finish(client, &preview, true, &drop).await;
    let error =
        overtaken.check_concurrent_erasures(client, storage, &drop).await.err().context("not reported")?;
    ensure!(error.to_string().contains("grace"), "{error}");
    Ok(())
}

async fn erased_and_killed(cluster: &Cluster, shell: &Shell) -> Result<()> {
    let connection = borough_backup::connect(cluster.seeds(), None, None, HEAL_LIMIT)?;
    let (client, storage) = (&connection.client, &Storage::directory(&shell.backup)?);
    for (id, has_end) in [("alan", true), ("edsger", false)] {
        shell.ok(&format!("put wallets {id} {{}}")).await?;
        let start = moment().await?;
        shell.ok(&format!("delete wallets {id}")).await?;
        let (typed, until_ms) = (start.to_string(), has_end.then_some(moment().await?));
        let typed_end = until_ms.map(|end| end.to_string());
        let options = in_place::Options {
            until_ms,
            typed_time: Some(&typed),
            typed_until: typed_end.as_deref(),
            ..options(id, Point::Moment(start))
        };
        let preview = Box::pin(in_place::preview(client, storage, &options, &drop)).await?;
        let erase = format!("delete-all {id} --collection wallets --erase");
        shell.ok(&erase).await?;
        check_eq!(Box::pin(in_place::apply(client, &preview, &drop, drop)).await?, 1);

        let until = until_ms.map(|end| format!(" --until {end}")).unwrap_or_default();
        let line = format!("restore --from @ --partition {id} --at {start}{until} --yes");
        shell.fails(&line, &format!("erased ids again: {{{id:?}}}")).await?;
        shell.ok(&erase).await?;
        shell.says(&line, "left out 1 document").await?;
    }
    Ok(())
}

async fn erased_target(shell: &Shell) -> Result<()> {
    put(shell, "orphan", &[("lists", "a", json!({})), ("cards", "a", json!({"list": "a"}))]).await?;
    let line = format!("restore --from @ --partition orphan --at {} --yes", moment().await?);
    shell.ok("delete cards orphan --sort a").await?;
    shell.ok("delete-all orphan --collection lists --erase").await?;
    shell.fails(&line, "its target was erased").await.map(drop)
}

async fn unread(cluster: &Cluster) -> Result<()> {
    let shell = &Shell::new(cluster, "unread");
    shell.ok("backup run --to @").await?;
    for _ in 0..20 {
        cluster.http().put("/v1/wallets/large", &json!({"text": "x".repeat(1_000_000)})).send().await?;
    }
    shell.ok("put wallets small {}").await?;
    let time_ms = moment().await?;
    shell.ok("delete wallets small").await?;
    shell.ok("backup run --to @").await?;
    let cut = shell.cuts().await?.pop().context("no cut")?;
    let chain = shell.backup.join(cut["chain"].as_str().context("no chain")?);
    let files = std::fs::read_dir(chain.join("changes"))?.flatten();
    let full = files.filter(|file| file.file_name().to_string_lossy().contains('_'));
    let first = full.map(|file| file.path()).min().context("no full file")?;
    std::fs::write(&first, vec![0; std::fs::read(&first)?.len()])?;
    let line = |id| format!("restore --from @ --partition {id} --at {time_ms} --dry-run");
    shell.fails(&line("large"), "wrong checksum").await?;
    shell.says(&line("small"), "wallets: add 1").await.map(drop)
}

async fn quota(cluster: &Cluster, shell: &Shell) -> Result<()> {
    cluster.http().create_collection("small", &json!({"sortKey": true, "maxPartitionBytes": 3000})).await?;
    let large = |sort| [("small", sort, json!({"text": "x".repeat(2000)}))];
    put(shell, "full", &large("good")).await?;
    let time_ms = moment().await?;
    shell.ok("delete small full --sort good").await?;
    put(shell, "full", &large("junk")).await?;
    shell
        .says(&format!("restore --from @ --partition full --at {time_ms} --yes"), "restored 2")
        .await
        .map(drop)
}

async fn recreated(shell: &Shell) -> Result<()> {
    const RECREATE: [&str; 2] = ["collection delete t --yes", "collection create t"];
    let run = async |lines: &[&str]| {
        for line in lines {
            shell.ok(line).await?;
        }
        moment().await
    };
    let brief = run(&[
        "collection create t",
        "put t id {}",
        "backup run --to @",
        "collection create brief",
        "put brief id {}",
    ])
    .await?;
    shell.ok("collection delete brief --yes").await?;
    let line = format!("restore --from @ --partition id --at {brief} --yes");
    shell.fails(&line, "collection brief has been deleted").await?;

    let emptied = run(&RECREATE).await?;
    let dry_run = format!("restore --from @ --partition id --at {emptied} --dry-run");
    shell.says(&dry_run, "nothing to restore").await?;
    let printed = shell.says(&format!("{line} --collection t"), "t: add 1").await?;
    let (_, undo) = printed.rsplit_once("with --at ").context("no time to undo it")?;
    shell.says(&format!("restore --from @ --partition id --at {} --yes", undo.trim()), "delete 1").await?;

    run(&RECREATE).await?;
    let replaced = run(&[r#"put t id {"v":"new"}"#]).await?;
    shell.ok("restore --from @ --collection wallets --as t --replace").await?;
    shell.says(&format!("restore --from @ --partition id --at {replaced} --yes"), "with --at ").await?;
    shell.says("get t id", "new").await.map(drop)
}
