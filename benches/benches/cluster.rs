//! Measures a cluster of real processes on this machine from outside.
//!
//! Run `cargo build --release`, and then `cargo bench -p borough-benches --bench cluster -- NAME`.
//! Processor time is user + system of all processes, from `/proc` (Linux).

#[path = "cluster/counters.rs"]
mod counters;
#[path = "cluster/import.rs"]
mod import;
#[path = "cluster/jobs.rs"]
mod jobs;
#[path = "cluster/recover.rs"]
mod recover;
#[path = "cluster/regions.rs"]
mod regions;
#[path = "cluster/requests.rs"]
mod requests;
#[path = "cluster/standby.rs"]
mod standby;
#[path = "cluster/tenants.rs"]
mod tenants;
#[path = "cluster/usage.rs"]
mod usage;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use borough_benches::load::Load;
use borough_benches::options::Options;
use borough_benches::report::Report;
use borough_benches::service::Service;
use borough_launch::local_cluster::{self, LocalCluster};
use clap::{Args, Parser, Subcommand};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const READY_WITHIN: Duration = Duration::from_secs(120);

/// Measures a local cluster.
#[derive(Debug, Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Given by `cargo bench`.
    #[arg(long, hide = true, global = true)]
    bench: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Processor time and memory of an idle cluster.
    Idle {
        /// How long to watch, in seconds.
        #[arg(long, default_value_t = 30.0)]
        seconds: f64,
    },
    /// CPU time per request for GET, PUT and a 95/5 mix (closed loop).
    Cost {
        /// Duration of each load, in seconds.
        #[arg(long, default_value_t = 10.0)]
        seconds: f64,
        #[arg(long, default_value_t = 64)]
        connections: usize,
        #[arg(long, default_value_t = 10_000)]
        keys: u64,
        #[arg(long, default_value_t = 300)]
        value_bytes: usize,
    },
    /// A light tenant's latency and refusals, alone and beside one that offers a multiple of the peak (open loop).
    Tenants(tenants::Args),
    /// A second cluster as the standby: its first load, its lag under steady writes, and its promotion.
    Standby(standby::Args),
    /// Time to write a backup from one killed node's directory.
    Recover(recover::Args),
    /// Time from when a delayed job is due until a worker has it, while many others wait.
    Jobs(jobs::Args),
    /// Latencies in round trips on three zones with a delay between them, and the share of stale reads that stay local.
    Regions(regions::Args),
    /// Counter updates to large documents, as a transaction and as a batch right after it.
    Counters(counters::Args),
}

#[derive(Debug, Args)]
struct ClusterArgs {
    #[arg(long, global = true, default_value_t = 3)]
    nodes: usize,
    #[arg(long, global = true, default_value_t = local_cluster::SHARDS)]
    shards: u32,
    /// `sled` or `fjall`.
    #[arg(long, global = true, default_value = "sled")]
    engine: String,
    /// Use TLS on every connection, and a token. For `idle` and `cost`.
    #[arg(long, global = true)]
    secure: bool,
    /// Delay between startup and the first measurement, in seconds.
    #[arg(long, global = true, default_value_t = 10.0)]
    settle: f64,
    /// The `borough` binary; the one beside this benchmark's directory when not given.
    #[arg(long, global = true)]
    binary: Option<PathBuf>,
    /// More arguments for every node, such as `--node-arg=--set --node-arg=raft.heartbeat=500ms`.
    #[arg(long, global = true, allow_hyphen_values = true)]
    node_arg: Vec<String>,
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cluster: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.context("start the runtime")?.block_on(Box::pin(async {
        let dir = tempfile::tempdir().context("make a directory for the cluster")?;
        let args = &cli.cluster;
        let mut options = local_cluster::Options {
            nodes: args.nodes,
            shards: args.shards,
            engine: Some(args.engine.clone()),
            secure: args.secure,
            node_args: args.node_arg.clone(),
            ..local_cluster::Options::new(binary(args)?, dir.path())
        };
        let mut zones = None;
        if let Command::Regions(across) = &cli.command {
            zones = Some(across.zones()?);
            options.node_args.push(regions::LEADER_ZONES.to_owned());
        }
        let mut cluster = LocalCluster::prepare(options, zones)?;
        cluster.start_all().await?;
        cluster.wait_ready(READY_WITHIN).await?;
        tokio::time::sleep(Duration::from_secs_f64(args.settle)).await;
        println!("{} nodes, {} shards, engine {}", args.nodes, args.shards, args.engine);
        match &cli.command {
            Command::Idle { seconds } => idle(&cluster, *seconds).await?,
            Command::Cost { seconds, connections, keys, value_bytes } => {
                let load = Options {
                    seconds: *seconds,
                    warm_up: 0.0,
                    connections: *connections,
                    keys: *keys,
                    value_bytes: *value_bytes,
                    ..Options::default()
                };
                cost(&cluster, load).await?;
            }
            Command::Tenants(args) => Box::pin(tenants::run(&cluster, args)).await?,
            Command::Standby(standby) => {
                Box::pin(standby::run(&mut cluster, &binary(args)?, standby)).await?
            }
            Command::Recover(recover) => recover::run(&mut cluster, &binary(args)?, recover).await?,
            Command::Jobs(args) => Box::pin(jobs::run(&cluster, args)).await?,
            Command::Regions(args) => Box::pin(regions::run(&cluster, args)).await?,
            Command::Counters(args) => counters::run(&cluster, args).await?,
        }
        cluster.stop().await;
        Ok(())
    }))
}

/// `target/<profile>/borough`, seen from `target/<profile>/build/PACKAGE/HASH/out/cluster-…`.
fn binary(args: &ClusterArgs) -> Result<PathBuf> {
    let found = match &args.binary {
        Some(path) => path.clone(),
        None => {
            let own = std::env::current_exe().context("find this benchmark's own path")?;
            let profile = own.ancestors().nth(5);
            profile.ok_or(anyhow!("{} has no directory", own.display()))?.join("borough")
        }
    };
    ensure!(found.is_file(), "{} is missing: cargo build --release -p borough", found.display());
    Ok(found)
}

fn on(cluster: &LocalCluster, options: &Options) -> Result<Load> {
    let mut service = Service::borough(&[cluster.router_url()], "users").map_err(|fault| anyhow!(fault))?;
    if let Some(secure) = &cluster.router.secure {
        service = service
            .with_tls(|| borough_client::tls_config(Some(&secure.ca())))
            .map_err(|error| anyhow!(error))?;
        service = service.with_token(secure.token.reveal()).map_err(|fault| anyhow!(fault))?;
    }
    Load::new(service, options.clone())
}

async fn idle(cluster: &LocalCluster, seconds: f64) -> Result<()> {
    let before = Usage::of(cluster)?;
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    let spent = Usage::of(cluster)?.since(&before);
    println!("idle for {seconds} s, in % of one core:");
    for (name, cpu) in &spent.cpu {
        println!("  {name:8} {:6.2} %", cpu / seconds * 100.0);
    }
    println!("  nodes    {:6.2} % together", spent.nodes() / seconds * 100.0);
    spent.print_memory("idle");
    Ok(())
}

async fn cost(cluster: &LocalCluster, load: Options) -> Result<()> {
    Usage::of(cluster)?.print_memory("idle");
    on(cluster, &load)?.preload().await?;
    for mix in ["get=1", "put=1", "get=95,put=5"] {
        let parsed = mix.parse().map_err(|fault| anyhow!("the mix: {fault}"))?;
        let load = Options { mix: parsed, ..load.clone() };
        on(cluster, &Options { seconds: 2.0, ..load.clone() })?.measure().await?;
        let before = Usage::of(cluster)?;
        let report = on(cluster, &load)?.measure().await?;
        let spent = Usage::of(cluster)?.since(&before);
        ensure!(report.failed() == 0, "requests failed:\n{report}");
        print_cost(mix, &report, &spent);
    }
    Usage::of(cluster)?.print_memory("after load");
    Ok(())
}

fn print_cost(mix: &str, report: &Report, spent: &Usage) {
    print!("{report}");
    let per_request = |seconds: f64| seconds * 1e6 / report.all.requests.max(1) as f64;
    println!(
        "per request ({mix}): {:.1} µs of CPU time across all servers ({:.1} router, {:.1} nodes)",
        per_request(spent.router() + spent.nodes()),
        per_request(spent.router()),
        per_request(spent.nodes()),
    );
}

/// What the cluster's processes have used.
#[derive(Debug, Default)]
struct Usage {
    /// Seconds of processor time by process, the router last.
    cpu: Vec<(String, f64)>,
    /// Resident bytes by process.
    memory: Vec<(String, u64)>,
}

impl Usage {
    fn of(cluster: &LocalCluster) -> Result<Self> {
        let mut usage = Self::default();
        let nodes = cluster.nodes.values().map(|node| (node.name().to_owned(), node.pid()));
        for (name, pid) in nodes.chain([("router".to_owned(), cluster.router.pid())]) {
            let pid = pid.with_context(|| format!("{name} has exited"))?;
            usage.cpu.push((name.clone(), usage::cpu_seconds(pid)?));
            usage.memory.push((name, resident_bytes(pid)?));
        }
        Ok(usage)
    }

    /// Processor time since `before`; memory as it is now.
    fn since(mut self, before: &Self) -> Self {
        for ((_, cpu), (_, earlier)) in self.cpu.iter_mut().zip(&before.cpu) {
            *cpu -= earlier;
        }
        self
    }

    fn router(&self) -> f64 {
        self.cpu.last().map_or(0.0, |(_, cpu)| *cpu)
    }

    fn nodes(&self) -> f64 {
        self.cpu.iter().map(|(_, cpu)| cpu).sum::<f64>() - self.router()
    }

    fn print_memory(&self, when: &str) {
        let each: Vec<_> =
            self.memory.iter().map(|(name, bytes)| format!("{name} {:.0}", *bytes as f64 / 1e6)).collect();
        println!("resident memory {when}, MB: {}", each.join(", "));
    }
}

fn resident_bytes(pid: u32) -> Result<u64> {
    let path = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|text| text.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok());
    Ok(kib.with_context(|| format!("{path} has no VmRSS in kB"))? * 1024)
}

/// reqwest's own constructors panic, because it is built without a crypto provider.
fn http() -> reqwest::ClientBuilder {
    reqwest::Client::builder().tls_backend_preconfigured(borough_net::http_client::no_tls()).no_proxy()
}
