//! `borough aggregate`: prints counts, sums, averages and extremes, one group per line.

use anyhow::Result;
use borough_client::{Json, Search};
use borough_proto::rest::http_api::AggregateReply;
use borough_query::language::filter::{Order, parse_order_of};
use borough_query::language::path;
use borough_transfer::export::one_line;

use crate::cli::AggregateArgs;
use crate::commands::client;
use crate::commands::data::documents::{count_deadline, sort_keys};
use crate::exit::{print_data, warn};

/// # Errors
/// When no index narrows the filter, or the result is past a limit.
pub async fn run(args: AggregateArgs) -> Result<()> {
    let client = client(&args.target)?;
    let search: Search<Json> = match &args.partition {
        None => client.raw(&args.collection).search(),
        Some(id) => client.sorted(&args.collection).search_partition(id),
    };
    let search = search.sort_keys(sort_keys(args.start.clone(), args.end.clone()));
    let search =
        search.deadline(count_deadline(&args.target)).filter(args.filter.as_deref().unwrap_or_default());
    let mut search = if args.scan { search.scan() } else { search };
    for Order { written, descending, .. } in
        parse_order_of(args.order_by.as_deref().unwrap_or_default(), path::validate)?
    {
        search = if descending { search.order_by_descending(&written) } else { search.order_by(&written) };
    }
    if let Some(limit) = args.limit {
        search = search.group_limit(limit);
    }
    let group_by: Vec<_> = args.group_by.iter().map(String::as_str).collect();
    let select: Vec<_> = args.select.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    let AggregateReply { items, warnings, .. } = search.aggregate_with_warnings(&group_by, &select).await?;
    for item in &items {
        print_data(&format!("{}\n", one_line(&serde_json::to_string(item)?)))?;
    }
    for warning in warnings {
        warn(&warning);
    }
    for (name, _) in select {
        match items.iter().filter_map(|item| *item.skipped.get(name)?).sum::<u64>() {
            0 => {}
            1 => warn(&format!("{name} skipped 1 value that is not a number")),
            count => warn(&format!("{name} skipped {count} values that are not numbers")),
        }
    }
    Ok(())
}
