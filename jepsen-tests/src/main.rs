//! `jepsen-tests`: runs a workload under faults on a cluster of real processes, and judges what was answered.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use jepsen_tests::cluster::process::start_in_own_groups;
use jepsen_tests::failover::{self, Failover};
use jepsen_tests::nemesis::{EMBEDDED, Nemesis};
use jepsen_tests::runner::{
    Engine, Piece, Plan, Report, Verdict, check_file, list, matrix, rotation, run, run_all, select, table,
    unmatched,
};
use jepsen_tests::say;
use jepsen_tests::workload::{Through, Workload};
use tokio::signal::unix::{SignalKind, signal};

/// A week.
const SECONDS_MAX: u64 = 7 * 24 * 3600;
/// Exit code after SIGINT, SIGTERM or SIGHUP.
const INTERRUPTED: u8 = 130;

/// Chaos runs against real borough processes.
///
/// Exit codes: 0 all passed or skipped; 1 a guarantee was violated; 2 the harness failed (inconclusive);
/// 130 interrupted.
#[derive(Debug, Parser)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Example:\n  jepsen-tests --workload register --nemesis kill-leader,partition-one-way --seconds 60 --seed 7"
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run every workload under every nemesis and print a summary table
    All(AllArgs),
    /// Kill leaders repeatedly and measure how long their shards are unavailable
    Failover(FailoverArgs),
    /// Check the history of an earlier run
    Check(CheckArgs),
}

#[derive(Debug, Args)]
struct Common {
    /// Duration of one round of faults. A run takes more rounds if too few faults or requests succeeded
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// Random seed for the fault schedule and the workload
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Parent directory for each run's logs and history
    #[arg(long, value_name = "DIR")]
    artefacts: Option<PathBuf>,
    /// Storage engine of the nodes, `sled` or `fjall`
    #[arg(long, value_parser = engine)]
    engine: Option<Engine>,
    /// Create the cluster with --start-small: one shard, which splits when nodes outnumber the replicas
    #[arg(long)]
    start_small: bool,
    /// Turn `raft.lease-reads` on. `clock-drift` then stays within what leases allow
    #[arg(long)]
    lease_reads: bool,
    /// Run a router inside each node, and call those
    #[arg(long)]
    embedded_router: bool,
    /// Call through the client crate instead of REST
    #[arg(long)]
    client: bool,
    /// Call the nodes directly through the client crate, bypassing the routers
    #[arg(long, conflicts_with = "client")]
    direct: bool,
    /// Another build of borough for the `upgrade` nemesis (default: JEPSEN_OTHER_BIN). See jepsen-tests/other-build
    #[arg(long, value_name = "FILE")]
    other_binary: Option<PathBuf>,
    /// Enable a planted bug on all nodes to test the harness. Needs the `defects` feature; see node/storage/src/fault/defect.rs
    #[arg(long, value_name = "NAME")]
    defect: Option<String>,
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Workload to run (see --list)
    #[arg(long, value_parser = workload, required_unless_present = "list")]
    workload: Option<Workload>,
    /// Faults to inject (see --list). Several comma-separated nemeses run concurrently
    #[arg(long, value_parser = nemesis, value_delimiter = ',', default_value = "none")]
    nemesis: Vec<Nemesis>,
    /// Number of nodes (default: 3, or as many as the nemesis needs)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=15))]
    nodes: Option<u8>,
    /// Number of shards
    #[arg(long, default_value_t = 8, conflicts_with = "start_small", value_parser = clap::value_parser!(u32).range(1..=64))]
    shards: u32,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..=500))]
    concurrency: u64,
    /// Target requests per second across all clients
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Number of routers (default: 2, or one in each zone)
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    routers: Option<u8>,
    /// Show workloads and nemeses
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
struct CheckArgs {
    /// Workload, if the history does not name one
    #[arg(long, value_parser = workload)]
    workload: Option<Workload>,
    /// The run's `history.jsonl`
    history: PathBuf,
}

/// Exit codes: 0 the 99th percentile is within two election timeouts; 1 it is not, or the cluster did not come back;
/// 130 interrupted.
#[derive(Debug, Args)]
struct FailoverArgs {
    /// Number of kills
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    kills: u32,
    /// Random seed for which leader is killed, and when
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=15))]
    nodes: u8,
    /// Number of shards
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    shards: u32,
    /// The nodes' longest election timeout, in milliseconds
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(200..))]
    election_timeout_ms: u64,
    /// Storage engine of the nodes, `sled` or `fjall`
    #[arg(long, value_parser = engine)]
    engine: Option<Engine>,
    /// Directory for `failover.jsonl` (one line per kill) and `failover.txt`
    #[arg(long, value_name = "DIR", default_value = "target/jepsen/failover")]
    artefacts: PathBuf,
}

#[derive(Debug, Args)]
struct AllArgs {
    /// Only runs whose WORKLOAD/NEMESIS contains one of these
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Only this share of the runs, such as 2/3 for the second third
    #[arg(long, value_name = "NUMBER/COUNT", default_value = "1/1")]
    piece: Piece,
    /// Run each nemesis once, with a workload and a kind of client that the seed picks. A skipped run is a failure
    #[arg(long, conflicts_with_all = ["client", "direct"])]
    rotate: bool,
    #[command(flatten)]
    common: Common,
}

impl Common {
    fn through(&self) -> Through {
        match (self.client, self.direct) {
            (_, true) => Through::Direct,
            (true, false) => Through::Client,
            (false, false) => Through::Rest,
        }
    }

    /// The plan with what is asked of every run.
    fn asked_of(&self, plan: Plan) -> Plan {
        let plan = if self.start_small { plan.starting_small() } else { plan };
        Plan {
            artefacts: self.artefacts.clone(),
            engine: self.engine,
            lease_reads: self.lease_reads,
            other_binary: self.other_binary.clone(),
            defect: self.defect.clone(),
            through: self.through(),
            embedded_router: self.embedded_router,
            ..plan
        }
    }
}

fn workload(name: &str) -> Result<Workload, String> {
    Workload::named(name).ok_or_else(|| "see --list".to_owned())
}

fn nemesis(name: &str) -> Result<Nemesis, String> {
    Nemesis::named(name).ok_or_else(|| "see --list".to_owned())
}

fn engine(name: &str) -> Result<Engine, String> {
    Engine::named(name).ok_or_else(|| "sled or fjall".to_owned())
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    match &cli.command {
        // It starts nothing that would have to be ended: signals end it as they do any program.
        Some(Command::Check(args)) => check(args),
        _ => drive(cli),
    }
}

#[tokio::main]
async fn drive(cli: Cli) -> ExitCode {
    start_in_own_groups();
    // What is dropped kills its processes: a run that is interrupted leaves none behind.
    tokio::select! {
        code = Box::pin(carry_out(cli)) => code,
        () = interrupted() => {
            eprintln!("interrupted");
            ExitCode::from(INTERRUPTED)
        }
    }
}

/// Ends with the first SIGINT or SIGTERM, or when the terminal is closed.
async fn interrupted() {
    let (terminate, hang_up) = (signal(SignalKind::terminate()), signal(SignalKind::hangup()));
    let (Ok(mut terminate), Ok(mut hang_up)) = (terminate, hang_up) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
    }
}

async fn carry_out(cli: Cli) -> ExitCode {
    match cli.command {
        Some(Command::All(args)) => Box::pin(run_matrix(args)).await,
        Some(Command::Check(args)) => check(&args),
        Some(Command::Failover(args)) => measure(args).await,
        None => {
            let Some(workload) = cli.run.workload.filter(|_| !cli.run.list) else {
                return told(say(list()), 0);
            };
            let report = run(&plan(workload, cli.run)).await;
            told(say(&report), Report::exit_code(&[report]))
        }
    }
}

async fn run_matrix(AllArgs { only, piece, rotate, common }: AllArgs) -> ExitCode {
    let unmatched = unmatched(&only);
    if !unmatched.is_empty() {
        eprintln!("no run's WORKLOAD/NEMESIS contains any of {unmatched:?}; see --list");
        return ExitCode::from(2);
    }
    let (length, settings) = (Duration::from_secs(common.seconds), |plan| common.asked_of(plan));
    let plans = if rotate {
        rotation(length, common.seed, settings)
    } else {
        matrix(length, common.seed).map(settings).collect()
    };
    let plans = select(plans, &only, piece);
    let notes: String = plans
        .iter()
        .filter(|plan| common.embedded_router && !plan.embedded_router)
        .map(|plan| format!("\n{} used separate routers: {EMBEDDED}", plan.name()))
        .collect();
    let reports = run_all(plans.into_iter()).await;
    let written = say(format_args!("\n{}{notes}", table(&reports)));
    let code = Report::exit_code(&reports);
    if code == 0 && rotate && reports.iter().any(|report| matches!(report.verdict, Verdict::Skipped(_))) {
        eprintln!("the only run of a nemesis was skipped");
        return ExitCode::from(2);
    }
    told(written, code)
}

/// A success that could not be written was not told: then the harness has failed.
fn told(written: bool, code: u8) -> ExitCode {
    ExitCode::from(if written || code != 0 { code } else { 2 })
}

/// `dir`, or the first of `dir.2`, `dir.3`… that is not there.
fn fresh(dir: &std::path::Path) -> PathBuf {
    let mut dirs = (1_u32..).map(|number| match number {
        1 => dir.to_owned(),
        _ => dir.with_extension(number.to_string()),
    });
    dirs.find(|dir| !dir.exists()).unwrap_or_else(|| dir.to_owned())
}

async fn measure(args: FailoverArgs) -> ExitCode {
    let wanted = Failover {
        kills: args.kills,
        seed: args.seed,
        nodes: usize::from(args.nodes),
        shards: args.shards,
        election_timeout: Duration::from_millis(args.election_timeout_ms),
        engine: args.engine,
        dir: fresh(&args.artefacts.join(format!("seed-{}", args.seed))),
    };
    match Box::pin(failover::run(&wanted)).await {
        Ok(summary) => told(say(&summary), u8::from(!summary.passed())),
        Err(error) => {
            eprintln!("{error:#}");
            let broken = error.downcast_ref::<failover::NotHealed>().is_some();
            ExitCode::from(if broken { 1 } else { 2 })
        }
    }
}

fn check(args: &CheckArgs) -> ExitCode {
    match check_file(args.workload, &args.history) {
        Ok((verdict, code)) => told(say(verdict), code),
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}

fn plan(workload: Workload, args: RunArgs) -> Plan {
    let common = args.common;
    let plan = Plan::new(workload, args.nemesis, Duration::from_secs(common.seconds), common.seed);
    common.asked_of(Plan {
        nodes: args.nodes.map_or(plan.nodes, usize::from),
        shards: args.shards,
        callers: args.concurrency,
        rate: f64::from(args.rate),
        routers: args.routers.map_or(plan.routers, usize::from),
        ..plan
    })
}
