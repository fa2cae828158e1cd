//! Compares the manual's settings, metrics and problem types with the code.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, bail};
use borough::settings::{self, Sources};
use borough_proto::problem::ProblemKind;
use serde_json::Value;

use super::page::{pages, root};
use super::report;

const MIB: u64 = 1 << 20;

#[test]
fn every_setting_is_documented_with_its_default() -> Result<()> {
    let text = fs::read_to_string(root()?.join("docs/reference/configuration.md"))?;
    for (heading, defaults) in [
        ("Node settings", serde_json::to_value(borough_node::Config::default())?),
        ("Router settings", serde_json::to_value(borough_router::Config::default())?),
    ] {
        let section = text.split("\n## ").find(|section| section.starts_with(heading)).context(heading)?;
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
        let documented = rows.filter_map(|(key, rest)| Some(format!("{key} = {}", rest.split_once(" |")?.0)));
        compare(&documented.collect(), &flatten("", &defaults)).context(heading)?;
    }
    Ok(())
}

/// `key = default` for each setting, spelled as in the manual.
fn flatten(key: &str, value: &Value) -> BTreeSet<String> {
    let default = match (value, value.as_u64()) {
        (Value::Object(table), _) => {
            return table.iter().flat_map(|(name, value)| flatten(&format!("{key}.{name}"), value)).collect();
        }
        (Value::Null, _) => "auto".to_owned(),
        (Value::Array(items), _) if items.is_empty() => "none".to_owned(),
        (Value::String(text), _) if text.is_empty() => "none".to_owned(),
        (Value::String(text), _) => text.clone(),
        (_, Some(bytes)) if bytes > 0 && bytes.is_multiple_of(MIB) => format!("{} MiB", bytes / MIB),
        _ => value.to_string(),
    };
    BTreeSet::from([format!("{} = {default}", key.trim_start_matches('.'))])
}

#[test]
fn configuration_examples_load() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    let sources = Sources { file: Some(file.path().to_owned()), ..Sources::default() };
    for page in pages()? {
        for block in &page.toml_blocks {
            fs::write(&file, block)?;
            let loaded = match block.lines().next() {
                Some("# node.toml") => settings::load_node(&sources).map(drop),
                Some("# router.toml") => settings::load::<borough_router::Config>(&sources).map(drop),
                Some("# sinks.toml") => Ok(borough_sink::Config::load(file.path()).map(drop)?),
                // The TypeScript client's tests apply the schema.
                Some("# Cargo.toml" | "# schema.toml") => continue,
                _ => bail!("{}: start TOML blocks with a comment that names the file", page.name),
            };
            loaded.context(page.name.clone())?;
        }
    }
    Ok(())
}

/// Reads the source, because a scrape lacks the metrics whose first event has not happened.
#[test]
fn every_metric_is_documented() -> Result<()> {
    let root = root()?;
    let mut actual = BTreeSet::new();
    let mut paths = Vec::from(
        ["node", "node/state", "node/storage", "router", "proto"].map(|dir| root.join(dir).join("src")),
    );
    while let Some(path) = paths.pop() {
        if path.file_stem().is_some_and(|stem| stem == "tests") {
            continue;
        }
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                paths.push(entry?.path());
            }
        } else {
            actual.extend(metric_names(&fs::read_to_string(path)?, '"'));
        }
    }
    // Only test builds have it.
    actual.remove("borough_overtaken_messages_total");
    // The target of log lines.
    actual.remove("borough_node");
    compare(&metric_names(&fs::read_to_string(root.join("docs/operate/monitoring.md"))?, '`'), &actual)
}

fn metric_names(text: &str, quote: char) -> BTreeSet<String> {
    let names = text.split(quote).filter(|name| name.starts_with("borough_"));
    names
        .filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_problem_type_is_documented_with_its_status() -> Result<()> {
    let text = fs::read_to_string(root()?.join("docs/guide/api.md"))?;
    for kind in ProblemKind::all() {
        let name = format!("`{}`", kind.urn().trim_start_matches("urn:borough:problem:"));
        let status = kind.status().to_string();
        assert!(text.lines().any(|row| row.contains(&name) && row.contains(&status)), "{status} {name}");
    }
    Ok(())
}

fn compare(documented: &BTreeSet<String>, actual: &BTreeSet<String>) -> Result<()> {
    let missing = actual.difference(documented).map(|item| format!("not in the manual: {item}"));
    let stale = documented.difference(actual).map(|item| format!("not in the code: {item}"));
    report(&missing.chain(stale).collect::<Vec<_>>())
}
