//! `borough dev`: nodes and routers on this machine, as real processes.
//!
//! It starts them, says when they serve, keeps `dev.json` true, and stops them. What somebody kills
//! stays dead unless `--restart` is given, and what somebody starts again by hand is left alone.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use borough_launch::git;
use borough_launch::local_cluster::{LocalCluster, Options, READY_POLL, Secure, Server, Zones, read_map};
use borough_net::backoff::Backoff;
use borough_proto::health::conditions::slow_link_flags;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::cli::DevArgs;
use crate::exit::{Failure, print, say, say_lines};
use crate::shutdown;

mod describe;

/// The port that other commands use unless `BOROUGH_ROUTER` is set.
const DEFAULT_PORT: u16 = 8080;
/// From the start of the processes to a cluster that serves.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// The longest one-way delay that the default `raft.*` settings allow.
const DEFAULT_DELAY_MAX: Duration = Duration::from_millis(165);
/// How often the children and `dev.json` are looked at.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A child that lived this long starts again without a pause.
const SETTLED: Duration = Duration::from_secs(30);
const RESTART_PAUSES: Backoff = Backoff { first: Duration::from_millis(200), max: Duration::from_secs(10) };

/// Runs the cluster until a signal.
///
/// # Errors
/// When the port or the directory is in use, or a process does not come up.
pub async fn run(args: DevArgs) -> Result<(), Failure> {
    let zones = zones(&args)?;
    let dir = &args.data_dir;
    create(dir).map_err(|error| Failure::DataDir(format!("{error:#}")))?;
    let _lock = lock(dir)?;
    Ok(run_in(&args, zones, dir).await?)
}

fn zones(args: &DevArgs) -> Result<Option<Zones>, Failure> {
    let Some(count) = args.zones else { return Ok(None) };
    if u16::from(count) > args.nodes {
        return Err(Failure::Usage(format!(
            "--zones {count} needs a node in each zone; pass --nodes {count}"
        )));
    }
    Ok(Some(Zones::new(count, args.delay.unwrap_or_default())?))
}

async fn run_in(args: &DevArgs, zones: Option<Zones>, dir: &Path) -> Result<()> {
    let tasks = TaskTracker::new();
    let stop = shutdown::on_signal(&tasks)?;
    check_port(args.port)?;
    if args.fresh {
        clear(dir)?;
    }
    let slow = args.delay.filter(|&delay| delay > DEFAULT_DELAY_MAX);
    let flags = slow.map(|delay| slow_link_flags(u64::try_from(delay.as_millis() * 2).unwrap_or(u64::MAX)));
    let mut node_args: Vec<_> = flags.iter().flat_map(|flags| flags.split(' ')).map(str::to_owned).collect();
    // A warning about throwaway data would teach people to ignore warnings.
    if std::env::var_os("BOROUGH_BACKUP_AGE_MAX").is_none() {
        node_args.push("--set=backup-age-max=0s".to_owned());
    }
    let options = Options {
        nodes: usize::from(args.nodes),
        shards: args.shards.unwrap_or(borough_launch::local_cluster::SHARDS),
        auto_split: args.shards.is_none(),
        engine: args.engine.clone(),
        router_port: args.port,
        secure: args.secure,
        node_args,
        ..Options::new(std::env::current_exe().context("find this program")?, dir)
    };
    let mut cluster = LocalCluster::prepare(options, zones)?;
    cluster.start_small = args.start_small;
    cluster.embedded_router = args.embedded_router;
    // More than were asked for when the directory has more.
    let nodes = cluster.nodes.len();
    let plural = if nodes == 1 { "" } else { "s" };
    let routers = match args.zones {
        _ if args.embedded_router => {
            format!("with {}embedded router{plural}", if nodes == 1 { "an " } else { "" })
        }
        Some(count) => format!("and {count} routers"),
        None => "and a router".to_owned(),
    };
    say(&format!("borough dev: {nodes} node{plural} {routers} in {}", dir.display()));
    if let Some(flags) = flags {
        say(&format!("borough dev: for a delay above {DEFAULT_DELAY_MAX:?}, the nodes run with {flags}"));
    }
    let is_ordinary = |node: &Server| read_map(&node.data_dir).is_some_and(|map| !map.started_small());
    if args.start_small && cluster.nodes.values().any(is_ordinary) {
        say("borough dev: --start-small has no effect on an existing cluster; --fresh deletes it");
    }
    for (old, new) in &cluster.moved_ports {
        say(&format!("borough dev: port {old} is in use; using {new} instead"));
    }
    tokio::select! {
        started = cluster.start_all() => started?,
        // What has been started is killed when it is dropped.
        () = stop.cancelled() => bail!("interrupted during startup; stopping"),
    }
    let mut description = describe::Description::new(&cluster);
    let served = tokio::select! {
        served = serve(&mut cluster, &mut description, args.restart) => served,
        () = stop.cancelled() => Ok(()),
    };
    say("borough dev: stopping (press Ctrl-C again to force)");
    cluster.stop().await;
    description.remove();
    served
}

/// Returns only on error.
async fn serve(
    cluster: &mut LocalCluster,
    description: &mut describe::Description,
    restart: bool,
) -> Result<()> {
    wait_ready(cluster, description).await?;
    print(&match &cluster.router.secure {
        Some(secure) => secure_ready_message(cluster, secure),
        None => ready_message(cluster.router.port.number()),
    })?;
    say(&format!("borough dev: web console at {}/console", cluster.router_url()));
    if cluster.embedded_router {
        say(&format!("borough dev: the nodes' routers are at {}", cluster.router_urls().join(", ")));
    }
    for (zone, router) in cluster.zone_routers() {
        say(&format!("borough dev: router of zone {zone} at {}", router.url()));
    }
    let mut supervisors = BTreeMap::new();
    loop {
        for server in cluster.servers() {
            let supervisor = supervisors.entry(server.name().to_owned()).or_insert_with(Supervisor::new);
            supervisor.check(server, restart).await?;
        }
        for node in cluster.take_removed() {
            let (id, dir) = (node.identity().map_or(0, |own| own.node), node.data_dir.display());
            say(&format!("borough dev: node {id} was removed from the cluster; you can delete {dir}"));
        }
        // A full disk must not end the cluster. The next round tries again.
        let _unwritten = description.refresh(cluster);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn wait_ready(cluster: &mut LocalCluster, description: &mut describe::Description) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let mut reported = Instant::now();
    loop {
        description.refresh(cluster)?;
        let Some(missing) = cluster.missing().await? else { return Ok(()) };
        if Instant::now() >= deadline {
            bail!("the cluster is not ready after {READY_TIMEOUT:?}: {missing}{}", last_warnings(cluster));
        }
        if reported.elapsed() > Duration::from_secs(5) {
            reported = Instant::now();
            say_lines(&format!("borough dev: waiting: {missing}{}", last_warnings(cluster)));
        }
        tokio::time::sleep(READY_POLL).await;
    }
}

/// The last warning or error that each server logged, each on a new line.
fn last_warnings(cluster: &mut LocalCluster) -> String {
    let warnings = cluster.servers().filter_map(|server| {
        let log = server.process.as_ref()?.stderr();
        let line = log.lines().rfind(|line| line.contains("WARN") || line.contains("ERROR"))?;
        Some(format!("\n  {}: {line}", server.name()))
    });
    warnings.collect()
}

fn ready_message(port: u16) -> String {
    let url = format!("http://127.0.0.1:{port}");
    let export =
        if port == DEFAULT_PORT { String::new() } else { format!("  export BOROUGH_ROUTER={url}\n") };
    format!(
        "ready: {url}\n  curl -X PUT {url}/v1/users/1 -H 'Content-Type: application/json' -d '{{\"name\":\"Ada\"}}'\n{export}"
    )
}

/// The token stays in its file, because this output often ends up in logs.
fn secure_ready_message(cluster: &LocalCluster, secure: &Secure) -> String {
    let quote = |path: &Path| borough_launch::shell::quoted(&path.to_string_lossy());
    let url = cluster.router_url();
    let lines = [
        format!("ready: {url}"),
        format!("export BOROUGH_ROUTER={url}"),
        format!("export BOROUGH_CA={}", quote(&secure.ca())),
        format!("export BOROUGH_CERT_DIR={}", quote(&secure.cert_dir)),
        format!("export BOROUGH_TOKEN=$(cat {})", quote(&cluster.data_dir().join(Secure::TOKEN_FILE))),
        format!("curl --cacert \"$BOROUGH_CA\" -H \"Authorization: Bearer $BOROUGH_TOKEN\" {url}/v1/users\n"),
    ];
    lines.join("\n  ")
}

fn create(dir: &Path) -> Result<()> {
    git::create_ignored(dir).with_context(|| format!("create {}", dir.display()))?;
    borough_node_storage::identity::make_private(dir)
        .with_context(|| format!("make {} private", dir.display()))
}

/// Two of them on one directory would fight over the nodes' data.
fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("dev.lock");
    let file = File::create(&path).with_context(|| format!("open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            bail!(
                "another `borough dev` is running in {}; stop it or choose another --data-dir",
                dir.display()
            )
        }
        Err(std::fs::TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("lock {}", path.display()))
        }
    }
}

fn check_port(port: u16) -> Result<()> {
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            bail!("port {port} is in use by another process; choose another --port")
        }
        Err(error) => Err(error).with_context(|| format!("listen on port {port}")),
    }
}

/// Deletes what a dev cluster leaves, and nothing else that may be in the directory.
fn clear(dir: &Path) -> Result<()> {
    let entries = std::fs::read_dir(dir).with_context(|| format!("read {}", dir.display()))?;
    for entry in entries {
        let entry = entry.with_context(|| format!("read {}", dir.display()))?;
        let name = entry.file_name();
        let (Some(name), path) = (name.to_str(), entry.path()) else { continue };
        let number = |name: &str| name.strip_prefix("node-").is_some_and(|rest| rest.parse::<u32>().is_ok());
        let zone =
            |name: &str| matches!(name.strip_prefix("router-").map(str::as_bytes), Some([b'b'..=b'z']));
        let removed = if path.is_dir() && number(name) {
            if let Some(pid) = describe::running(&path) {
                bail!("{} is in use by process {pid}; stop it first", path.display());
            }
            std::fs::remove_dir_all(&path)
        } else if matches!(name, "layout.json" | "dev.json" | "router.log" | Secure::TOKEN_FILE)
            || name.strip_suffix(".log").is_some_and(|name| number(name) || zone(name))
        {
            std::fs::remove_file(&path)
        } else {
            continue;
        };
        removed.with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(())
}

/// The server's name, plus its node id if that differs: `borough cluster remove` takes ids.
fn title(server: &Server) -> String {
    match server.identity() {
        Ok(own) if server.name() != format!("node-{}", own.node) => {
            format!("{} (node {} of the cluster)", server.name(), own.node)
        }
        Ok(_) | Err(_) => server.name().to_owned(),
    }
}

/// Reports a server's exit and, with `--restart`, restarts it with exponential backoff.
struct Supervisor {
    /// When the server was last started, or is next due to start.
    start_at: Instant,
    /// The exits and failed starts since the server last ran for [`SETTLED`].
    failures: u32,
}

impl Supervisor {
    fn new() -> Self {
        Self { start_at: Instant::now(), failures: 0 }
    }

    async fn check(&mut self, server: &mut Server, restart: bool) -> Result<()> {
        if let Some(process) = &mut server.process {
            let Some(status) = process.ended()? else { return Ok(()) };
            let log = process.log_path().to_owned();
            say(&format!("borough dev: {} exited ({status}); see {}", title(server), log.display()));
            server.process = None;
            self.back_off();
        }
        // The user may have started it by hand in the meantime.
        if !restart || Instant::now() < self.start_at || describe::running(&server.data_dir).is_some() {
            return Ok(());
        }
        match server.start().await {
            Ok(()) => say(&format!("borough dev: restarted {}", title(server))),
            Err(error) => {
                say_lines(&format!("borough dev: {error:#}"));
                self.back_off();
            }
        }
        Ok(())
    }

    fn back_off(&mut self) {
        if self.start_at.elapsed() > SETTLED {
            self.failures = 0;
        }
        self.start_at = Instant::now() + RESTART_PAUSES.pause(self.failures);
        self.failures = self.failures.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_export_hint_appears_only_for_other_ports() {
        assert_eq!(ready_message(8080).lines().count(), 2);
        assert_eq!(ready_message(9000).lines().nth(2), Some("  export BOROUGH_ROUTER=http://127.0.0.1:9000"));
    }

    #[test]
    fn a_taken_port_and_a_taken_directory_are_refused_with_a_way_out() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let error = check_port(taken.local_addr().unwrap().port()).unwrap_err().to_string();
        assert!(error.contains("--port"), "{error}");
        let dir = tempfile::tempdir().unwrap();
        let held = lock(dir.path()).unwrap();
        let error = lock(dir.path()).unwrap_err().to_string();
        assert!(error.contains("--data-dir"), "{error}");
        drop(held);
        lock(dir.path()).unwrap();
    }

    #[test]
    fn the_directory_is_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        create(dir.path()).unwrap();
        assert_eq!(dir.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn fresh_deletes_only_what_a_dev_cluster_leaves() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["node-1", "node-12", "node-x", "other"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        for name in [
            "node-1.log",
            "router.log",
            "router-b.log",
            "layout.json",
            "dev.json",
            "node-1/file",
            "notes.log",
            "other/file",
        ] {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        clear(dir.path()).unwrap();
        let entries = std::fs::read_dir(dir.path()).unwrap();
        let mut left: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left, ["node-x", "notes.log", "other"]);
    }
}
