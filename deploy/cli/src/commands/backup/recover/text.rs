//! The report of a recovery, for people.

use std::fmt::Display;

use borough_backup::CutSummary;
use borough_node::operations::recover::report::{Conflict, Report, Shard, Unreadable};
use borough_proto::rest::http_api::DoubtfulTransaction;
use borough_proto::text::escape;
use borough_transfer::import::counted;

/// The lines of one section, and the names in one line. `recovery.json` has all.
const SHOWN_MAX: usize = 20;

pub fn describe(cut: &CutSummary, report: &Report, location: &str) -> String {
    let documents = counted(report.shards.iter().map(|shard| shard.documents).sum(), "document");
    let collections = counted(cut.collections.len() as u64, "collection");
    let mut text = format!("recovered {documents} in {collections}\n");
    if report.transactions_completed > 0 {
        let count = counted(report.transactions_completed, "transaction");
        text += &format!("completed {count} that had committed\n");
    }
    let incomplete = report.shards.iter().filter(|shard| !shard.complete);
    let unchecked = report.shards.iter().filter_map(|shard| {
        Some(format!("shard {}: until {}", shard.shard, shard.unchecked_until.as_ref()?))
    });
    let (partial, in_doubt): (Vec<_>, Vec<_>) = report.transactions.iter().partition(|found| found.partial);
    let missing = report.missing_ranges.iter().map(|range| format!("{} to {}", range.first, range.last));
    let damage = report.damage.iter().map(|damage| format!("{}: {}", damage.directory, damage.detail));
    let standby = report.standby.iter().flat_map(|standby| {
        let lost = format!("its primary's writes after backup {} of {} are lost", standby.cut, standby.time);
        std::iter::once(lost).chain(standby.caveats.iter().cloned())
    });
    let sections = [
        section("This cluster was a standby", standby),
        section("Lost: the documents of these hash ranges, and their parts of all transactions", missing),
        section(
            "May be lost: later writes to these shards, which lack an intact quorum",
            incomplete.map(shard),
        ),
        section("Partial transactions; correct their documents", partial.into_iter().map(transaction)),
        section("Transactions in doubt; check their documents", in_doubt.into_iter().map(transaction)),
        section(
            "If these shards lack writes, more transactions may be partial; the logs no longer tell",
            unchecked,
        ),
        section(
            "Index conflicts; after the restore, change or delete these documents to finish the index",
            report.conflicts.iter().map(conflict),
        ),
        section("Unreadable records", report.unreadable.iter().map(unreadable)),
        section("Damaged files", damage),
        section("Notes", report.notes.iter()),
    ];
    text += &sections.concat();
    let is_complete = report.missing_ranges.is_empty() && report.shards.iter().all(|shard| shard.complete);
    if is_complete && report.standby.is_none() {
        text += "\nA quorum of every shard was read, so no acknowledged write is lost.\n";
    }
    let suffix = if cut.keys.is_empty() { "" } else { ".age" };
    let flags =
        cut.pin.as_ref().map(|pin| format!(" --key-file PRIVATE-KEY --pin {pin}")).unwrap_or_default();
    text + &format!(
        "\nThe full report is {}/recovery.json{suffix}. Create a new cluster, then run:\n  borough restore --from {location}{flags}",
        location.trim_end_matches('/')
    )
}

fn section(title: &str, lines: impl Iterator<Item = impl Display>) -> String {
    match shown(lines) {
        lines if lines.is_empty() => String::new(),
        lines => format!("\n{title}:\n  {}\n", lines.join("\n  ")),
    }
}

fn shown(mut items: impl Iterator<Item = impl Display>) -> Vec<String> {
    let mut shown: Vec<_> =
        items.by_ref().take(SHOWN_MAX).map(|item| escape::line(&item.to_string()).into_owned()).collect();
    shown.extend(Some(items.count()).filter(|&more| more > 0).map(|more| format!("and {more} more")));
    shown
}

fn shard(shard: &Shard) -> String {
    let end =
        shard.last_change.as_ref().map_or("never changed".into(), |time| format!("last changed {time}"));
    format!("shard {} from {}: {end}", shard.shard, shard.directory)
}

fn transaction(found: &DoubtfulTransaction) -> String {
    let mut parts = Vec::new();
    for (title, documents) in [("written", &found.written), ("not written", &found.unwritten)] {
        if !documents.is_empty() {
            parts.push(format!("{title}: {}", shown(documents.iter()).join(", ")));
        }
    }
    let verb = if found.partial { "missing from" } else { "may be missing from" };
    parts.push(format!("{verb} shard {}", shown(found.shards.iter()).join(", ")));
    format!("{}: {}", found.time, parts.join("; "))
}

fn conflict(conflict: &Conflict) -> String {
    let problem = if conflict.duplicate { "the same value" } else { "an invalid value" };
    format!("index {}: {problem} in {}", conflict.index, shown(conflict.documents.iter()).join(", "))
}

fn unreadable(found: &Unreadable) -> String {
    let mut what = found.collection.as_ref().map_or_else(
        || "idempotency keys, queued events or other internal records".to_owned(),
        |name| format!("documents of {name}"),
    );
    what.extend(found.after.iter().map(|document| format!(" after {document}")));
    what.extend(found.before.iter().map(|document| format!(" before {document}")));
    let result = match &found.filled_from {
        None => "lost".to_owned(),
        Some(other) if found.outdated => format!("taken from the older replica in {other}"),
        Some(other) => format!("taken from {other}"),
    };
    format!("shard {} in {}: {what}: {result}", found.shard, found.directory)
}
