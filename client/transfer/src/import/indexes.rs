//! Restores or verifies the indexes of a full export. They are built after the documents, which is faster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use borough_client::{Admin, Error};
use borough_proto::text::escape;
use borough_query::index::definition::is_same_index;

use super::report::Report;
use super::rows::Destination;
use crate::cli::ImportArgs;
use crate::export::format::NamedIndex;

const POLL_EVERY: Duration = Duration::from_millis(250);
/// A build that waits this long without progress needs an operator.
const BLOCKED_MAX: Duration = Duration::from_secs(30);

pub async fn restore(
    admin: &Admin,
    args: &ImportArgs,
    collections: &[Arc<Destination>],
    report: &Report<'_>,
) -> Result<()> {
    let indexes = collections
        .iter()
        .flat_map(|collection| collection.indexes.iter().map(move |index| (&collection.name, index)));
    let indexes: Vec<_> = indexes.collect();
    let mut builds = Vec::new();
    for (collection, NamedIndex { name, definition }) in indexes {
        let title = format!("index {name} of {collection}");
        // An index that exists keeps its own folding, unless the export names one.
        let found = match admin.index(collection, name).await {
            Err(Error::NotFound(_)) if !args.verify => {
                admin.start_index(collection, name, &definition.clone().restored()).await
            }
            found => found,
        };
        let index = found?;
        ensure!(
            is_same_index(&index.definition(), definition),
            "{title} has another definition than in the export"
        );
        for warning in &index.warnings {
            report.note(&format!("warning: {warning}"));
        }
        if !index.is_ready() {
            ensure!(!args.verify, "{title} is still being built");
            builds.push((title, index.operation));
        }
    }
    for (title, operation) in builds {
        report.note(&format!("building {title} (operation {operation})"));
        wait(admin, &operation).await.with_context(|| format!("{title} is not ready"))?;
    }
    Ok(())
}

pub async fn wait(admin: &Admin, operation: &str) -> Result<()> {
    let (mut bytes, mut progressed) = (0, Instant::now());
    loop {
        let build = admin.operation(operation).await?;
        match (build.state.as_str(), build.waits) {
            ("done", _) => return Ok(()),
            ("running", Some(reason)) if build.bytes_done == bytes => {
                ensure!(
                    progressed.elapsed() < BLOCKED_MAX,
                    "it continues once this is resolved: {}",
                    escape::line(&reason)
                );
            }
            ("running", _) => (bytes, progressed) = (build.bytes_done, Instant::now()),
            (state, _) => bail!("operation {operation} is {state}"),
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}
