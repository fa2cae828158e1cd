//! The process's Prometheus recorder and its `/metrics` page.

use std::fmt::Write as _;
use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use metrics::gauge;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeValLike as _;
use parking_lot::Mutex;

pub use super::exposure::{
    expired_certificate, exposure, note_caller_certificate, note_exposure, note_serve_address,
    note_takes_renewals,
};
use borough_proto::health::build_info::Build;
use borough_proto::{ClusterMap, NodeId, wire};

use super::{ALL, Kind, Process};

/// Upper bounds of all histograms, in seconds.
const BUCKETS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const CPU: &str = "process_cpu_seconds_total";

static HANDLE: OnceLock<Option<PrometheusHandle>> = OnceLock::new();
static BUILD: OnceLock<Build> = OnceLock::new();

/// Installs the recorder unless there is one. Metric handles created before this call record nothing.
pub fn install() {
    HANDLE.get_or_init(|| {
        let recorder = PrometheusBuilder::new().set_buckets(BUCKETS).ok()?.build_recorder();
        let handle = recorder.handle();
        metrics::set_global_recorder(recorder).ok()?;
        for metric in ALL {
            match metric.kind {
                Kind::Counter => metrics::describe_counter!(metric.name, metric.help),
                Kind::Gauge => metrics::describe_gauge!(metric.name, metric.help),
                Kind::Histogram => metrics::describe_histogram!(metric.name, metric.help),
            }
        }
        gauge!("process_start_time_seconds").set(UNIX_EPOCH.elapsed().unwrap_or_default());
        Some(handle)
    });
}

/// Publishes the binary's version.
pub fn set_build(version: &'static str, commit: &'static str) {
    install();
    let Build { unoptimized, test_hooks } = build().unwrap_or_default();
    gauge!(
        "borough_build_info",
        "version" => version,
        "commit" => commit,
        "unoptimized" => unoptimized.to_string(),
        "test_hooks" => test_hooks.to_string(),
    )
    .set(1);
}

/// Records what kind of build the process is. Call it before [`set_build`].
pub fn note_build(build: Build) {
    BUILD.get_or_init(|| build);
}

/// `None` in a program that embeds a node or a router.
pub fn build() -> Option<Build> {
    BUILD.get().copied()
}

/// Keeps folding samples into histogram buckets, so that they do not accumulate between scrapes.
pub async fn upkeep() {
    while let Some(Some(handle)) = HANDLE.get() {
        // Often enough that one round is too short to delay requests.
        tokio::time::sleep(Duration::from_millis(250)).await;
        handle.run_upkeep();
    }
}

/// The `/metrics` page, without the series of nodes that have left `map`.
pub fn render(map: &ClusterMap) -> String {
    measure_process();
    let is_member = |id| map.node(NodeId(id)).is_some_and(|node| node.state() != wire::NodeState::Removed);
    let is_current = |line: &&str| {
        let node = label(line, "node=\"").or_else(|| label(line, "peer=\""));
        node.and_then(|id| id.parse().ok()).is_none_or(is_member)
    };
    let recorded = HANDLE.get().and_then(Option::as_ref).map(PrometheusHandle::render).unwrap_or_default();
    let mut page: String = recorded.split_inclusive('\n').filter(is_current).collect();
    // The recorder's counters hold only integers.
    if let (Ok(usage), Some(metric)) = (getrusage(UsageWho::RUSAGE_SELF), ALL.iter().find(|m| m.name == CPU))
    {
        let seconds = (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6;
        let _ = writeln!(page, "# HELP {CPU} {}\n# TYPE {CPU} counter\n{CPU} {seconds}", metric.help);
    }
    page
}

/// [`render`] for a node or a router that may share its process with the other, whose metrics it leaves out.
/// `publish` sets the gauges that both have.
pub fn page(of: Process, map: &ClusterMap, publish: impl FnOnce()) -> String {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let all = {
        let _rendering = ONE_AT_A_TIME.lock();
        publish();
        render(map)
    };
    let others = ALL.iter().filter(|metric| ![of, Process::Both].contains(&metric.process));
    let others: Vec<&str> = others.map(|metric| metric.name).collect();
    let is_own = |line: &&str| {
        let series = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE ")).unwrap_or(line);
        !others.iter().any(|&name| series.starts_with(name))
    };
    all.split_inclusive('\n').filter(is_own).collect()
}

fn label<'a>(line: &'a str, opening: &str) -> Option<&'a str> {
    line.split_once(opening)?.1.split('"').next()
}

/// The process's open files and their limit. `None` except on Linux.
pub fn open_files() -> Option<(u64, u64)> {
    // Since Linux 6.2 the directory's size is the count, which saves listing thousands of connections.
    let size = std::fs::metadata("/proc/self/fd").ok().map(|dir| dir.len()).filter(|&count| count > 0);
    let count = size.or_else(|| Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as u64))?;
    Some((count, getrlimit(Resource::RLIMIT_NOFILE).ok()?.0))
}

fn measure_process() {
    if let Ok((limit, _)) = getrlimit(Resource::RLIMIT_NOFILE) {
        gauge!("process_max_fds").set(limit as f64);
    }
    if let Some((count, _)) = open_files() {
        gauge!("process_open_fds").set(count as f64);
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    if let Some(Ok(kib)) = resident.map(|text| text.trim().parse::<f64>()) {
        gauge!("process_resident_memory_bytes").set(kib * 1024.0);
    }
}
