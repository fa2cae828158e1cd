//! The pages of metrics, alerts, and health conditions and events.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use borough_net::metrics::{ALL, Metric, Process};
use borough_proto::health::conditions::Kind;
use serde::Deserialize;

use super::{entries, read, table, wording};

/// Each worker's heading, the source file of its metrics, and the prefix that the names in that file lack.
const WORKERS: [(&str, &str, &str); 2] = [
    ("Backup worker", "deploy/cli/src/commands/backup/metrics.rs", "borough_backup_"),
    ("Standby worker", "deploy/cli/src/commands/backup/standby.rs", ""),
];

pub fn metrics() -> Result<String> {
    let mut sections = Vec::new();
    for (title, process) in
        [("Routers", Process::Router), ("Nodes", Process::Node), ("Routers and nodes", Process::Both)]
    {
        let rows = ALL.iter().filter(|metric| metric.process == process).map(metric_row);
        sections.push(format!("## {title}\n\n{}", table(["Metric", "Type", "Labels", "Meaning"], rows)));
    }
    for (title, file, prefix) in WORKERS {
        let rows = worker_metrics(&read(file)?, prefix);
        ensure!(!rows.is_empty(), "{file} has no metrics");
        sections.push(format!("## {title}\n\n{}", table(["Metric", "Type", "Meaning"], rows)));
    }
    sections.push(format!("## Label values\n\n{}", label_values().context("labels.toml")?));
    Ok(sections.join("\n"))
}

fn metric_row(metric: &Metric) -> [String; 4] {
    let kind = format!("{:?}", metric.kind).to_lowercase();
    [format!("`{}`", metric.name), kind, metric.labels.join(", "), metric.help.to_owned()]
}

/// The workers have no public table. In their source, a metric is three string literals in a row: name, type and help.
fn worker_metrics(source: &str, prefix: &str) -> Vec<[String; 3]> {
    let pieces: Vec<_> = source.split('"').collect();
    let rows = pieces.windows(5).filter_map(|window| match *window {
        [name, _, kind @ ("counter" | "gauge"), _, help] => {
            Some([format!("`{prefix}{name}`"), kind.to_owned(), help.to_owned()])
        }
        _ => None,
    });
    rows.collect()
}

fn label_values() -> Result<String> {
    let described: BTreeMap<String, BTreeMap<String, String>> = wording("labels.toml")?;
    let mut rows = Vec::new();
    for (name, labels) in described {
        let metric = ALL.iter().find(|metric| metric.name == name);
        for (label, values) in labels {
            let exists = metric.is_some_and(|metric| metric.labels.contains(&label.as_str()));
            ensure!(exists, "there is no metric {name} with the label {label}");
            rows.push([format!("`{name}`"), label, values]);
        }
    }
    Ok(table(["Metric", "Label", "Values"], rows))
}

pub fn alerts() -> Result<String> {
    let rules = read("deploy/monitoring/alerts.yaml")?;
    let mut rows = Vec::new();
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap_or_default();
        let field = |start: &str| {
            let value = rule.lines().find_map(|line| line.trim().strip_prefix(start));
            let value = value.with_context(|| format!("the alert {name} has no `{start}`"));
            value.map(|value| value.trim().trim_matches('\'').to_owned())
        };
        let url = field("runbook_url:")?;
        let (_, runbook) = url.split_once("}}/").with_context(|| format!("unexpected runbook {url}"))?;
        rows.push([
            format!("[{name}](../../{runbook})"),
            field("labels: {severity:")?.replace('}', ""),
            field("for:")?,
            field("summary:")?.replace("{{ $labels.instance }}", "A node"),
        ]);
    }
    Ok(table(["Alert", "Severity", "Fires after", "Meaning"], rows))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Health {
    conditions: BTreeMap<String, Condition>,
    events: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Condition {
    severity: String,
    meaning: String,
    /// Relative to `docs/`.
    runbook: String,
}

pub fn conditions() -> Result<String> {
    let health: Health = wording("conditions.toml")?;
    let names = Kind::ALL.iter().map(|kind| kind.name);
    let described = entries(health.conditions, names).context("conditions.toml")?;
    let rows = Kind::ALL.iter().zip(described).map(|(kind, Condition { severity, meaning, runbook })| {
        [format!("[`{}`](../../{runbook})", kind.name), severity, meaning]
    });
    let conditions = table(["Kind", "Severity", "Meaning"], rows);

    let kinds = event_kinds()?;
    let meanings = entries(health.events, kinds.iter().map(String::as_str)).context("conditions.toml")?;
    let rows = kinds.iter().zip(meanings).map(|(kind, meaning)| [format!("`{kind}`"), meaning]);
    let events = table(["Kind", "Meaning"], rows);
    Ok(format!("## Health conditions\n\n{conditions}\n## Events\n\n{events}"))
}

/// Events have no enum. The comment on `ClusterEvent::kind`, which is also the API's description, lists their kinds.
fn event_kinds() -> Result<Vec<String>> {
    let source = read("proto/src/rest/http_api/health.rs")?;
    let (_, fields) = source.split_once("pub struct ClusterEvent {").context("no ClusterEvent")?;
    let (comments, _) = fields.split_once("pub kind:").context("ClusterEvent has no kind")?;
    Ok(comments.split('`').skip(1).step_by(2).map(str::to_owned).collect())
}
