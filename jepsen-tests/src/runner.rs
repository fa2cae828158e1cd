//! One run: a cluster, its load, its faults, its history, and the verdict; everything is kept in one directory.

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::future::OptionFuture;
use rand::RngExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::prober::Prober;
use crate::checker::{self, epoch};
use crate::cluster::{Cluster, LEASE_READS, Options, Preload};
use crate::cluster::{indexes, replicas};
use crate::nemesis::{Director, Nemesis, zones};
use crate::record::{
    Found, Record, Recorder, add_found, calls, found_in, strayed_in, tools, workload_of, write_edn,
};
use crate::workload::{CHANGES_BYTES_MAX, Site, Workload, combined};

mod backups;
mod cache;
mod clock;
mod judge;
pub mod matrix;
mod plan;
pub mod prober;
mod quota;
mod report;
pub mod rotation;
pub mod timeline;

use backups::Backups;
use clock::Clocks;
pub use matrix::{Piece, matrix, run_all, select, unmatched};
pub use plan::{Engine, Plan};
pub use report::{Report, Verdict, table};
pub use rotation::rotation;

/// Transactions, for Elle.
const ELLE: &str = "elle.edn";
/// A directory with a file for each register, for Knossos.
const KNOSSOS: &str = "knossos";

/// For calls under way to end: longer than any caller waits.
const CALLS_LIMIT: Duration = Duration::from_secs(60);

/// Runs a plan for a test, and returns the directory of its artefacts.
///
/// # Errors
/// Unless the run passes. The directory is then kept.
pub async fn plan_passes(plan: Plan) -> anyhow::Result<tempfile::TempDir> {
    let artefacts = tempfile::tempdir()?;
    let plan = Plan { artefacts: Some(artefacts.path().to_owned()), ..plan };
    let report = Box::pin(run(&plan)).await;
    println!("{report}");
    match report.verdict {
        Verdict::Passed => Ok(artefacts),
        // Other systems do not bind all of 127.0.0.0/8.
        Verdict::Skipped(_) if !cfg!(target_os = "linux") => Ok(artefacts),
        Verdict::Skipped(_) | Verdict::Violation(_) | Verdict::Broken(_) => {
            bail!("{report}\nkept: {}", artefacts.keep().display())
        }
    }
}

/// Why a run is no pass.
enum Failure {
    /// The product broke a promise.
    Violation(anyhow::Error),
    /// The harness could not do what it should.
    Harness(anyhow::Error),
}

/// What a run has shown so far.
#[derive(Debug, Default)]
struct Seen {
    records: Vec<Record>,
    faults: usize,
    /// Faults that could not be made, and why.
    missed: Vec<String>,
    /// What the checkers said.
    judged: Vec<String>,
}

/// Carries a plan out. What it found is in the report; everything else in the report's directory.
pub async fn run(plan: &Plan) -> Report {
    if let Err(error) = plan.named() {
        return Report::new(plan, Verdict::Broken(format!("{error:#}")), &[], 0, Vec::new(), None);
    }
    if let Some(reason) = plan.skipped() {
        return Report::new(plan, Verdict::Skipped(reason), &[], 0, Vec::new(), None);
    }
    let dir = plan.dir();
    let mut seen = Seen::default();
    let ran = Box::pin(run_in(plan, &dir, &mut seen)).await;
    let verdict = match ran {
        Ok(()) => Verdict::Passed,
        Err(Failure::Violation(error)) => Verdict::Violation(format!("{error:#}")),
        Err(Failure::Harness(error)) => Verdict::Broken(format!("{error:#}")),
    };
    let found = match &verdict {
        Verdict::Violation(told) => Some((Found::Violation, told)),
        Verdict::Broken(told) => Some((Found::Broken, told)),
        Verdict::Passed | Verdict::Skipped(_) => None,
    };
    let history = dir.join("history.jsonl");
    if let Some((found, told)) = found.filter(|_| history.exists())
        && let Err(error) = add_found(&history, found, told)
    {
        eprintln!("append the verdict to {}: {error}", history.display());
    }
    let report = Report::new(plan, verdict, &seen.records, seen.faults, seen.missed, Some(dir.clone()));
    if let Err(error) = report::write(&report, &dir, &seen.records, &seen.judged) {
        eprintln!("write the report into {}: {error:#}", dir.display());
    }
    if report.verdict == Verdict::Passed && std::env::var_os("JEPSEN_KEEP").is_none() {
        remove_data(&dir);
    }
    report
}

/// Data directories are of use only to those who look for a cause.
fn remove_data(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    let data = entries.flatten().filter(|entry| entry.path().is_dir() && entry.file_name() != KNOSSOS);
    for entry in data {
        let _ = std::fs::remove_dir_all(entry.path());
    }
}

async fn run_in(plan: &Plan, dir: &Path, seen: &mut Seen) -> Result<(), Failure> {
    let harness = Failure::Harness;
    std::fs::create_dir_all(dir)
        .with_context(|| format!("make {}", dir.display()))
        .and_then(|()| report::write_command(plan, dir))
        .map_err(harness)?;
    let clocks = Clocks::now();
    let mut cluster =
        Cluster::start(options(plan, dir)).await.context("start the cluster").map_err(harness)?;
    let recorder = Recorder::of_workload(plan.workload.name(), &dir.join("history.jsonl"));
    let recorder = recorder.context("create the history").map_err(harness)?;
    let mut sites = Vec::new();
    for part in plan.workload.parts() {
        let site = Site::prepare(part, &cluster, plan.through, recorder.clone(), plan.callers, plan.seed);
        sites.push(site.await.context("prepare the workload").map_err(harness)?);
    }
    let director = Director::new(recorder.clone(), plan.other_binary(), plan.interrupts_transactions());
    let pressure =
        OptionFuture::from(cache::overflows(plan).then(|| Box::pin(cache::Pressure::prepare(&cluster))));
    let pressure = pressure.await.transpose().context("fill the caches").map_err(harness)?;
    let exceeded = OptionFuture::from(pressure.as_ref().map(|pressure| Box::pin(pressure.until_exceeded())));
    let lived = tokio::select! {
        lived = Box::pin(live(plan, &mut cluster, &sites, &director)) => lived,
        Some(error) = exceeded => Err(Failure::Violation(error)),
    };
    is_broken_on_purpose(plan, dir).map_err(harness)?;
    seen.faults = director.injected();
    seen.missed = director.failures();
    let equal = match lived {
        Ok(()) => compare(&mut cluster, &director).await.map(Some),
        Err(_) => Ok(None),
    };
    let crashed = crashed(&mut cluster);
    recorder.strayed(Clocks::now().strayed_since(clocks));
    let finished = recorder.finish().context("write the history").map_err(harness);
    seen.records = finished?;
    write_history(plan.workload, &seen.records, dir).map_err(harness)?;
    crashed.map_err(Failure::Violation)?;
    // What the harness could not do is told only where nothing shows a violation.
    let mut failed = Vec::new();
    for shown in [lived, judge_equality(equal, plan, seen)] {
        match shown {
            Ok(()) => {}
            Err(Failure::Violation(told)) => return Err(Failure::Violation(told)),
            Err(Failure::Harness(told)) => failed.push(told),
        }
    }
    // Dropped only here: a verdict on what was answered does not need it, its logs do.
    drop(cluster);
    let calls = calls(&seen.records).context("pair the calls of the history").map_err(harness)?;
    let (calls, probes) = epoch::split(calls);
    let judged = [
        judge::judge(plan.workload, &calls, &plan.nemeses, strayed_in(&seen.records)),
        epoch::check(&probes, epoch::membership_changed(&seen.records)),
    ];
    seen.judged.extend(judged.iter().map(ToString::to_string));
    let any = |wanted: fn(&checker::Verdict) -> bool| judged.iter().find(|report| wanted(&report.verdict));
    if let Some(told) = any(|verdict| matches!(verdict, checker::Verdict::Invalid(_))) {
        return Err(Failure::Violation(anyhow::anyhow!("{told}")));
    }
    let faults: Vec<String> = sites.iter().flat_map(|site| site.faults()).collect();
    if !faults.is_empty() {
        return Err(Failure::Violation(anyhow::anyhow!(
            "responses violate the API contract: {}",
            faults.join("; ")
        )));
    }
    if let Some(told) = failed.pop() {
        return Err(Failure::Harness(told));
    }
    if let Some(told) = any(|verdict| matches!(verdict, checker::Verdict::Unknown(_))) {
        return Err(Failure::Harness(anyhow::anyhow!("{told}")));
    }
    if plan.workload.spans_shards() {
        seen.judged.push(format!("transaction recoveries: {}", quota::recoveries(dir).map_err(harness)?));
    }
    quota::check(plan, &calls, &director, dir).map_err(harness)
}

/// Compares the replicas. It reads all there is, so damage that was done to a node may be found, and end it, only now.
async fn compare(cluster: &mut Cluster, director: &Director) -> anyhow::Result<checker::Report> {
    for _ in 0..cluster.nodes.len() {
        match replicas::compare(cluster).await {
            Err(_) if director.revive(cluster).await? => {}
            compared => return compared,
        }
    }
    replicas::compare(cluster).await
}

/// What the comparison of replicas at rest means for the run.
fn judge_equality(
    equal: anyhow::Result<Option<checker::Report>>,
    plan: &Plan,
    seen: &mut Seen,
) -> Result<(), Failure> {
    let Some(equal) = equal.context("compare replicas").map_err(Failure::Violation)? else { return Ok(()) };
    seen.judged.push(equal.to_string());
    let told = anyhow::anyhow!("{equal}");
    match equal.verdict {
        checker::Verdict::Valid => Ok(()),
        checker::Verdict::Invalid(_) => Err(Failure::Violation(told)),
        // One node has nothing to compare with.
        checker::Verdict::Unknown(_) if plan.nodes == 1 => Ok(()),
        checker::Verdict::Unknown(_) => Err(Failure::Harness(told)),
    }
}

/// Log that a shard keeps in runs in which nodes come and go, in bytes: the least that a node can be told.
const PURGE_AFTER_BYTES: u64 = 64 << 10;

fn options(plan: &Plan, dir: &Path) -> Options {
    let mut env = Vec::new();
    if let Some(engine) = plan.engine {
        env.push(("BOROUGH_ENGINE".to_owned(), engine.name().to_owned()));
    }
    if plan.lease_reads {
        env.push((LEASE_READS.to_owned(), "true".to_owned()));
    }
    if cache::overflows(plan) {
        env.push(("BOROUGH_CACHE_BYTES".to_owned(), cache::BYTES_MAX.to_string()));
    }
    env.extend(plan.defect.iter().map(|defect| ("JEPSEN_DEFECT".to_owned(), defect.clone())));
    let reshapes = plan.workload == Workload::Combined;
    if reshapes || plan.start_small || plan.nemeses.iter().any(|nemesis| nemesis.changes_members()) {
        env.push(("BOROUGH_PLACEMENT__SETTLE".to_owned(), "1s".to_owned()));
        // What a run writes is little: newcomers would be sent the log alone, never a snapshot.
        env.push(("BOROUGH_LOG__PURGE_AFTER_BYTES".to_owned(), PURGE_AFTER_BYTES.to_string()));
    }
    // A write fails if its shard is removed before the reply, and `combined` allows that only with faults.
    let removes_early = if reshapes {
        judge::has_faults(&plan.nemeses)
    } else {
        plan.nemeses.iter().any(|nemesis| nemesis.changes_shards())
    };
    if removes_early && !plan.seed.is_multiple_of(2) {
        // Replaced shards are removed within the run, and late requests may find them gone.
        env.push(("BOROUGH_PLACEMENT__KEEP_REPLACED".to_owned(), "3s".to_owned()));
    } else if plan.nemeses.contains(&Nemesis::Purge) {
        // A purge waits for their removal, which by default takes longer than the whole run.
        env.push(("BOROUGH_PLACEMENT__KEEP_REPLACED".to_owned(), "15s".to_owned()));
    }
    if plan.workload == Workload::Queue {
        // Jobs outlive their change records.
        env.push(("BOROUGH_LIMITS__CHANGES_RETENTION".to_owned(), "1s".to_owned()));
    }
    if plan.nemeses.contains(&Nemesis::BitFlip) {
        env.push(("BOROUGH_SCRUB_PERIOD".to_owned(), "1s".to_owned()));
    }
    if plan.workload.takes_backups() {
        env.push(("BOROUGH_LIMITS__CUT_HOLD_MAX".to_owned(), backups::CUT_HOLD_MAX.to_owned()));
    }
    if plan.workload == Workload::Feed {
        env.push(("BOROUGH_LIMITS__CHANGES_BYTES_MAX".to_owned(), CHANGES_BYTES_MAX.to_string()));
    }
    let (mut zones, mut delays) = (Vec::new(), Vec::new());
    if plan.nemeses.contains(&Nemesis::Zones) {
        (zones, delays) = (zones::NAMES.map(str::to_owned).to_vec(), zones::delays(plan.seed));
        let leaders = zones::leader_zones(plan.seed);
        env.extend(leaders.map(|names| ("BOROUGH_PLACEMENT__LEADER_ZONES".to_owned(), names)));
    }
    let journal = plan.needs_journal();
    Options {
        nodes: plan.nodes,
        shards: plan.shards,
        start_small: plan.start_small,
        // Two nodes can hold a quorum only of three replicas.
        replicas: if plan.nodes >= 5 && !plan.nemeses.contains(&Nemesis::PartitionDefinitions) {
            5
        } else {
            3
        },
        env,
        zones,
        delays,
        routers: plan.routers,
        embedded_routers: plan.embedded_routers(),
        links: plan.nemeses.iter().any(|nemesis| nemesis.needs_links()),
        preload: plan.preload().map(|library| Preload { library: library.to_owned(), journal }),
        callers: plan.nemeses.iter().any(|nemesis| nemesis.needs_callers()).then_some(plan.seed),
        dir: Some(dir.to_owned()),
        binary: plan.other_binary().filter(|_| plan.nemeses.contains(&Nemesis::Upgrade)),
        ..Options::default()
    }
}

/// Load and faults, then healing, then the last reads.
async fn live(
    plan: &Plan,
    cluster: &mut Cluster,
    sites: &[Arc<Site>],
    director: &Director,
) -> Result<(), Failure> {
    let prober = Prober::start(cluster, director.recorder.clone());
    let backups = plan.workload.takes_backups().then(|| Backups::new(cluster, plan.workload));
    let backups = backups.transpose().map_err(Failure::Harness)?;
    let combined = sites.iter().find(|site| site.workload == Workload::Combined);
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    // A cache above its limit ends the run by dropping this future.
    let _stop_callers = stop.clone().drop_guard();
    for (number, site) in (0..plan.callers).zip(sites.iter().cycle()) {
        tasks.spawn(call(Arc::clone(site), number, plan.pause(), stop.clone()));
    }
    tasks.close();
    let faults_over = CancellationToken::new();
    let faults = async {
        let directed = quota::inject_until_met(plan, cluster, director).await;
        // Callers go on while it heals: what comes back must come back under load.
        let mut healed = match directed.and_then(|()| logs_survived(plan, cluster)) {
            Ok(()) => director.heal(cluster).await.context("heal"),
            Err(error) => Err(error),
        };
        healed = logs_survived(plan, cluster).and(healed);
        if let Some(site) = combined.filter(|_| healed.is_ok()) {
            combined::wait_for_every_kind_of_write(site).await;
            healed = director.reshape(cluster, plan.seed).await;
        }
        faults_over.cancel();
        healed
    };
    let cuts =
        OptionFuture::from(backups.as_ref().map(|backups| backups.run(&director.recorder, &faults_over)));
    let (healed, cut) = tokio::join!(Box::pin(faults), Box::pin(cuts));
    stop.cancel();
    prober.stop().await;
    let ended = tokio::time::timeout(CALLS_LIMIT, tasks.wait()).await.context("clients did not finish");
    // The violation first: it may be why callers wait.
    healed.map_err(Failure::Violation)?;
    ended.map_err(Failure::Harness)?;
    if let Some(site) = combined {
        Box::pin(combined::audit_source(site, cluster.http())).await.map_err(Failure::Violation)?;
    }
    if plan.workload.spans_shards() {
        indexes::verify(cluster).await.map_err(Failure::Violation)?;
    }
    if let Some((backups, cut)) = backups.zip(cut.transpose().map_err(Failure::Violation)?) {
        let restored = Box::pin(backups.restore(plan, cluster, cut, combined)).await;
        restored.with_context(|| format!("restore cut {cut}")).map_err(Failure::Violation)?;
    }
    for site in sites {
        site.caller(plan.callers).last_reads().await.map_err(Failure::Violation)?;
    }
    Ok(())
}

async fn call(site: Arc<Site>, number: u64, pause: Duration, stop: CancellationToken) {
    let mut caller = site.caller(number);
    while !stop.is_cancelled() {
        caller.step().await;
        let pause = pause.mul_f64(caller.rng.random_range(0.5..1.5));
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Whether a node or router ended that nothing entitled to, or did not end when it was removed.
fn crashed(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.ends_are_explained()?;
    for node in cluster.nodes.iter_mut().filter(|node| node.retired) {
        let Some(pid) = node.pid() else { continue };
        ensure!(node.look_ended(pid)?, "{} was removed but is still running", node.name());
    }
    cluster.ends_are_explained()
}

/// The history in EDN, and what of it Elle and Knossos take.
fn write_history(workload: Workload, records: &[Record], dir: &Path) -> anyhow::Result<()> {
    write_file(records, &dir.join("history.edn"))?;
    match workload {
        Workload::Append | Workload::AppendAcross | Workload::Mixed => {
            write_file(&tools::for_elle(records), &dir.join(ELLE))?
        }
        Workload::Register => {
            let dir = dir.join(KNOSSOS);
            std::fs::create_dir(&dir).with_context(|| format!("make {}", dir.display()))?;
            for (key, records) in tools::for_knossos(records) {
                write_file(&records, &dir.join(format!("{key}.edn")))?;
            }
        }
        Workload::Ttl
        | Workload::Backup
        | Workload::Combined
        | Workload::Set
        | Workload::Counter
        | Workload::Feed
        | Workload::Idempotent
        | Workload::Session
        | Workload::Stale
        | Workload::Scan
        | Workload::Queue
        | Workload::Transfer
        | Workload::Claims
        | Workload::Rules
        | Workload::Indexed => {}
    }
    Ok(())
}

fn write_file(records: &[Record], path: &Path) -> anyhow::Result<()> {
    let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
    write_edn(records, BufWriter::new(file)).with_context(|| format!("write {}", path.display()))
}

/// Whether a node has the defect that it was given.
fn is_broken_on_purpose(plan: &Plan, dir: &Path) -> anyhow::Result<()> {
    let Some(defect) = &plan.defect else { return Ok(()) };
    let told = std::fs::read_to_string(dir.join("node-1.err")).context("read the log of node-1")?;
    ensure!(
        told.contains("a rule is broken on purpose"),
        "the binary has no defect {defect:?}: check the name, and build with the `defects` feature"
    );
    Ok(())
}

/// The workload that a history is to be judged as: the one that it names, which `asked` must not contradict.
fn workload_to_judge(asked: Option<Workload>, records: &[Record]) -> anyhow::Result<Workload> {
    let Some(told) = workload_of(records) else {
        return asked.context("the history does not name its workload: pass --workload");
    };
    let of =
        Workload::named(told).with_context(|| format!("the history names an unknown workload {told:?}"))?;
    if let Some(asked) = asked.filter(|asked| *asked != of) {
        bail!("--workload {}: the history was recorded with {told}", asked.name());
    }
    Ok(of)
}

/// Judges the history in a file as what it says it is, or as `workload` where it says nothing; gives what the checker
/// says, and an exit code.
///
/// # Errors
/// When the file is no history, is one of another workload, or nobody says of which.
pub fn check_file(workload: Option<Workload>, path: &Path) -> anyhow::Result<(String, u8)> {
    if path.extension().is_some_and(|extension| extension == "edn") {
        bail!("{} is for external checkers; pass the history.jsonl beside it", path.display());
    }
    let records = crate::record::read(path).with_context(|| format!("read {}", path.display()))?;
    let workload = workload_to_judge(workload, &records)?;
    let calls = calls(&records).context("pair the calls of the history")?;
    let (calls, probes) = epoch::split(calls);
    let mut judged = vec![judge::judge(workload, &calls, &judge::nemeses_of(&records), strayed_in(&records))];
    let changed = epoch::membership_changed(&records);
    // Earlier histories have none.
    if changed || !probes.is_empty() {
        judged.push(epoch::check(&probes, changed));
    }
    let code = |report: &checker::Report| match report.verdict {
        checker::Verdict::Valid => 0,
        checker::Verdict::Invalid(_) => 1,
        checker::Verdict::Unknown(_) => 2,
    };
    // A violation goes before what could not be decided.
    let codes: Vec<u8> = judged.iter().map(code).collect();
    let code = codes.iter().copied().find(|code| *code == 1).or(codes.iter().copied().max()).unwrap_or(2);
    let mut told: Vec<String> = judged.iter().map(ToString::to_string).collect();
    let code = match found_in(&records) {
        None => code,
        Some((Found::Violation, found)) => {
            told.push(format!("the run itself found: {found}"));
            1
        }
        // What its calls show, they show all the same.
        Some((Found::Broken, why)) => {
            told.push(format!("the harness failed during the run: {why}"));
            if code == 1 { 1 } else { 2 }
        }
    };
    Ok((told.join("\n"), code))
}

/// Where runs are kept unless told.
fn default_artefacts() -> PathBuf {
    PathBuf::from("target/jepsen")
}

/// For tests and the command line: the workloads and nemeses that there are.
pub fn list() -> String {
    let mut lines = vec!["workloads:".to_owned()];
    lines.extend(
        Workload::ALL.iter().map(|workload| format!("  {:<20} {}", workload.name(), workload.about())),
    );
    lines.push("nemeses:".to_owned());
    lines.extend(Nemesis::ALL.iter().map(|nemesis| format!("  {:<20} {}", nemesis.name(), nemesis.about())));
    lines.join("\n")
}

/// A power loss must leave every log readable. A node that finds otherwise sets its log aside and keeps running, which
/// would hide the cause or, after a repair, the whole fault.
fn logs_survived(plan: &Plan, cluster: &Cluster) -> anyhow::Result<()> {
    let loses_power = |nemesis: &Nemesis| matches!(nemesis, Nemesis::PowerLoss | Nemesis::PowerLossAll);
    if plan.nemeses.iter().all(loses_power)
        && let Some(node) = cluster.nodes.iter().find(|node| node.data_dir.join("damaged-log-1").exists())
    {
        bail!("the data directory of {} has a damaged log", node.name());
    }
    Ok(())
}

#[cfg(test)]
mod tests;
