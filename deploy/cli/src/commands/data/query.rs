//! `borough query`: prints the matches of any filter with their keys and ETags.

use std::collections::BTreeMap;

use anyhow::Result;
use borough_client::{Client, Doc, Expand, Json, Search};
use borough_proto::limits::PAGE_SIZE_MAX;
use borough_query::language::filter::parse_order;
use borough_query::language::path;
use borough_transfer::export::one_line;
use futures::TryStreamExt as _;
use serde_json::Value;

use crate::cli::QueryArgs;
use crate::commands::client;
use crate::commands::data::documents::{count_deadline, sort_keys};
use crate::exit::{print_data, warn};

/// The warnings, the total and the plan of each page go to standard error.
///
/// # Errors
/// When no index narrows the filter, or a page cannot be read.
pub async fn run(args: QueryArgs) -> Result<()> {
    let mut left = args.limit.unwrap_or(u64::MAX);
    let page_size = u32::try_from(left).unwrap_or(PAGE_SIZE_MAX).clamp(1, PAGE_SIZE_MAX);
    let mut pages = search(&client(&args.target)?, &args)?.page_size(page_size).pages();
    while let Some(page) = pages.try_next().await? {
        for warning in &page.warnings {
            warn(warning);
        }
        if let Some(total) = page.total_size {
            eprintln!("total: {total}");
        }
        if let Some(plan) = &page.plan {
            eprintln!("plan: {}", serde_json::to_string(plan)?);
        }
        for item in page.items.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            print_data(&line(item))?;
            left -= 1;
        }
        if left == 0 {
            break;
        }
    }
    Ok(())
}

fn search(client: &Client, args: &QueryArgs) -> Result<Search<Json>> {
    let search = match &args.partition {
        None => client.raw(&args.collection).search(),
        Some(id) => client.sorted(&args.collection).search_partition(id),
    };
    let search = search.sort_keys(sort_keys(args.start.clone(), args.end.clone()));
    let mut search =
        search.deadline(count_deadline(&args.target)).filter(args.filter.as_deref().unwrap_or_default());
    for key in parse_order(args.order_by.as_deref().unwrap_or_default())? {
        search =
            if key.descending { search.order_by_descending(&key.field) } else { search.order_by(&key.field) };
    }
    if let Some(lists) = &args.fields {
        let fields: Vec<String> = lists.iter().map(String::as_str).flat_map(paths).collect();
        search = search.fields(fields);
    }
    for (reference, targets) in references(&args.expand) {
        search = search.expand(reference, targets);
    }
    if args.total_size {
        search = search.total_size();
    }
    if args.scan {
        search = search.scan();
    }
    if args.explain {
        search = search.explain();
    }
    Ok(search.skip(args.skip))
}

/// What the options `--expand` ask for.
pub(crate) fn references(lists: &[String]) -> BTreeMap<String, Expand> {
    if lists.is_empty() { BTreeMap::new() } else { Expand::parse_list(&lists.join(",")) }
}

/// Splits at the commas outside quoted names.
pub(crate) fn paths(mut list: &str) -> Vec<String> {
    let mut found = Vec::new();
    loop {
        let (start, rest) = list.split_at_checked(path::extended_len(list)).unwrap_or(("", list));
        let Some((end, later)) = rest.split_once(',') else { break };
        found.push(format!("{start}{end}"));
        list = later;
    }
    found.push(list.to_owned());
    found
}

pub(crate) fn line(item: &Doc<Json>) -> String {
    let [id, etag] = [item.id.as_str(), item.etag.as_str()].map(Value::from);
    let sort =
        item.sort.as_deref().map(|sort| format!(",\"sort\":{}", Value::from(sort))).unwrap_or_default();
    let expanded =
        item.expanded_json().map(|json| format!(",\"expanded\":{}", one_line(json))).unwrap_or_default();
    format!("{{\"id\":{id}{sort},\"etag\":{etag},\"document\":{}{expanded}}}\n", one_line(item.value.get()))
}

#[cfg(test)]
mod tests {
    use super::paths;

    #[test]
    fn a_comma_in_a_quoted_name_separates_no_fields() {
        assert_eq!(paths(r#"a,.hits["a,b"],.c,d.e"#), ["a", r#".hits["a,b"]"#, ".c", "d.e"]);
    }
}
