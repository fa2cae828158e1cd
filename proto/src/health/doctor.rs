//! The cluster checks of `borough doctor` and `GET /admin/v1/findings`: the cluster's conditions, and what only a
//! router can see. They only judge documents that the caller has fetched.

use serde::{Deserialize, Serialize};

use crate::health::conditions::certificate::{self, add_missing};
use crate::health::conditions::{self, Condition, Kind, LOST_QUORUM_REMEDY, Severity};
use crate::health::diagnostics::Diagnostics;
use crate::rest::http_api::{ClusterDetails, ClusterStatus, NodeStatus, Token, TokenList, parse_time};
use crate::wire;

mod processes;
#[cfg(test)]
mod tests;

/// The checks that follow from the status document.
const STATUS_CHECKS: [&str; 5] = ["nodes", "shards", "redundancy", "zones", "operations"];
/// The checks that follow from the diagnostics.
const NODE_CHECKS: [&str; 3] = ["engines", "disks", "retries"];

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Level {
    Ok,
    Warning,
    Error,
}

/// A problem that a check has found, or a check that has passed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Finding {
    pub check: String,
    pub level: Level,
    /// What is wrong and why it matters.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub problem: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fix: String,
    /// What the check measured, if that is worth knowing.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl Finding {
    fn new(check: String, level: Level, problem: String, fix: String) -> Self {
        Self { check, level, problem, fix, detail: String::new() }
    }
}

/// The findings, with one of level `ok` for each check that passed. A check that could not be made has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Report {
    /// Whether no finding is an error.
    pub ok: bool,
    pub findings: Vec<Finding>,
}

impl Default for Report {
    fn default() -> Self {
        Self { ok: true, findings: Vec::new() }
    }
}

/// What a router has served. An `Err` says why it did not.
#[derive(Debug, Clone)]
pub struct Evidence {
    pub status: Result<ClusterDetails, String>,
    pub diagnostics: Result<Diagnostics, String>,
    /// The status as the router sees it. It is used when the meta leader does not respond.
    pub router_view: Option<ClusterStatus>,
    /// The tokens, and whether they are required.
    pub tokens: Option<(TokenList, bool)>,
    /// What the router's errors have as `certificateExpired`.
    pub certificate_expired: Option<bool>,
    /// Whether the caller refused the router's own certificate as expired.
    pub router_certificate_expired: bool,
}

impl Report {
    /// Starts a check. The findings that follow belong to it.
    pub fn check(&mut self, check: &str) {
        self.findings.push(Finding::new(check.to_owned(), Level::Ok, String::new(), String::new()));
    }

    pub fn add(&mut self, level: Level, problem: impl Into<String>, fix: impl Into<String>) {
        let check = self.findings.last().map(|last| last.check.clone()).unwrap_or_default();
        self.findings.pop_if(|last| last.level == Level::Ok);
        self.findings.push(Finding::new(check, level, problem.into(), fix.into()));
        self.ok &= level != Level::Error;
    }

    /// Runs all checks of a cluster.
    pub fn of_cluster(evidence: &Evidence, now_ms: u64) -> Self {
        let mut report = Self::default();
        let (status, diagnostics) = (evidence.status.as_ref().ok(), evidence.diagnostics.as_ref().ok());
        let nodes = status.map_or(&[][..], |status| &status.base.nodes);
        let mut raised = status.map(|status| status.conditions_at(now_ms)).unwrap_or_default();
        add_node_conditions(&mut raised, diagnostics, nodes);
        report.check("status");
        report.take(&mut raised, "status");
        report.check_evidence(evidence);
        let has_quorum = report.ok;
        if status.is_some() {
            report.check_conditions(&mut raised, STATUS_CHECKS);
        }
        if let Some(found) = diagnostics {
            let has_nodes = !(found.nodes.is_empty() && nodes.is_empty());
            processes::connectivity(&mut report, found, nodes);
            if has_nodes {
                processes::versions(&mut report, found, nodes);
                report.check_conditions(&mut raised, NODE_CHECKS);
                processes::clocks(&mut report, &found.nodes);
                processes::clocks_ahead(&mut report, found, now_ms);
                report.take(&mut raised, "clocks");
            }
            processes::builds(&mut report, found);
            processes::routers(&mut report, &found.nodes);
            processes::tls(&mut report, found, &raised, now_ms);
        }
        if let Some((tokens, required)) = &evidence.tokens {
            let is_serve = diagnostics.is_some_and(|found| found.router_tls.serve_address.is_some());
            processes::tokens(&mut report, tokens, *required, is_serve);
            add_missing(&mut raised, token_conditions(tokens, now_ms));
            report.take(&mut raised, Kind::TOKEN_EXPIRING.check);
        }
        // Only a meta leader that reports conditions makes the other checks. It may know more than this build.
        let known = Kind::ALL.iter().map(|kind| kind.check.to_owned());
        let known = known.filter(|_| status.is_some_and(|status| status.conditions.is_some()));
        let others: Vec<String> = known.chain(raised.iter().map(|found| found.check.clone())).collect();
        report.check_conditions(&mut raised, others.iter().map(String::as_str));
        if let Some(found) = diagnostics
            && let Some(latency) =
                report.findings.iter_mut().find(|found| found.check == Kind::LINK_SLOW.check)
        {
            latency.detail = processes::round_trips(&found.nodes, nodes);
        }
        if let Some(standby) = status.and_then(|status| status.standby.as_ref())
            && let Some(backups) =
                report.findings.iter_mut().find(|found| found.check == Kind::STANDBY_BEHIND.check)
        {
            backups.detail = standby.to_string();
        }
        if let Some(status) = status {
            report.describe_redundancy(status, diagnostics, now_ms);
        }
        if evidence.tokens.is_none() {
            // Only their expiry was checked.
            report
                .findings
                .retain(|found| found.check != Kind::TOKEN_EXPIRING.check || found.level != Level::Ok);
        }
        if !has_quorum {
            // They saw only a minority of the cluster.
            report.findings.retain(|found| found.level != Level::Ok);
        }
        report
    }

    /// Says which failures the cluster survives. The check passes only if that is at least one.
    fn describe_redundancy(&mut self, status: &ClusterDetails, found: Option<&Diagnostics>, now_ms: u64) {
        let finding = self.findings.iter_mut().find(|finding| finding.check == Kind::LOW_REDUNDANCY.check);
        let (Some(finding), Some(survives)) = (finding, &status.survives) else { return };
        finding.detail.clone_from(survives);
        if status.spare_nodes != Some(0) {
            let doubt = found.and_then(|found| processes::router_doubt(found, &status.base.nodes, now_ms));
            let Some(reason) = doubt else { return };
            finding.detail = format!("while {reason}, its requests can fail if a node does");
        }
        if finding.level == Level::Ok {
            finding.level = Level::Warning;
            finding.problem =
                "the cluster cannot spare a node now, so another failure can stop requests".to_owned();
            finding.fix = "solve the other problems, and stop no node meanwhile; `borough cluster status` has the details".to_owned();
        }
    }

    fn check_evidence(&mut self, evidence: &Evidence) {
        match (&evidence.status, &evidence.diagnostics) {
            (Err(_), _) if evidence.certificate_expired == Some(true) => self.add(
                Level::Error,
                "the router reaches no node, because node certificates have expired",
                certificate::renew("node"),
            ),
            (Err(_), Err(_)) if evidence.router_certificate_expired => self.add(
                Level::Error,
                "cannot check the cluster, because the router's HTTPS certificate has expired",
                format!(
                    "check this machine's clock. With `borough serve`, {}. For a separate router, {}",
                    certificate::RENEW_ALL,
                    certificate::renew("router")
                ),
            ),
            (Err(error), Err(_)) => self.add(
                Level::Error,
                format!("cannot check the cluster: {error}"),
                "pass the URL of a ready router with --router, and a monitor or an admin token if the cluster requires one; \
                 the log of a router that has exited or is not ready says why",
            ),
            (Err(error), Ok(found)) if found.nodes.is_empty() => self.add(
                Level::Error,
                format!("the router reaches no node: {error}"),
                "check that the nodes run, the network, and the router's cluster-tls settings",
            ),
            (Err(error), Ok(_)) => {
                let cause = evidence.router_view.as_ref().and_then(outage).unwrap_or_else(|| error.clone());
                let problem = format!("no meta leader responds, so the cluster cannot repair itself: {cause}");
                self.add(Level::Error, problem, LOST_QUORUM_REMEDY);
            }
            (Ok(_), Err(error)) => self.add(
                Level::Warning,
                format!("cannot check clocks, disks and certificates: {error}"),
                "run the command again, and see the router's log if it keeps failing",
            ),
            (Ok(_), Ok(_)) => {}
        }
    }

    /// Makes those of `checks` that have not been made yet.
    fn check_conditions<'a>(
        &mut self,
        raised: &mut Vec<Condition>,
        checks: impl IntoIterator<Item = &'a str>,
    ) {
        for check in checks {
            if self.findings.iter().all(|found| found.check != check) {
                self.check(check);
                self.take(raised, check);
            }
        }
    }

    /// Moves the conditions of the current check into the report.
    fn take(&mut self, raised: &mut Vec<Condition>, check: &str) {
        for found in raised.extract_if(.., |found| found.check == check) {
            let level = match found.severity {
                Severity::Warning => Level::Warning,
                Severity::Error => Level::Error,
            };
            self.add(level, found.message, found.remedy);
        }
    }
}

/// Without a meta leader, nobody else reports them.
fn add_node_conditions(raised: &mut Vec<Condition>, diagnostics: Option<&Diagnostics>, nodes: &[NodeStatus]) {
    for node in diagnostics.iter().flat_map(|found| &found.nodes) {
        let held_bytes = nodes.iter().find(|status| status.id == node.id).map_or(0, |status| status.bytes);
        add_missing(raised, conditions::of_node(node, held_bytes));
    }
}

/// For a caller who may list the tokens, these need no meta leader.
fn token_conditions(tokens: &TokenList, now_ms: u64) -> Vec<Condition> {
    let info = |token: &Token| wire::TokenInfo {
        name: token.name.clone(),
        created_ms: token.created.as_deref().and_then(parse_time).unwrap_or(0),
        expires_ms: token.expires.as_deref().and_then(parse_time),
        ..Default::default()
    };
    conditions::of_tokens(&tokens.items.iter().map(info).collect::<Vec<_>>(), now_ms)
}

/// Names the nodes that the router cannot reach, and their effect.
fn outage(view: &ClusterStatus) -> Option<String> {
    let down = view.nodes.iter().filter(|node| node.state == "down");
    let down: Vec<String> = down.map(|node| format!("node {} ({})", node.id, node.addr)).collect();
    let unavailable = view.shards.iter().filter(|shard| shard.state == "unavailable").count();
    (!down.is_empty()).then(|| {
        let (down, shards) = (down.join(", "), view.shards.len());
        format!("the router cannot reach {down}, and {unavailable} of {shards} shards are unavailable")
    })
}
