//! The checks that need a router: its connections, the versions, builds, clocks, certificates and tokens.

use std::collections::{BTreeMap, BTreeSet};

use super::Level::{Error, Warning};
use super::Report;
use crate::cluster::format;
use crate::health::build_info::PRODUCTION_BUILD;
use crate::health::conditions::Condition;
use crate::health::conditions::certificate::{add_missing, of_process};
use crate::health::diagnostics::{Diagnostics, NodeDiagnostics};
use crate::rest::http_api::{NodeStatus, TIME_AHEAD_MS_MAX, TokenList};

const CLOCK_SKEW_MAX_MS: i64 = 1000;

fn is_silent(nodes: &[NodeStatus], id: u64) -> bool {
    nodes.iter().any(|node| node.id == id && matches!(&*node.state, "starting" | "suspect" | "down"))
}

/// Why the router might not reach the nodes that survive a failure. The meta leader cannot see that.
pub(super) fn router_doubt(found: &Diagnostics, nodes: &[NodeStatus], now_ms: u64) -> Option<String> {
    let router_ms = found.router_clock_ms.unwrap_or(now_ms);
    if found.router_tls.certificates.iter().any(|certificate| certificate.expires_ms <= router_ms) {
        return Some("the router has an expired certificate".to_owned());
    }
    let id = found.unreachable.iter().find(|&&id| !is_silent(nodes, id))?;
    Some(format!("the router cannot reach node {id}"))
}

/// `nodes` is empty if the cluster status is unknown.
pub(super) fn connectivity(report: &mut Report, found: &Diagnostics, nodes: &[NodeStatus]) {
    // The check of the nodes has named the silent ones. This one neither repeats them nor passes.
    if !found.unreachable.is_empty() && found.unreachable.iter().all(|&id| is_silent(nodes, id)) {
        return;
    }
    report.check("connectivity");
    for id in found.unreachable.iter().filter(|&&id| !is_silent(nodes, id)) {
        let problem = format!("node {id} was not checked: the router cannot reach it");
        report.add(Warning, problem, "check the node's process and the network between it and the router");
    }
}

pub(super) fn versions(report: &mut Report, found: &Diagnostics, nodes: &[NodeStatus]) {
    report.check("versions");
    let members = nodes.iter().filter(|node| node.state != "removed");
    let versions: BTreeSet<&str> =
        members.map(|node| &*node.version).chain([&*found.router_version]).collect();
    if versions.len() > 1 {
        let problem = format!(
            "versions are mixed ({}), so new features may be off",
            Vec::from_iter(versions).join(", ")
        );
        report.add(
            Warning,
            problem,
            "finish the upgrade; `borough cluster status` shows each node's version",
        );
    }
    if let Some(found) = found.data_format {
        data_format(report, found);
    }
}

/// The previous format is only a warning: a cluster stays at it on purpose for as long as a rollback must be possible.
fn data_format(report: &mut Report, found: u32) {
    report.check("data format");
    if found < format::OLDEST {
        let problem = format!("the cluster has data format {found}, and serves no data until that has risen");
        report.add(Error, problem, format::RISE_REMEDY);
    } else if found < format::CURRENT {
        let problem = format!(
            "the cluster has data format {found}, so the features and fixes of format {} are off",
            format::CURRENT
        );
        let fix = "upgrade all nodes, routers and backup jobs, then run `borough cluster upgrade`; after that nodes cannot be rolled back";
        report.add(Warning, problem, fix);
    }
}

/// If no process reports its build, there is no such check.
pub(super) fn builds(report: &mut Report, found: &Diagnostics) {
    let nodes = found.nodes.iter().map(|node| (format!("node {}", node.id), node.build));
    let mut names_by_flaws = BTreeMap::<_, Vec<String>>::new();
    for (name, build) in nodes.chain([("the router".to_owned(), found.router_build)]) {
        if let Some(build) = build {
            names_by_flaws.entry(build.flaws()).or_default().push(name);
        }
    }
    if !names_by_flaws.is_empty() {
        report.check("builds");
    }
    for (flaws, names) in names_by_flaws {
        if let Some(flaws) = flaws {
            let problem = format!("the build of {} {flaws}, so it is unfit for production", names.join(", "));
            report.add(Warning, problem, PRODUCTION_BUILD);
        }
    }
}

pub(super) fn clocks(report: &mut Report, nodes: &[NodeDiagnostics]) {
    report.check("clocks");
    // Only a difference beyond the measuring error counts.
    let bounds = |sign: i64| {
        let bound = move |node: &NodeDiagnostics| {
            (node.clock_offset_ms + sign * node.clock_error_ms, format!("node {}", node.id))
        };
        nodes.iter().map(bound).chain([(0, "the router".to_owned())])
    };
    if let (Some((latest, ahead)), Some((earliest, behind))) = (bounds(-1).max(), bounds(1).min())
        && latest - earliest > CLOCK_SKEW_MAX_MS
    {
        let seconds = (latest - earliest) as f64 / 1e3;
        let problem = format!("the clock of {ahead} is {seconds:.1} s ahead of {behind}");
        report.add(Warning, problem, "synchronize the clocks, for example with `timedatectl set-ntp true`");
    }
}

/// Clocks that are all ahead have nobody to outvote them, so the nodes cannot notice it.
pub(super) fn clocks_ahead(report: &mut Report, found: &Diagnostics, now_ms: u64) {
    let router_ms = found.router_clock_ms.unwrap_or(now_ms);
    let clock =
        |node: &NodeDiagnostics| router_ms.saturating_add_signed(node.clock_offset_ms - node.clock_error_ms);
    let ahead_ms = found.nodes.iter().map(clock).min().unwrap_or(0).saturating_sub(now_ms);
    if ahead_ms > TIME_AHEAD_MS_MAX {
        let ahead = crate::health::conditions::text::duration(ahead_ms / 1000);
        let problem = format!(
            "the clock of every node is {ahead} ahead of this machine's, so documents may expire early"
        );
        let fix = "correct the wrong clocks; if they were the nodes', then run `borough cluster repair-time --wait`";
        report.add(Error, problem, fix);
    }
}

/// Lists the slowest round trip between each two zones. Empty if there is only one zone.
pub(super) fn round_trips(found: &[NodeDiagnostics], nodes: &[NodeStatus]) -> String {
    let zones: BTreeMap<u64, &str> = nodes.iter().map(|node| (node.id, &*node.zone)).collect();
    let mut slowest = BTreeMap::<_, u64>::new();
    for (node, trip) in found.iter().flat_map(|node| node.round_trips.iter().map(move |trip| (node, trip))) {
        if let Some((own, other)) = zones.get(&node.id).zip(zones.get(&trip.peer)).filter(|(a, b)| a != b) {
            let ms = slowest.entry((own.min(other), own.max(other))).or_default();
            *ms = trip.ms.max(*ms);
        }
    }
    let links = slowest.iter().map(|((a, b), ms)| format!("{ms} ms between zones {a:?} and {b:?}"));
    links
        .reduce(|all, link| format!("{all}, {link}"))
        .map_or_else(String::new, |all| format!("round trips take {all}"))
}

/// Lists the embedded routers. A cluster without any has no such check.
pub(super) fn routers(report: &mut Report, nodes: &[NodeDiagnostics]) {
    let routers: Vec<_> = nodes.iter().filter_map(|node| node.router.as_ref()).collect();
    if routers.is_empty() {
        return;
    }
    report.check("embedded routers");
    let mut urls = BTreeMap::new();
    for router in &routers {
        if let Some(url) = &router.url
            && let Some(first) = urls.insert(url, router.node)
        {
            let problem =
                format!("nodes {first} and {} both advertise {url}, so clients miss the leader", router.node);
            report.add(Warning, problem, "give each node its own router.advertise, or set it to none");
        }
    }
    if let Some(last) = report.findings.last_mut() {
        last.detail = routers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    }
}

pub(super) fn tls(report: &mut Report, found: &Diagnostics, raised: &[Condition], now_ms: u64) {
    let nodes = found.nodes.iter().map(|node| (format!("node {}", node.id), &node.tls));
    let processes: Vec<_> = nodes.chain([("the router".to_owned(), &found.router_tls)]).collect();
    report.check("exposure");
    for (name, _) in processes.iter().filter(|(_, tls)| tls.exposed) {
        let problem =
            format!("other machines can reach {name} without TLS, and can read or alter its traffic");
        report.add(Warning, problem, "create certificates with `borough cert`, restart nodes and routers with cluster-tls and routers also \
             with tls, then run `borough cluster secure` with an admin token");
    }
    report.check("certificates");
    // The router of a machine of `serve` has the certificates of its node.
    let mut machines = BTreeSet::new();
    let mut expiring = Vec::new();
    for (name, tls) in &processes {
        if tls.serve_address.as_ref().is_none_or(|address| machines.insert(address)) {
            add_missing(&mut expiring, of_process(name, tls, now_ms));
        }
    }
    // The meta leader also knows of nodes that the router cannot reach.
    add_missing(&mut expiring, raised.iter().cloned());
    report.take(&mut expiring, "certificates");
}

/// `borough serve` goes without tokens only on loopback, and its token `admin` is meant to last.
pub(super) fn tokens(report: &mut Report, tokens: &TokenList, required: bool, is_serve: bool) {
    report.check("tokens");
    if !required && !is_serve {
        let problem = "tokens are not required, so whoever reaches the router can read and change everything";
        report.add(
            Warning,
            problem,
            "create tokens, such as `borough token create NAME --right admin --ttl 90d`, then run `borough auth require`",
        );
    }
    let lasting = tokens.items.iter().filter(|token| token.expires.is_none());
    let lasting = lasting.filter(|token| !is_serve || token.name != "admin");
    let names: Vec<_> = lasting.map(|token| format!("{:?}", token.name)).collect();
    if !names.is_empty() {
        let problem = format!("tokens without an expiry stay valid after a leak: {}", names.join(", "));
        let fix = "replace them using `borough token create NAME --right RIGHT --ttl 90d`, then revoke them";
        report.add(Warning, problem, fix);
    }
}
