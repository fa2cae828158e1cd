//! Options of `borough aggregate`.

use borough_proto::rest::http_api::Aggregation;
use clap::Args;

use super::Target;

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  borough aggregate orders --group-by city --select n=count --order-by 'n desc' --limit 10"
)]
pub struct AggregateArgs {
    /// Collection name
    pub collection: String,
    /// Use only the items with this id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub partition: Option<String>,
    /// Start at this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub start: Option<String>,
    /// Stop before this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub end: Option<String>,
    /// As in `borough query`
    #[arg(long)]
    pub filter: Option<String>,
    /// Form a group for each distinct value of this field, or for each element with '.tags[]'. Repeat it for more fields
    #[arg(long, value_name = "FIELD")]
    pub group_by: Vec<String>,
    /// Compute count, sum:FIELD, avg:FIELD, min:FIELD or max:FIELD, optionally after NAME=. Repeat it for more values
    #[arg(long, value_name = "VALUE", value_parser = named, required_unless_present = "group_by")]
    pub select: Vec<(String, Aggregation)>,
    /// Sort the groups by values of --select or fields of --group-by, such as 'revenue desc'
    #[arg(long, value_name = "NAMES")]
    pub order_by: Option<String>,
    /// Print only the first groups
    #[arg(long, value_name = "COUNT")]
    pub limit: Option<u32>,
    /// Read the whole collection instead of an index
    #[arg(long)]
    pub scan: bool,
    #[command(flatten)]
    pub target: Target,
}

/// Without a name, the text is the name.
fn named(text: &str) -> Result<(String, Aggregation), String> {
    let (name, value) = text.split_once('=').filter(|(name, _)| !name.contains(':')).unwrap_or((text, text));
    let aggregation = match value.split_once(':') {
        None if value == "count" => Aggregation::count(),
        Some(("sum", field)) => Aggregation::sum(field),
        Some(("avg", field)) => Aggregation::avg(field),
        Some(("min", field)) => Aggregation::min(field),
        Some(("max", field)) => Aggregation::max(field),
        _ => return Err("expected count, sum:FIELD, avg:FIELD, min:FIELD or max:FIELD".to_owned()),
    };
    Ok((name.to_owned(), aggregation))
}
