//! A warm standby follows its primary's backups, and equals it at one cut when it is promoted.

mod forced;

use std::fs;

use anyhow::{Context as _, Result, ensure};
use borough_proto::data::document::parse_etag;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::round_trip::{change, populate, state};
use super::{Shell, one_node, printed};
use crate::events::subscriptions::{Queue, each, numbers};

const ACCOUNTS: usize = 20;

/// A primary and an empty cluster with other shards.
struct Sites {
    primary: Cluster,
    standby: Cluster,
    from: Shell,
    to: Shell,
}

impl Sites {
    async fn start() -> Result<Self> {
        let mut options = Options { nodes: 1, replicas: 1, shards: 3, ..Options::steady() };
        options.env.push(("BOROUGH_STANDBY_LAG_MAX".into(), "1s".into()));
        let standby = Cluster::start(options);
        let (primary, standby) = tokio::try_join!(Box::pin(one_node()), Box::pin(standby))?;
        let from = Shell::new(&primary, "backups");
        Ok(Self { to: Shell::new(&standby, &from.backup), from, primary, standby })
    }

    fn worker(&self, name: &str) -> Result<Process> {
        let line = self.to.words("standby run --from @ --metrics-listen 127.0.0.1:0");
        Process::start(name, self.standby.dir(), &line, &self.to.env)
    }

    /// Takes a cut, and returns its number.
    async fn cut(&self, flags: &str) -> Result<u64> {
        self.from.ok(format!("backup run --to @ {flags}").trim()).await?;
        self.from.cuts().await?.last().and_then(|cut| cut["cut"].as_u64()).context("no cut")
    }

    /// Takes a cut, and waits until `worker` has installed it.
    async fn follow(&self, worker: &Process, flags: &str) -> Result<()> {
        printed(worker, &format!("installed backup {} ", self.cut(flags).await?), 1).await
    }

    async fn status(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.to.ok("standby status --from @ --json").await?)?)
    }
}

/// Runs `line` until the cluster's node reaches `point`, and stops both.
async fn interrupt(cluster: &mut Cluster, shell: &Shell, line: &str, point: &str) -> Result<()> {
    let stop = Breakpoint::set(&cluster.nodes[0], point)?;
    let mut command = Process::start(point, cluster.dir(), &shell.words(line), &shell.env)?;
    ensure!(stop.hit_during(tokio::time::sleep(HEAL_LIMIT)).await, "{point} was not reached");
    command.terminate(HEAL_LIMIT).await?;
    cluster.nodes[0].kill()?;
    cluster.nodes[0].launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}

async fn set_email(http: &Http, id: u32, email: &str, status: u16) -> Result<()> {
    http.put(&format!("/v1/members/{id}"), &json!({"email": email})).expect(status).await.map(drop)
}

async fn swap_emails(http: &Http, [one, other]: [u32; 2]) -> Result<()> {
    let email = async |id| {
        let member = http.document(&format!("/v1/members/{id}")).await?.context("no member")?;
        anyhow::Ok(member["email"].as_str().context("no email")?.to_owned())
    };
    let (first, second) = (email(one).await?, email(other).await?);
    set_email(http, one, "spare", 200).await?;
    set_email(http, other, &first, 200).await?;
    set_email(http, one, &second, 200).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gets_restored_collections_and_reloads_nothing() -> Result<()> {
    let mut sites = Sites::start().await?;
    let (private, _) = super::encrypted::keygen(&sites.primary, "key").await?;
    sites.from = sites.from.with("BOROUGH_KEY_FILE", &private);
    sites.to = sites.to.with("BOROUGH_KEY_FILE", private);
    let Sites { from, to, .. } = &sites;
    populate(&sites.primary.http(), from).await?;
    sites.cut("").await?;
    let mut worker = sites.worker("standby")?;
    printed(&worker, "installed backup 1 ", 1).await?;
    // A restore from another location leaves its result to this chain's next backup, or to the bridge after it.
    let other = Shell { backup: sites.primary.dir().join("other"), ..from.clone() };
    other.ok("backup run --to @").await?;
    for (name, flags) in [("copy", ""), ("bridged", "--full")] {
        other.ok(&format!("restore --from @ --collection members --as {name}")).await?;
        from.ok(&format!("delete {name} 2")).await?;
        sites.follow(&worker, flags).await?;
    }
    // One round crosses a bridge, and has the increment with the replaced collection.
    worker.kill()?;
    sites.cut("--full").await?;
    from.ok("restore --from @ --collection members --replace").await?;
    from.ok("delete members 3").await?;
    let last = sites.cut("").await?;
    let printed = to.says("standby promote --from @", &format!("promoted at backup {last}")).await?;
    ensure!(!(printed + &worker.stderr()).contains("in full"), "{}", worker.stderr());
    for name in ["members", "copy", "bridged"] {
        check_eq!(to.export(name).await?, from.export(name).await?);
    }
    to.ok("cluster check --indexes").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follows_definitions_and_unique_values_across_chains() -> Result<()> {
    let mut sites = Sites::start().await?;
    let (private, public) = super::encrypted::keygen(&sites.primary, "key").await?;
    sites.from = sites.from.with("BOROUGH_KEY_FILE", public);
    sites.to = sites.to.with("BOROUGH_KEY_FILE", private);
    let Sites { from, to, .. } = &sites;
    let (old, new) = (&sites.primary.http(), &sites.standby.http());
    populate(old, from).await?;
    from.ok("index create drafts byTitle --field title --wait").await?;
    from.ok("index create members again --field name --wait").await?;
    sites.cut("").await?;
    // The first round has pages whose values have since gone to other documents.
    swap_emails(old, [2, 3]).await?;
    sites.cut("").await?;
    from.fails("standby run --from @", "not empty").await?;
    to.fails("standby promote --from @", "not a standby").await?;
    let mut worker = sites.worker("standby")?;
    printed(&worker, "installed backup 2 ", 1).await?;
    let refusal = new.get("/v1/members/1").expect(503).await?;
    ensure!(refusal.to_string().contains("standby"), "{refusal}");
    for line in ["collection delete members --yes", "cluster split 0 --force", "restore --from @"] {
        to.fails(line, "is a standby").await?;
    }

    change(old, from).await?;
    swap_emails(old, [4, 5]).await?;
    from.ok("index delete members again").await?;
    from.ok("index create members again --field email --scope global --wait").await?;
    let queue = Queue::new(old, "tasks", json!({"deadLetters": "tasks-dead"})).await?;
    for n in 0..3 {
        queue.add("a", n).await?;
    }
    sites.follow(&worker, "").await?;

    // No cut of either chain holds these changes.
    from.ok("delete members 7").await?;
    swap_emails(old, [5, 6]).await?;
    queue.acknowledge(&queue.take(1).await?).await?;
    let subscription = json!({"collection": "tasks", "deadLetters": "tasks-dead", "maxAttempts": 9});
    old.put("/admin/v1/subscriptions/tasks", &subscription).expect(200).await?;
    worker.kill()?;
    sites.cut("--full --keep 1ms").await?;
    swap_emails(old, [2, 6]).await?;
    let last = sites.cut("--full --keep 1ms").await?;
    check_eq!(from.cuts().await?.len(), 5, "--keep spares what the standby needs");
    let mut worker = sites.worker("standby")?;
    printed(&worker, &format!("installed backup {last} "), 1).await?;
    ensure!(!worker.stderr().contains("in full"), "{}", worker.stderr());

    to.says("standby promote --from @", "tokens are not copied").await?;
    ensure!(worker.wait_end(HEAL_LIMIT).await?.success());
    for line in ["standby promote --from @", "standby promote --installed"] {
        to.says(line, &format!("already promoted at backup {last} ")).await?;
    }
    from.fails("standby promote --installed --force", "not a standby").await?;
    check_eq!(state(new).await?, state(old).await?);
    check_eq!(to.export("members").await?, from.export("members").await?);
    to.ok("cluster check --indexes").await?;
    for id in 2..7 {
        let email = format!("{id}@example.com");
        set_email(new, 99, &email, 409).await?;
        let path = format!("/v1/members?email={email}");
        check_eq!(new.get(&path).expect(200).await?.json()?, old.get(&path).expect(200).await?.json()?);
    }
    set_email(new, 99, "7@example.com", 201).await?;
    new.put("/v1/members/8", &json!({})).key("once").expect(201).await?;
    let before = new.get("/v1/members/1").expect(200).await?.etag()?;
    let after = new.put("/v1/members/1", &json!({})).expect(200).await?.etag()?;
    ensure!(parse_etag(&after) > parse_etag(&before), "versions went backwards");
    check_eq!(new.get("/admin/v1/subscriptions/tasks").expect(200).await?.json()?["maxAttempts"], 9);
    check_eq!(numbers(&Queue::at(new, "tasks").take(2).await?), [1, 2]);
    from.says("backup run --to @ --keep 1ms", "deleted chain").await?;
    to.fails("standby run --from @", "nothing was changed").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kill_inside_a_cut_leaves_every_transfer_whole() -> Result<()> {
    let mut sites = Sites::start().await?;
    let (old, new) = (&sites.primary.http(), &sites.standby.http());
    for id in 0..ACCOUNTS {
        old.put(&format!("/v1/users/{id}"), &json!({"balance": 100})).expect(201).await?;
    }
    sites.cut("").await?;
    let mut worker = sites.worker("standby")?;
    printed(&worker, "installed backup 1 ", 1).await?;
    // Large documents divide the cut into several batches.
    let (text, mut transfers) = ("x".repeat(600_000), 0);
    let mut transfer = async || {
        transfers += 1;
        let add = |id: usize, amount: i64| json!({"collection": "users", "id": (id % ACCOUNTS).to_string(), "add": {"balance": amount}});
        let ops = json!({"ops": [add(transfers, -7), add(transfers * 2 + 1, 7)]});
        if transfers % ACCOUNTS != (transfers * 2 + 1) % ACCOUNTS {
            old.post("/v1:transact", &ops).expect(200).await?;
        }
        anyhow::Ok(())
    };
    for id in 0..4 {
        old.put(&format!("/v1/users/large-{id}"), &json!({"text": text})).expect(201).await?;
        for _ in 0..10 {
            transfer().await?;
        }
    }
    let stop = Breakpoint::set(&sites.standby.nodes[0], "page-installed")?;
    let busy = async {
        for _ in 0..1000 {
            transfer().await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        cut = sites.cut("") => drop(cut?),
        result = busy => result?,
    }
    ensure!(stop.hit_during(tokio::time::sleep(HEAL_LIMIT)).await, "nothing was installed");
    worker.kill()?;
    sites.primary.nodes[0].kill()?;
    sites.standby.nodes[0].kill()?;
    sites.standby.nodes[0].launch().await?;
    sites.standby.wait_whole(HEAL_LIMIT).await?;

    check_eq!(sites.status().await?["state"], "installing");
    sites.to.fails("standby promote --installed", "only partly installed").await?;
    sites.to.says("standby promote --from @", "promoted at backup 2").await?;
    let paths: Vec<_> = (0..ACCOUNTS).map(|id| format!("/v1/users/{id}")).collect();
    let accounts = try_join_all(paths.iter().map(|path| new.document(path))).await?;
    let balances: Vec<_> =
        accounts.iter().flatten().filter_map(|account| account["balance"].as_i64()).collect();
    check_eq!(balances.iter().sum::<i64>(), 100 * ACCOUNTS as i64);
    ensure!(balances.iter().any(|&balance| balance != 100), "no transfer arrived");
    check_eq!(new.get("/v1/users:count").expect(200).await?.json()?["count"], ACCOUNTS + 4);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_change_of_chains_and_an_interrupted_promotion_resume() -> Result<()> {
    let mut sites = Sites::start().await?;
    sites.from.ok("put users gone {}").await?;
    sites.cut("").await?;
    let mut worker = sites.worker("standby")?;
    printed(&worker, "installed backup 1 ", 1).await?;
    sites.from.ok("delete users gone").await?;
    sites.from.ok("put users new {}").await?;
    interrupt(&mut sites.primary, &sites.from, "backup run --to @ --full", "changes-read").await?;
    sites.follow(&worker, "").await?;
    ensure!(!worker.stderr().contains("in full"), "{}", worker.stderr());

    interrupt(&mut sites.standby, &sites.to, "standby promote --from @", "versions-raised").await?;
    until(HEAL_LIMIT, "the worker to notice the promotion", || async {
        ensure!(worker.stderr().contains("if it is interrupted"));
        Ok(())
    })
    .await?;
    check_eq!(sites.status().await?["state"], "promoting");
    ensure!(!worker.stderr().contains("has been promoted"), "{}", worker.stderr());
    until(HEAL_LIMIT, "doctor to report it", || sites.to.fails("doctor", "standby promote")).await?;
    // The primary is still running.
    sites.cut("").await?;
    let printed = sites.to.says("standby promote --from @", "promoted at backup 2").await?;
    ensure!(printed.contains("warning: the primary has gone on to backup 3"), "{printed}");
    until(HEAL_LIMIT, "doctor to pass", || sites.to.ok("doctor")).await?;
    ensure!(worker.wait_end(HEAL_LIMIT).await?.success());
    check_eq!(sites.to.export("users").await?, sites.from.export("users").await?);

    // No cut needs the changes between two chains, but `verify` covers them too.
    sites.from.ok("backup verify --from @ --deep").await?;
    let chain = sites.from.cuts().await?[1]["chain"].as_str().context("no chain")?.to_owned();
    fs::remove_dir_all(sites.from.backup.join(chain).join("bridge"))?;
    sites.from.fails("backup verify --from @", "/bridge/").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_cuts_gaps_and_damage() -> Result<()> {
    let sites = Sites::start().await?;
    let Sites { from, to, .. } = &sites;
    let (old, new) = (&sites.primary.http(), &sites.standby.http());
    from.ok("put users gone {}").await?;
    sites.cut("--one-off").await?;
    let mut worker = sites.worker("standby")?;
    printed(&worker, "installed backup 1 ", 1).await?;
    let log = worker.stderr();
    let url = log.lines().find_map(|line| line.strip_prefix("metrics: ")?.strip_suffix("/metrics"));
    let metrics = Http::new(url.context("no URL")?)?;
    let lag = async || {
        let page = String::from_utf8(metrics.get("/metrics").expect(200).await?.body)?;
        crate::manual::ensure_metrics_are_documented(&page)?;
        let value = page.lines().find_map(|line| line.strip_prefix("borough_standby_lag_seconds "));
        anyhow::Ok(value.context("no lag")?.parse::<f64>()?)
    };
    let first = lag().await?;
    until(HEAL_LIMIT, "a rising lag", || async {
        ensure!(lag().await? > first + 0.2);
        Ok(())
    })
    .await?;

    // The primary has stopped recording, so nothing lists this removal.
    from.ok("delete users gone").await?;
    let queue = Queue::new(old, "timers", json!({})).await?;
    from.ok("put timers a {} --ttl 2s").await?;
    sites.follow(&worker, "").await?;
    ensure!(worker.stderr().contains("is loaded in full"), "{}", worker.stderr());
    ensure!(!to.ok("collection list").await?.contains("~previous"));
    ensure!(worker.terminate(HEAL_LIMIT).await?.success());

    until(HEAL_LIMIT, "the expiry", || old.get("/v1/timers/a").expect(404)).await?;
    queue.add("late", 1).await?;
    sites.cut("").await?;
    let chain =
        from.cuts().await?.last().context("no cut")?["chain"].as_str().context("no chain")?.to_owned();
    for file in fs::read_dir(from.backup.join(chain).join("changes"))? {
        fs::write(file?.path(), "damaged")?;
    }
    to.fails("standby promote --from @", "--installed").await?;
    let status = sites.status().await?;
    check_eq!(json!([status["state"], status["cut"], status["newestCut"]]), json!(["installed", 2, 3]));
    to.says("standby promote --installed", "promoted at backup 2").await?;
    for path in ["/v1/users/gone", "/v1/timers/late"] {
        new.get(path).expect(404).await?;
    }
    let queue = Queue::at(new, "timers");
    for kind in ["borough.document.created", "borough.document.expired"] {
        let items = queue.take(1).await?;
        check_eq!(each(&items, "/event/type"), [kind]);
        queue.acknowledge(&items).await?;
    }
    check_eq!(queue.backlog("events").await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_is_behind_gets_every_cut_before_the_damage() -> Result<()> {
    let sites = Sites::start().await?;
    let Sites { from, to, .. } = &sites;
    sites.cut("").await?;
    let mut worker = sites.worker("standby")?;
    printed(&worker, "installed backup 1 ", 1).await?;
    worker.kill()?;
    for cut in 2..=7 {
        from.ok(&format!("put users {cut} {{}}")).await?;
        sites.cut("").await?;
    }
    let chain = from.cuts().await?[0]["chain"].as_str().context("no chain")?.to_owned();
    for file in fs::read_dir(from.backup.join(chain).join("changes"))? {
        let file = file?;
        if file.file_name().to_string_lossy().starts_with("000006.") {
            fs::remove_file(file.path())?;
        }
    }
    to.fails("standby promote --from @", "000006.").await?;
    check_eq!(sites.status().await?["cut"], 5);

    fs::remove_dir_all(&from.backup)?;
    to.says("standby status --from @", "installed backup 5 ").await?;
    to.fails("standby promote --from @", "--installed").await?;
    Box::pin(role_and_lag_show_without_a_worker(&sites)).await?;
    let printed = to.says("standby promote --installed", "promoted at backup 5").await?;
    ensure!(printed.contains("warning: this cannot be undone"), "{printed}");
    check_eq!(to.ok("count users").await?.trim(), "4");
    to.says("standby promote --from @", "already promoted at backup 5").await?;
    check_eq!(sites.standby.nodes[0].metric("borough_cluster_standby").await?, Some(0.0));

    // Now it can be backed up, and those backups are not the ones that it followed.
    to.ok("backup run --to @").await?;
    to.fails("standby promote --from @", "other backups").await.map(drop)
}

async fn role_and_lag_show_without_a_worker(Sites { standby, to, .. }: &Sites) -> Result<()> {
    let report =
        until(HEAL_LIMIT, "a warning", || to.says("doctor", "the standby's last complete backup is")).await?;
    ensure!(report.contains("backups: standby of cluster "), "{report}");
    to.says("cluster status", "installed backup 5; lag ").await?;
    for path in ["/admin/v1/cluster", "/admin/v1/cluster?source=router"] {
        let status = standby.http().get(path).expect(200).await?.json()?["standby"].take();
        ensure!(status["cut"] == 5 && status["lagSeconds"].as_f64() > Some(1.0), "{status}");
    }
    check_eq!(standby.nodes[0].metric("borough_cluster_standby").await?, Some(1.0));
    ensure!(standby.nodes[0].metric("borough_cluster_standby_lag_seconds").await? > Some(1.0));
    let refusal = to.fails("get users 2", "belongs to a standby").await?;
    ensure!(!refusal.contains("no response"), "{refusal}");
    Shell::new(standby, "copy").fails("backup run --to @", "is a standby").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collection_that_the_primary_is_restoring_is_reported_as_missing() -> Result<()> {
    const NOTICE: &str = "lacks collection users, because of a restore on the primary";
    let mut sites = Sites::start().await?;
    sites.from.ok("put users 1 {}").await?;
    sites.cut("").await?;
    let worker = sites.worker("standby")?;
    printed(&worker, "installed backup 1 ", 1).await?;
    interrupt(&mut sites.primary, &sites.from, "restore --from @ --replace", "page-installed").await?;
    for _ in 0..2 {
        sites.follow(&worker, "").await?;
    }
    check_eq!(worker.stderr().matches(NOTICE).count(), 1, "{}", worker.stderr());
    // It has no collection that could refuse.
    sites.to.fails("export --all", "is a standby").await?;
    sites.to.says("standby promote --from @", NOTICE).await?;
    sites.to.ok("restore --from @ --cut 1 --collection users").await?;
    sites.to.ok("get users 1").await.map(drop)
}
