//! The checks of a node's machine: settings, disk, open-file limit and data directory.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use borough_net::tls::{ClusterTls, Credentials, Role};
use borough_node::Config;
use borough_node::cluster::fencing::runs;
use borough_node_storage::identity;
use borough_proto::rest::http_api::ClusterStatus;
use indicatif::HumanBytes;
use nix::sys::resource::{Resource, getrlimit};

use super::Level::{Error, Warning};
use super::Report;
use crate::cli::DoctorArgs;
use crate::service::open_files::NODE_FILES_MIN;
use crate::service::serve::directory::node_dir;
use crate::settings::{self, Flag, FlagValue, NodeSettings, Sources};

const FSYNCS: u32 = 100;
const FSYNC_SLOW: Duration = Duration::from_millis(10);
const FSYNC_TEST_MAX: Duration = Duration::from_secs(3);

pub(super) fn check(report: &mut Report, args: &DoctorArgs, status: Option<&ClusterStatus>) {
    report.check("open files");
    if let Ok((limit @ ..NODE_FILES_MIN, _)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let problem = format!(
            "the open-file limit is {limit}, and a node can need {NODE_FILES_MIN}, plus 256 for each GiB on fjall"
        );
        report.add(Warning, problem, "raise the hard limit (`ulimit -Hn`, or LimitNOFILE in systemd)");
    }
    let Some(config) = load(report, args) else { return };
    disk(report, &config);
    directory(report, &node_dir(&config.data_dir), status);
}

fn load(report: &mut Report, args: &DoctorArgs) -> Option<Config> {
    let flag = |dir| Flag { name: "--data-dir".into(), key: "data-dir".into(), value: FlagValue::Text(dir) };
    let sources = Sources {
        file: args.config.clone().or_else(|| std::env::var_os("BOROUGH_CONFIG").map(Into::into)),
        environment: std::env::vars_os().collect(),
        others: vec![settings::defaults::<borough_router::Config>()],
        flags: args.data_dir.iter().cloned().map(flag).collect(),
    };
    report.check("settings");
    for name in settings::unread_variables(&sources) {
        report.add(
            Warning,
            format!("nothing reads the variable {name}"),
            "unset it; `borough settings node` lists the settings",
        );
    }
    let loaded = settings::load_node(&sources);
    for fault in loaded.as_ref().err().iter().flat_map(|error| &error.faults) {
        report.add(Error, format!("a node would not start: {fault}"), "correct the setting");
    }
    let NodeSettings { node: config, router, .. } = loaded.ok()?;
    let rest = router.map(|router| router.tls).filter(|tls| tls.is_on());
    if let Some(Err(error)) = rest.map(|tls| Credentials::rest(&tls.cert, &tls.key)) {
        let fix = "correct the file, or run this as the node's user";
        report.add(Error, format!("a node would not start: router.{error}"), fix);
    }
    if let Err(error) = ClusterTls::enable(&mut config.channel(), &config.cluster_tls, Role::Node) {
        let fix = "correct the file, or run this as the node's user";
        report.add(Error, format!("a node would not start: {error}"), fix);
    }
    for (key, reason) in without_effect(&config) {
        report.add(
            Warning,
            format!("{key} has no effect, because {reason}"),
            "change one of the two settings",
        );
    }
    Some(config)
}

/// Settings that differ from their defaults but are overruled by another.
fn without_effect(config: &Config) -> impl Iterator<Item = (&'static str, &'static str)> {
    let (Config { placement, limits, .. }, default) = (config, Config::default());
    let admission_off = limits.queue_delay_max.is_zero();
    [
        (!placement.rebalance
            && placement.auto_split != Some(true)
            && placement.settle != default.placement.settle)
            .then_some(("placement.settle", "placement.rebalance is false")),
        (admission_off && limits.queue_length_min != default.limits.queue_length_min)
            .then_some(("limits.queue-length-min", "limits.queue-delay-max is 0s")),
        (!admission_off && limits.queue_length_min >= limits.requests_max)
            .then_some(("limits.queue-length-min", "limits.requests-max is reached first")),
    ]
    .into_iter()
    .flatten()
}

fn disk(report: &mut Report, config: &Config) {
    let (dir, reserve) = (config.data_dir.display(), config.limits.disk_free_bytes_min);
    report.check("free space");
    let free = match borough_node_storage::disk::free_bytes(&config.data_dir) {
        Ok(free) => free,
        Err(error) => return report.add(Error, format!("cannot read {dir}: {error}"), "check the path"),
    };
    if free / 4 < reserve {
        let problem =
            format!("{dir} has {} free, and writes stop below {}", HumanBytes(free), HumanBytes(reserve));
        report.add(if free < reserve { Error } else { Warning }, problem, "grow the volume");
    }
    report.check("fsync");
    match fsync_time(&config.data_dir) {
        Ok(mean) if mean <= FSYNC_SLOW => {}
        Ok(mean) => report.add(
            Warning,
            format!("an fsync in {dir} takes {mean:.0?}, and every write waits for one"),
            "give the node an SSD that it does not share",
        ),
        Err(error) => {
            report.add(Error, format!("cannot write to {dir}: {error}"), "run this as the node's user")
        }
    }
}

/// The mean time of small synced writes to a scratch file, which is unlinked first so that it never stays behind.
fn fsync_time(dir: &Path) -> io::Result<Duration> {
    let path = dir.join(format!(".doctor-{}", std::process::id()));
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    let (started, mut count) = (Instant::now(), 0);
    loop {
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        count += 1;
        if count == FSYNCS || started.elapsed() > FSYNC_TEST_MAX {
            return Ok(started.elapsed() / count);
        }
    }
}

fn directory(report: &mut Report, path: &Path, status: Option<&ClusterStatus>) {
    let Some(identity) = identity::peek(path) else { return };
    report.check("data directory");
    let (id, cluster) = (identity.node.get(), &identity.cluster_id);
    let node = status.and_then(|status| status.nodes.iter().find(|node| node.id == id));
    let problem = match node {
        _ if runs::is_marked_outdated(path) => {
            "is an outdated copy that lacks acknowledged writes".to_owned()
        }
        _ if status.is_some_and(|status| status.cluster_id != *cluster) => {
            format!("belongs to cluster {cluster}, which is not the router's")
        }
        Some(node) if node.state == "removed" => format!("belongs to node {id}, which was removed"),
        Some(node) if node.state == "up" && identity::is_unused(path) => {
            format!("looks like a copy: no process uses it, but node {id} is up at {}", node.addr)
        }
        _ => return,
    };
    let fix = "start an existing node only from its current directory, and a new node from an empty one";
    report.add(Error, format!("{} {problem}", path.display()), fix);
}
