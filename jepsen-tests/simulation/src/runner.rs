//! Many schedules, each in a process of its own, a few at a time.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::Context as _;
use clap::{Parser, ValueEnum as _};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::cluster::{self, Outcome};
use crate::schedule::{Scene, Schedule, Size};
use crate::{CHILD, system, trace};

/// Where temporary files cost no disk.
const MEMORY_DIR: &str = "/dev/shm";

/// Runs schedules; a failing seed repeats exactly.
#[derive(Debug, Clone, Parser)]
pub struct Options {
    /// One seed, or the first and the last, such as 1..2000.
    #[arg(long, default_value = "1..100", value_parser = seeds)]
    seeds: (u64, u64),
    /// Schedules at once; as many as there are processors unless set.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: Option<u16>,
    /// Tells every event on standard error, and the nodes' own log as RUST_LOG says.
    #[arg(long)]
    trace: bool,
    /// Disks acknowledge each flush of the log before they have written it: a simulation that finds nothing wrong with that is broken.
    #[arg(long)]
    lying_disks: bool,
    /// Turns `raft.lease-reads` on, and lets the nodes' clocks drift as far as leases allow.
    #[arg(long)]
    lease_reads: bool,
    /// Lets the nodes vouch for the clients' reads, as they do for an embedded router.
    #[arg(long)]
    vouch: bool,
    /// Plays scripted faults that test a lease or a vouch, instead of random ones.
    #[arg(long, value_enum, conflicts_with_all = ["lease_reads", "vouch"])]
    scene: Option<Scene>,
    /// Cuts the power of all hosts at once, several times, instead of causing random faults.
    #[arg(long, conflicts_with_all = ["lease_reads", "vouch", "scene"])]
    blackouts: bool,
    /// Lets replicas fall behind, and kills nodes when `doctor` allows it, instead of causing random faults.
    #[arg(long, conflicts_with_all = ["lease_reads", "vouch", "scene", "blackouts"])]
    takeovers: bool,
    /// Loses two of seven nodes for good under transactions, and revives their shards.
    #[arg(long, conflicts_with_all = ["lease_reads", "vouch", "scene", "blackouts", "takeovers", "nodes"])]
    revivals: bool,
    /// Runs so many nodes, with about as many shards, instead of three to five.
    #[arg(long, value_parser = clap::value_parser!(u16).range(5..=100))]
    #[arg(conflicts_with_all = ["scene", "blackouts", "takeovers"])]
    nodes: Option<u16>,
    /// Starts with three nodes and one shard, which splits by itself when the other nodes join.
    #[arg(long, requires = "nodes")]
    growth: bool,
    /// Tells the outcome of each seed as a line of JSON.
    #[arg(long)]
    json: bool,
}

impl Options {
    /// The flags that change what a seed does.
    fn flags(&self) -> Vec<String> {
        let switches = [
            (self.lying_disks, "--lying-disks"),
            (self.lease_reads, "--lease-reads"),
            (self.vouch, "--vouch"),
            (self.blackouts, "--blackouts"),
            (self.takeovers, "--takeovers"),
            (self.revivals, "--revivals"),
            (self.growth, "--growth"),
        ];
        let switches = switches.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned());
        let scene = self.scene.and_then(|scene| scene.to_possible_value());
        let scene = scene.map(|scene| format!("--scene={}", scene.get_name()));
        switches.chain(scene).chain(self.nodes.map(|nodes| format!("--nodes={nodes}"))).collect()
    }

    fn schedule(&self, seed: u64) -> Schedule {
        match self.scene {
            Some(scene) => Schedule::of_scene(seed, scene),
            None if self.blackouts => Schedule::of_blackouts(seed),
            None if self.takeovers => Schedule::of_takeovers(seed),
            None if self.revivals => Schedule::of_loss(seed),
            None => {
                let size = self.nodes.map(usize::from);
                let size = size.map_or(Size::Small, if self.growth { Size::GrowingTo } else { Size::Nodes });
                Schedule::of_size(seed, size).with_reads(self.lease_reads, self.vouch)
            }
        }
    }
}

fn seeds(text: &str) -> Result<(u64, u64), String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    match text.split_once("..") {
        Some((first, last)) => {
            let (first, last) = (number(first)?, number(last.trim_start_matches('='))?);
            if first > last { Err(format!("{first} is above {last}")) } else { Ok((first, last)) }
        }
        None => number(text).map(|seed| (seed, seed)),
    }
}

/// What schedules have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shown {
    Nothing,
    Violation,
    /// A schedule could not be run or judged.
    Unknown,
}

/// The process of one schedule.
pub fn run_child(options: &Options) -> anyhow::Result<Shown> {
    let seed = options.seeds.0;
    if options.trace {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let shown = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
        shown.with_writer(std::io::stderr).init();
    }
    trace::begin(options.trace);
    // Lying disks break what the nodes assert, and the run must go on to show that writes are lost.
    if !options.lying_disks {
        stop_on_panic(seed);
    }
    // A thread that has drawn no random number yet: whether there is a log to be told must not matter.
    let simulation = std::thread::scope(|scope| {
        let run = || {
            system::seed(seed);
            cluster::run(options.schedule(seed), options.lying_disks)
        };
        scope.spawn(run).join()
    });
    let outcome = simulation.map_err(|_| anyhow::anyhow!("the simulation panicked"))??;
    println!("{}", serde_json::to_string(&outcome)?);
    Ok(if outcome.violations.is_empty() { Shown::Nothing } else { Shown::Violation })
}

/// Ends the schedule with a violation as soon as a task panics. Otherwise tokio would catch the panic, and the
/// node's next restart would hide it.
fn stop_on_panic(seed: u64) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if tokio::task::try_id().is_some() {
            let violations = vec![format!("a task {panic}")];
            println!("{}", json!(Outcome { seed, violations, ..Outcome::default() }));
            std::process::exit(1);
        }
    }));
}

/// All schedules.
pub fn run(options: &Options) -> anyhow::Result<Shown> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = options.jobs.map_or(processors, usize::from);
    let (first, last) = options.seeds;
    let seeds = Mutex::new(first..=last);
    let totals = Mutex::new(Totals::default());
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let Some(seed) = seeds.lock().next() else { return };
                    match run_one(seed, options) {
                        Ok(outcome) => totals.lock().take(&outcome, options),
                        Err(error) => totals.lock().broke(seed, &error, options),
                    }
                }
            });
        }
    });
    let totals = totals.into_inner();
    let minutes = begun.elapsed().as_secs_f64() / 60.0;
    eprintln!(
        "{} schedules, {:.0} a minute; {:.0} simulated minutes, {} calls answered, {} of unknown outcome, {} faults; {} undecided; {} not run; {} failed",
        totals.schedules,
        totals.schedules as f64 / minutes,
        totals.simulated_ms as f64 / 60_000.0,
        totals.calls_ok,
        totals.calls_unknown,
        totals.faults,
        totals.undecided,
        totals.broken,
        totals.failed,
    );
    Ok(match (totals.failed, totals.broken + totals.undecided) {
        (0, 0) => Shown::Nothing,
        (0, _) => Shown::Unknown,
        _ => Shown::Violation,
    })
}

#[derive(Default)]
struct Totals {
    schedules: u64,
    failed: u64,
    /// The simulation itself failed.
    broken: u64,
    undecided: u64,
    simulated_ms: u64,
    calls_ok: usize,
    calls_unknown: usize,
    faults: usize,
}

impl Totals {
    fn broke(&mut self, seed: u64, error: &anyhow::Error, options: &Options) {
        self.broken += 1;
        tell(options, &json!({"seed": seed, "error": format!("{error:#}")}));
        eprintln!("seed {seed}: the simulation itself failed: {error:#}");
        repeat(seed, options);
    }

    fn take(&mut self, outcome: &Outcome, options: &Options) {
        self.schedules += 1;
        self.simulated_ms += outcome.simulated_ms;
        self.calls_ok += outcome.calls_ok;
        self.calls_unknown += outcome.calls_unknown;
        self.faults += outcome.faults;
        self.undecided += u64::from(outcome.undecided);
        tell(options, &json!(outcome));
        if !outcome.violations.is_empty() {
            self.failed += 1;
            eprintln!("seed {}: {}", outcome.seed, outcome.violations.join("\n  "));
            repeat(outcome.seed, options);
        }
    }
}

fn tell(options: &Options, outcome: &Value) {
    if options.json {
        // Whoever reads may have gone.
        let _gone = writeln!(std::io::stdout(), "{outcome}");
    }
}

fn repeat(seed: u64, options: &Options) {
    let flags = [options.flags(), vec!["--trace".to_owned()]].concat().join(" ");
    eprintln!("  repeat it: cargo run --release -p borough-simulation -- --seeds {seed} {flags}");
}

fn run_one(seed: u64, options: &Options) -> anyhow::Result<Outcome> {
    let parent = PathBuf::from(MEMORY_DIR);
    let parent = if parent.is_dir() { parent } else { std::env::temp_dir() };
    let dir = tempfile::Builder::new().prefix("borough-simulation-").tempdir_in(parent.canonicalize()?)?;
    let mut child = Command::new(std::env::current_exe()?);
    child.args(["--seeds", &seed.to_string()]);
    child.args(options.flags());
    child.args(options.trace.then_some("--trace"));
    // Relative paths: no message may depend on where the files happen to be.
    child.env(CHILD, "1").current_dir(dir.path());
    child.stdin(Stdio::null()).stdout(Stdio::piped());
    child.stderr(if options.trace { Stdio::inherit() } else { Stdio::piped() });
    let output = child.output().context("start the process of a schedule")?;
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(text.trim()).with_context(|| {
        let told = String::from_utf8_lossy(&output.stderr);
        format!("{}: {}", output.status, told.lines().rev().take(12).collect::<Vec<_>>().join(" | "))
    })
}
