//! `borough cluster revive`: says what may be lost, asks, waits for the revival, and prints its report.

use std::time::Duration;

use anyhow::{Result, bail};
use borough_client::Admin;
use borough_proto::rest::http_api::{DoubtfulTransaction, Revival, RevivalDocument, Revive, RevivedShard};
use borough_proto::text::escape;
use tokio::time::{Instant, sleep};

use super::operations::{SILENCE_MAX, admin};
use crate::cli::ReviveArgs;
use crate::exit::print;
use crate::terminal::agreed;

const POLL: Duration = Duration::from_millis(300);

/// # Errors
/// When the cluster refuses, the operator does not agree, or no router responds for long.
pub(crate) async fn run(args: ReviveArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let mut request = Revive::new(args.nodes.iter().copied());
    request.allow_empty = args.allow_empty;
    let preview = admin.revival(&request).await?;
    let empty = empty_shards(&preview);
    if preview.state == "preview" {
        eprintln!("{}", effects(&preview));
        if let Some(shard) = empty.first().filter(|_| !args.allow_empty) {
            bail!("shard {shard} has no intact replica left; to start it empty, pass --allow-empty");
        }
        if let Some(why) = &preview.waits {
            bail!("{}", escape::line(why));
        }
        if !args.yes
            && !agreed(
                "Will the lost nodes stay off for good, and should the shards be revived?",
                "pass --yes if the lost nodes will stay off",
            )?
        {
            bail!("cancelled; nothing was changed");
        }
        if !args.yes && empty_shards(&admin.revival(&request).await?) != empty {
            bail!("the surviving replicas have changed meanwhile; run the command again");
        }
    }
    request.allow_empty = !empty.is_empty();
    let started = admin.revive(&request).await?;
    request.allow_empty = false;
    let report = follow(&admin, &request, started).await?;
    if args.json {
        print(&format!("{:#}\n", serde_json::to_value(&report)?))
    } else {
        print(&describe(&report))
    }
}

/// The shards that a preview shows as lost entirely.
fn empty_shards(preview: &Revival) -> Vec<u32> {
    let empty = preview.shards.iter().filter(|shard| preview.state == "preview" && shard.survivor.is_none());
    empty.map(|shard| shard.shard).collect()
}

async fn follow(admin: &Admin, request: &Revive, mut report: Revival) -> Result<Revival> {
    let (mut told, mut heard) = (String::new(), Instant::now());
    while report.state != "done" {
        let step = if report.state == "checking" { "the shards serve; checking indexes" } else { "reviving" };
        let line = report.waits.as_ref().map_or(step.to_owned(), |waits| format!("{step} ({waits})"));
        if line != told {
            eprintln!("{}", escape::line(&line));
            told = line;
        }
        sleep(POLL).await;
        match admin.revival(request).await {
            Ok(next) => (report, heard) = (next, Instant::now()),
            Err(_) if heard.elapsed() < SILENCE_MAX => {}
            Err(error) => bail!("{error}; the revival goes on, so run this command again for its report"),
        }
    }
    Ok(report)
}

fn effects(preview: &Revival) -> String {
    format!(
        "This removes {} for good, and cannot be undone.
{}
Transactions across shards that involve these may become partial, and unique values may be duplicated.
The report lists both. Watches of these hashes expire, and the next backup is a full one.

The lost nodes must stay off. Those that reach only each other can still accept writes, which are lost.
",
        nodes(preview),
        shards(preview),
    )
}

fn nodes(report: &Revival) -> String {
    let ids: Vec<_> = report.nodes.iter().map(u64::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

fn shards(report: &Revival) -> String {
    let line = |shard: &RevivedShard| {
        let successor = shard.successor.map(|id| format!(", now shard {id}")).unwrap_or_default();
        let survivor = shard.survivor.map(|node| {
            let time = shard.last_change.as_ref().map(|time| format!(" (last changed {time})"));
            let (documents, position) = (shard.documents, shard.position);
            format!(
                ": node {node} has {documents} documents, up to ETag \"{position:x}\"{}",
                time.unwrap_or_default()
            )
        });
        format!(
            "shard {}{successor}, hashes {} to {}{}",
            shard.shard,
            shard.first,
            shard.last,
            survivor.unwrap_or_default()
        )
    };
    let (kept, empty): (Vec<_>, Vec<_>) = report.shards.iter().partition(|shard| shard.survivor.is_some());
    section("May be lost: later writes to these shards", kept.into_iter().map(line))
        + &section(
            "Lost: all documents of these shards, which have no intact replica",
            empty.into_iter().map(line),
        )
}

fn describe(report: &Revival) -> String {
    let (partial, in_doubt): (Vec<_>, Vec<_>) = report.transactions.iter().partition(|found| found.partial);
    let conflicts =
        report.conflicts.iter().map(|found| format!("{}: {}", found.index, listed(&found.documents)));
    let notes = [
        (report.transactions_completed > 0).then(|| {
            format!("transactions that had committed and were completed: {}", report.transactions_completed)
        }),
        report.unchecked_until.as_ref().map(|time| {
            format!("more transactions from before {time} may be partial; the logs no longer tell")
        }),
        (report.omitted > 0).then(|| {
            format!(
                "findings that did not fit into the report: {}; to find all duplicates, create the unique indexes again",
                report.omitted
            )
        }),
        report.waits.as_ref().map(|why| format!("{why}; run this command again")),
    ];
    [
        format!("removed {}, and revived their shards\n", nodes(report)),
        shards(report),
        section("Partial transactions; correct their documents", partial.into_iter().map(transaction)),
        section("Transactions in doubt; check their documents", in_doubt.into_iter().map(transaction)),
        section("Duplicate unique values; change or delete the first document of each, and run this command again", conflicts),
        section("Notes", notes.into_iter().flatten()),
        "\nRepairs now add replicas; `borough cluster status` shows them.\n".to_owned(),
        "Repeat recent erasures, reset external copies such as search indexes, and take a backup.\n"
            .to_owned(),
    ]
    .concat()
}

fn transaction(found: &DoubtfulTransaction) -> String {
    let lists = [("written", &found.written), ("not written", &found.unwritten)];
    let lists = lists.iter().filter(|(_, documents)| !documents.is_empty());
    let shards: Vec<_> = found.shards.iter().map(u32::to_string).collect();
    let lists: String = lists.map(|(title, documents)| format!("; {title}: {}", listed(documents))).collect();
    format!("{}, in shard {}{lists}", found.time, shards.join(" and "))
}

fn listed(documents: &[RevivalDocument]) -> String {
    documents.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let lines: String = lines.map(|line| format!("  {}\n", escape::line(&line))).collect();
    if lines.is_empty() { lines } else { format!("\n{title}:\n{lines}") }
}
