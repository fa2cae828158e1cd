//! Says how to keep rows that share an id. What works depends on the collection, which the reader cannot see.

use borough_client::Client;

use super::read::{Findings, Resemblance};
use crate::cli::ImportArgs;

/// The collection as the next import would find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    Missing,
    Sorted,
    Unsorted,
    /// In a dry run, or without the `admin` right.
    Unknown,
}

impl Target {
    /// Asks the cluster only if the answer is needed. `stored` says that the collection has accepted rows.
    pub async fn find(client: &Client, args: &ImportArgs, findings: &Findings, stored: bool) -> Self {
        let of = |sorted| if sorted { Self::Sorted } else { Self::Unsorted };
        if stored {
            return of(args.sort.is_some());
        }
        let needed = findings.duplicates.is_some() || findings.sorted_export != Resemblance::None;
        let Some(name) = args.collection().filter(|_| needed && !args.dry_run) else { return Self::Unknown };
        match client.admin().collection(name).await {
            Ok(found) => found.map_or(Self::Missing, |found| of(found.sort_key)),
            Err(_) => Self::Unknown,
        }
    }

    /// The steps to an import with `flag`.
    fn import_with(self, args: &ImportArgs, flag: &str) -> String {
        let name = args.collection().unwrap_or_default();
        match self {
            Self::Missing | Self::Sorted => format!("import with {flag}"),
            Self::Unsorted => format!(
                "delete {name} first (it has no sort key) or choose a new collection, then import with {flag}"
            ),
            Self::Unknown => format!("import into a new or sorted collection with {flag}"),
        }
    }
}

/// Warnings about the keys of the rows that were read.
pub fn warnings(args: &ImportArgs, findings: &Findings, target: Target) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(duplicates) = &findings.duplicates {
        // A full export has its own keys and refuses `--sort`.
        warnings.push(if findings.full_export {
            format!("warning: {duplicates}")
        } else {
            let steps = target.import_with(args, "a --sort field that tells them apart");
            format!("warning: {duplicates}. To keep all rows, {steps}")
        });
    }
    if findings.sorted_export == Resemblance::OneItemPerId && findings.result.is_ok() {
        warnings.push(format!(
            "warning: the input looks like an export of a sorted collection, but `sort` was read as an \
             ordinary field. To make it the sort key, {}",
            target.import_with(args, "`--sort sort`")
        ));
    }
    warnings
}

/// The ways to continue after [`Resemblance::RepeatedId`].
pub fn after_repeated_id(args: &ImportArgs, target: Target) -> String {
    let keep_all = format!("To keep every item, {}", target.import_with(args, "`--sort sort`"));
    let collapse = match target {
        Target::Sorted => return keep_all,
        Target::Missing | Target::Unsorted => "To keep one row per id",
        Target::Unknown => "To keep one row per id in a collection without a sort key",
    };
    format!("{keep_all}. {collapse}, name the input's format with --format")
}
