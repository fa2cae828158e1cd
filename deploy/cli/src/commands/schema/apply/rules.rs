//! Counts the stored documents that fail a file's new rules. The cluster checks only writes.

use anyhow::{Context as _, Result};
use borough_client::Client;
use borough_proto::rest::http_api::Aggregation;
use borough_query::Expression;
use futures::TryStreamExt as _;

use super::definitions::{Definitions, rules};

/// A warning for each new or changed rule that stored documents fail, or may fail.
pub async fn failing(client: &Client, wanted: &Definitions, current: &Definitions) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, collection) in &wanted.collections {
        let Some(existing) = current.collections.get(name) else { continue };
        let before = rules(&existing.options);
        let folds = existing.indexes.values().flat_map(|index| &index.fields).any(|field| field.ignore_case);
        for (rule, condition) in rules(&collection.options) {
            if before.get(&rule) == Some(&condition) {
                continue;
            }
            let filter = format!("NOT ({condition})");
            let has_times = Expression::parse(&condition).is_ok_and(|rule| !rule.times_as_text().is_empty());
            let caveat = match (folds, has_times) {
                (true, _) => ", which ignores case where an index does",
                (false, true) => ", which compares times as instants where an index does",
                (false, false) => "",
            };
            let counted = if folds || has_times {
                count_here(client, name, &condition).await
            } else {
                count(client, name, &filter).await
            };
            let found = match counted {
                Ok(0) => continue,
                Ok(1) => format!("1 stored document fails rule {rule}"),
                Ok(many) => format!("{many} stored documents fail rule {rule}"),
                Err(error) => format!("cannot count the stored documents that fail rule {rule} ({error:#})"),
            };
            warnings.push(format!(
                "collection {name}: {found}; a write must repair or delete such a document. List them with \
                 `borough query {name} --scan --filter '{}'`{caveat}",
                filter.replace('\'', r"'\''")
            ));
        }
    }
    warnings
}

/// Reads every document, because a filter reads case and times as the indexes do, and a rule never does.
async fn count_here(client: &Client, collection: &str, condition: &str) -> Result<u64> {
    let (rule, mut failing) = (Expression::parse(condition)?, 0);
    let mut documents = client.raw(collection).search().scan().page_size(1000).stream();
    while let Some(document) = documents.try_next().await? {
        failing += u64::from(!rule.matches(document.value.get().as_bytes()));
    }
    Ok(failing)
}

async fn count(client: &Client, collection: &str, filter: &str) -> Result<u64> {
    let search = client.raw(collection).search().filter(filter).scan().strict(false);
    let items = search.aggregate(&[], &[("n", Aggregation::count())]).await?;
    let count = items.first().and_then(|item| item.values.get("n")).context("the response has no count")?;
    Ok(count.get().parse()?)
}
