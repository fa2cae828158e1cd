//! Checks that the manual's settings files load, and that the table behind its list of metrics is complete.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, bail};
use borough::settings::{self, Sources};
use borough_net::metrics::ALL;

use super::page::{pages, root};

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
fn every_metric_in_the_sources_is_in_the_table() -> Result<()> {
    let root = root()?;
    let mut actual = BTreeSet::new();
    let mut paths = Vec::from(
        ["node", "node/placement", "node/state", "node/storage", "router", "proto"]
            .map(|dir| root.join(dir).join("src")),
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
            actual.extend(metric_names(&fs::read_to_string(path)?));
        }
    }
    // Only test builds have it.
    actual.remove("borough_overtaken_messages_total");
    for metric in ALL {
        actual.remove(metric.name);
    }
    assert!(actual.is_empty(), "add these metrics to proto/net/src/metrics.rs: {actual:?}");
    Ok(())
}

fn metric_names(text: &str) -> BTreeSet<String> {
    let names = text.split('"').filter(|name| name.starts_with("borough_"));
    names
        .filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
        .map(str::to_owned)
        .collect()
}
