//! The `borough` binary as a library: the command line, settings, and clusters of real processes.
//!
//! [`run`] is all of `main`; [`local_cluster`] is what `borough dev` and chaos runs share.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser};
use futures::FutureExt as _;
use futures::TryFutureExt as _;
use futures::future::LocalBoxFuture;

mod build_info;
pub mod cli;
mod commands;
pub mod exit;
mod hints;
mod logging;
mod renewal;
mod scheduling;
mod service;
pub mod settings;
mod shutdown;
mod terminal;
#[cfg(test)]
mod testing;
mod text;

use cli::{Cli, ClusterCommand, Command};
use commands::cluster::{check, events, hot_keys, operations, queries, repair_time, revive, status};
use commands::data::{aggregate, documents, import, many, query, watch};
use commands::schema::{apply, collections, indexes, references, subscriptions};
use commands::{backup, bench, cert, cluster, dev, doctor, generate, pid1, sink, tokens};
use exit::Failure;
use service::{open_files, reload, serve, telemetry};

/// Parses the command line, runs the command and answers the exit code.
pub fn run() -> ExitCode {
    // Wrong usage ends here, with exit code 2.
    let cli = Cli::try_parse().unwrap_or_else(|error| {
        // Programs read the version from standard output, so that has nothing else.
        if let Some(warning) = build_info::warning().filter(|_| error.kind() == ErrorKind::DisplayVersion) {
            eprintln!("warning: {warning}");
        }
        without_passwords(cli::help::improve(error, &Vec::from_iter(std::env::args_os()))).exit()
    });
    match start(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// A usage error quotes arguments, and those of `migrate` can hold a database's password.
fn without_passwords(error: clap::Error) -> clap::Error {
    let partial = Cli::command().ignore_errors(true).try_get_matches();
    if !partial.is_ok_and(|matches| matches.subcommand_name() == Some("migrate")) {
        return error;
    }
    let masked = std::env::args_os().map(|argument| exit::mask_password(&argument.to_string_lossy()));
    Cli::try_parse_from(masked).err().unwrap_or(error)
}

fn start(cli: Cli) -> Result<(), Failure> {
    let is_service = matches!(cli.command, Command::Node(_) | Command::Router(_) | Command::Serve(_));
    let filter = match cli.command {
        Command::Sink(_) => logging::SINK,
        Command::Serve(ref args) if args.prepare || args.install.is_some() => logging::COMMAND,
        _ if is_service => logging::SERVICE,
        _ => logging::COMMAND,
    };
    logging::init(&cli.log, filter)?;
    if is_service {
        build_info::announce();
    }
    open_files::raise_limit();
    let handles_signals = is_service
        || matches!(
            cli.command,
            Command::Dev(_)
                | Command::Sink(_)
                | Command::Import(_)
                | Command::Recover(_)
                | Command::Backup(cli::BackupCommand::Run(_))
                | Command::Standby(cli::StandbyCommand::Run { .. })
        );
    let Plan { threads, batch, processors, work } = plan(cli.command)?;
    if !processors.is_empty() {
        scheduling::stay_on(&processors).map_err(anyhow::Error::msg)?;
    }
    if batch && let Err(why) = borough_node::base::scheduling::batch() {
        tracing::warn!(%why, "cannot enable batch scheduling; using the default policy");
    }
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if threads > 0 {
        runtime.worker_threads(threads);
    }
    let runtime = runtime.on_thread_park(borough_node::base::scheduling::follow).enable_all().build();
    let runtime = runtime.map_err(|error| anyhow::Error::new(error).context("cannot start the runtime"))?;
    let done = runtime.block_on(async {
        let _handlers = if handles_signals { None } else { Some(pid1::exit_on_signal()?) };
        let _reloads = is_service.then(reload::on_hangup).transpose()?;
        work.await
    });
    // Services have ended in order by now; a thread that still reads stdin would be waited for in vain.
    runtime.shutdown_background();
    done
}

type Work = LocalBoxFuture<'static, Result<(), Failure>>;

/// What a command does, and on what threads. Settings are read for it: they say it.
struct Plan {
    /// 0 is one for each processor.
    threads: usize,
    /// Whether they are scheduled as batch work.
    batch: bool,
    /// Where they stay; empty: wherever the system puts them.
    processors: Vec<usize>,
    work: Work,
}

impl Plan {
    /// On a thread for each processor, as by default.
    fn new(work: Work) -> Self {
        Self { threads: 0, batch: false, processors: Vec::new(), work }
    }

    fn of_node(config: &borough_node::Config, node: Work) -> Result<Self, Failure> {
        let processors = scheduling::affinity(&config.cpu_affinity).map_err(anyhow::Error::msg)?;
        let work = telemetry::run("borough-node", node).boxed_local();
        Ok(Self { threads: config.threads, batch: config.batch_scheduling, processors, work })
    }
}

fn plan(command: Command) -> Result<Plan, Failure> {
    match command {
        Command::Node(args) => {
            let (settings, source) = reload::node_settings(args)?;
            Plan::of_node(&settings.node.clone(), service::node(settings, source).boxed_local())
        }
        Command::Serve(args) => match serve::prepare(args)? {
            Some(server) => Plan::of_node(&server.settings.node.clone(), serve::run(server).boxed_local()),
            None => failing(async { Ok(()) }),
        },
        Command::Invite(args) => failing(async move { commands::invite::run(&args).await }),
        Command::Router(args) => {
            let (config, source) = reload::router_settings(args)?;
            let (threads, batch) = (config.threads, config.batch_scheduling);
            let processors = scheduling::affinity(&config.cpu_affinity).map_err(anyhow::Error::msg)?;
            let work =
                telemetry::run("borough-router", Box::pin(service::router(config, source))).boxed_local();
            Ok(Plan { threads, batch, processors, work })
        }
        Command::Bench(args) => {
            Ok(Plan { threads: args.threads, ..Plan::new(bench::run(args).boxed_local()) })
        }
        Command::Dev(args) => Ok(Plan::new(dev::run(args).boxed_local())),
        Command::Sink(command) => Ok(Plan::new(sink::run(command).boxed_local())),
        Command::Reload { pid } => failing(reload::run(pid)),
        Command::Cert(command) => failing(cert::run(command)),
        Command::Token(command) => failing(tokens::token(command)),
        Command::Auth(command) => failing(tokens::auth(command)),
        Command::Cluster(ClusterCommand::Secure(target)) => failing(tokens::secure(target)),
        Command::Doctor(args) => failing(doctor::run(args)),
        Command::Cluster(ClusterCommand::Init(args)) => failing(cluster::init(args)),
        Command::Cluster(ClusterCommand::Upgrade(target)) => failing(cluster::upgrade(target)),
        Command::Cluster(ClusterCommand::Status(args)) => failing(status::run(args)),
        Command::Cluster(ClusterCommand::Check(args)) => failing(check::check(args)),
        Command::Cluster(ClusterCommand::Events(args)) => failing(events::run(args)),
        Command::Cluster(ClusterCommand::Hot(args)) => failing(hot_keys::run(args)),
        Command::Cluster(ClusterCommand::Queries(args)) => failing(queries::run(args)),
        Command::Cluster(ClusterCommand::Rebalance(args)) => failing(operations::rebalance(args)),
        Command::Cluster(ClusterCommand::Pause(args)) => failing(operations::pause(args)),
        Command::Cluster(ClusterCommand::Resume(args)) => failing(operations::resume(args)),
        Command::Cluster(ClusterCommand::Cancel(args)) => failing(operations::cancel(args)),
        Command::Cluster(ClusterCommand::Drain(args)) => failing(operations::drain(args)),
        Command::Cluster(ClusterCommand::SetReplicas(args)) => failing(operations::set_replicas(args)),
        Command::Cluster(ClusterCommand::SetEngine(args)) => failing(operations::set_engine(args)),
        Command::Cluster(ClusterCommand::Purge(args)) => failing(operations::purge(args)),
        Command::Cluster(ClusterCommand::RepairTime(args)) => failing(repair_time::run(args)),
        Command::Cluster(ClusterCommand::Revive(args)) => failing(revive::run(args)),
        Command::Cluster(ClusterCommand::Undrain(args)) => failing(operations::undrain(args)),
        Command::Cluster(ClusterCommand::Remove(args)) => failing(operations::remove(args)),
        Command::Cluster(ClusterCommand::Split(args)) => failing(operations::split(args)),
        Command::Cluster(ClusterCommand::Merge(args)) => failing(operations::merge(args)),
        Command::Apply(args) => failing(apply::run(args)),
        Command::Collection(command) => failing(collections::run(command)),
        Command::Index(command) => failing(indexes::run(command)),
        Command::Reference(command) => failing(references::run(command)),
        Command::Subscription(command) => failing(subscriptions::run(command)),
        Command::Query(args) => failing(query::run(args)),
        Command::Count(args) => failing(documents::count(args)),
        Command::Aggregate(args) => failing(aggregate::run(args)),
        Command::Watch(args) => failing(watch::run(args)),
        Command::Get(args) => failing(documents::get(args)),
        Command::Put(args) => failing(documents::put(args)),
        Command::Patch(args) => failing(documents::patch(args)),
        Command::Update(args) => failing(documents::update(args)),
        Command::UpdateMany(args) => failing(many::update(args)),
        Command::DeleteMany(args) => failing(many::delete(args)),
        Command::DeleteAll(args) => failing(documents::delete_all(args)),
        Command::Delete(args) => failing(documents::delete(args)),
        Command::List(args) => failing(documents::list(args)),
        Command::Import(args) => failing(import::run(args)),
        Command::Export(args) => failing(borough_transfer::export::run(args)),
        #[cfg(feature = "postgres")]
        Command::Migrate(command) => failing(commands::migrate::run(command)),
        #[cfg(not(feature = "postgres"))]
        Command::Migrate(_) => Err(Failure::Usage(borough_proto::health::build_info::missing_feature(
            "PostgreSQL support",
            "postgres",
        ))),
        Command::Backup(command) => failing(backup::run(command)),
        Command::Restore(args) => failing(backup::restore(args)),
        Command::Standby(command) => failing(backup::standby(command)),
        Command::Recover(args) => failing(backup::recover(args)),
        Command::Generate(command) => failing(async { generate::run(command) }),
    }
}

fn failing(work: impl Future<Output = anyhow::Result<()>> + 'static) -> Result<Plan, Failure> {
    let classify = |error: anyhow::Error| {
        if error.is::<borough_backup::BadKeyFile>() {
            Failure::Security(format!("{error:#}"))
        } else {
            Failure::Failed(error)
        }
    };
    Ok(Plan::new(work.map_err(classify).boxed_local()))
}
