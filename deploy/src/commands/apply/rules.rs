//! Counts the stored documents that fail a file's new rules. The cluster checks only writes.

use anyhow::{Context as _, Result};
use borough_client::Client;
use borough_proto::http_api::Aggregation;

use super::definitions::{Definitions, rules};

/// A warning for each new or changed rule that stored documents fail, or may fail.
pub async fn failing(client: &Client, wanted: &Definitions, current: &Definitions) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, collection) in &wanted.collections {
        let Some(before) = current.collections.get(name).map(|found| rules(&found.options)) else { continue };
        for (rule, condition) in rules(&collection.options) {
            if before.get(&rule) == Some(&condition) {
                continue;
            }
            let filter = format!("NOT ({condition})");
            let found = match count(client, name, &filter).await {
                Ok(0) => continue,
                Ok(1) => format!("1 stored document fails rule {rule}"),
                Ok(many) => format!("{many} stored documents fail rule {rule}"),
                Err(error) => format!("cannot count the stored documents that fail rule {rule} ({error:#})"),
            };
            warnings.push(format!(
                "collection {name}: {found}; a write must repair or delete such a document. List them with \
                 `borough query {name} --scan --filter '{}'`",
                filter.replace('\'', r"'\''")
            ));
        }
    }
    warnings
}

async fn count(client: &Client, collection: &str, filter: &str) -> Result<u64> {
    let search = client.raw(collection).search().filter(filter).scan();
    let items = search.aggregate(&[], &[("n", Aggregation::count())]).await?;
    let count = items.first().and_then(|item| item.values.get("n")).context("the response has no count")?;
    Ok(count.get().parse()?)
}
