//! `borough backup list` and `borough backup verify`, which need no cluster.

use anyhow::{Result, ensure};
use borough_backup::format::Damage;
use borough_backup::{Chain, CutSummary};
use borough_proto::rest::http_api::format_time;
use borough_transfer::import::counted;
use futures::TryStreamExt as _;
use indicatif::{HumanBytes, HumanCount};

use super::open;
use super::output::{Output, kind};
use crate::cli::BackupSource;
use crate::exit::{print, print_data, say};
use crate::terminal::{self, new_table};

const RECENT_CUTS: u64 = 20;

pub async fn list(source: &BackupSource, all: bool) -> Result<()> {
    let storage = open(&source.from, &source.bucket, false)?;
    let mut table = new_table(&["backup", "time", "kind", "collections", "records", "size"], 3..6);
    let mut problems = Vec::new();
    // `periods` has the spans in which every moment can be restored. `previous` is the number and the time of the cut
    // before this one.
    let (mut periods, mut previous) = (Vec::<(u64, u64)>::new(), (0, 0));
    for chain in Chain::list(&storage).await? {
        let mut damaged = Vec::from_iter(chain.damage().map(ToString::to_string));
        let (first, end) = (chain.cuts.start, chain.cuts.end);
        let recent = if all || source.json { first } else { end.saturating_sub(RECENT_CUTS) };
        if chain.keys().is_empty() {
            if !source.bucket.key_file.is_empty() && chain.damage().is_none() {
                say(&format!("chain {} is not encrypted", chain.name));
            }
        } else if !source.json {
            say(&format!("chain {} is encrypted to key {}", chain.name, chain.keys().join(" and ")));
        }
        if chain.cuts.is_empty() {
            say(&format!("the full backup of chain {} is unfinished", chain.name));
        } else if recent > first + 1 {
            say(&format!("backups {} to {} are not shown; use --all", first + 1, recent - 1));
        }
        // Only the first hidden cut is read. If it is continuous, the later ones are assumed to be, because a job of an
        // older release can only have run earlier.
        let mut cuts =
            chain.read(&storage, (first..end).filter(move |&cut| cut <= first + 1 || cut >= recent));
        let mut last = None;
        while let Some(read) = cuts.try_next().await? {
            let read = match read {
                Ok((cut, _)) if storage.has_private_key(&cut.keys) => Ok(storage.decrypt(cut).await?),
                read => read.map(|(cut, _)| cut),
            };
            let read = match read {
                Ok(cut) => Damage::split(storage.complete(cut, last.take()).await)?,
                damaged => damaged,
            };
            let read = read.map(|cut| CutSummary::from(&*last.insert(cut)));
            if let Ok(cut) = &read {
                let is_hidden = (first + 1..recent).contains(&cut.cut);
                let number = if is_hidden && cut.continuous { recent - 1 } else { cut.cut };
                let (number, from_ms) = std::mem::replace(&mut previous, (number, cut.time_ms));
                let until_ms =
                    cut.continuous_until_ms.map_or(cut.time_ms, |closed_ms| closed_ms.saturating_sub(1));
                match periods.last_mut() {
                    _ if !cut.continuous || number + 1 != cut.cut || until_ms < from_ms => {}
                    Some((_, to_ms)) if *to_ms == from_ms => *to_ms = until_ms,
                    _ => periods.push((from_ms, until_ms)),
                }
                if is_hidden {
                    continue;
                }
            }
            match read {
                Ok(cut) if source.json => print_data(&(serde_json::to_string(&cut)? + "\n"))?,
                Ok(cut) => _ = table.add_row(row(&cut)),
                Err(damage) => damaged.push(damage.to_string()),
            }
        }
        // The cuts that build on a damaged one name it again.
        damaged.dedup();
        if !damaged.is_empty() && chain.is_gone(&storage).await? {
            say(&format!("chain {} was deleted during the listing", chain.name));
        } else {
            problems.append(&mut damaged);
        }
    }
    for (from, to) in periods.into_iter().filter(|_| !source.json) {
        say(&format!(
            "`restore --at` can restore any time from {} to {}",
            format_time(from),
            format_time(to)
        ));
    }
    if !source.json {
        print(&terminal::fit(table, terminal::size().map_or(u16::MAX, |size| size.columns)))?;
    }
    ensure!(
        problems.is_empty(),
        "the location has damaged backups; run `borough backup verify`\n{}",
        problems.join("\n")
    );
    Ok(())
}

fn row(cut: &CutSummary) -> [String; 6] {
    [
        cut.cut.to_string(),
        format_time(cut.time_ms),
        kind(cut).to_owned(),
        if cut.sealed { "?".to_owned() } else { cut.collections.len().to_string() },
        HumanCount(cut.records).to_string(),
        HumanBytes(cut.bytes).to_string(),
    ]
}

pub async fn verify(source: &BackupSource, deep: bool) -> Result<()> {
    let (storage, output) = (open(&source.from, &source.bucket, false)?, Output::new(source.json)?);
    let report = borough_backup::verify(&storage, deep, &|event| output.show(event)).await?;
    let text = format!(
        "{}checked {} and {} ({}): {}",
        report.problems.iter().map(|damage| format!("{damage}\n")).collect::<String>(),
        counted(report.cuts, "backup"),
        counted(report.files as u64, "data file"),
        HumanBytes(report.bytes),
        counted(report.problems.len() as u64, "problem"),
    );
    // A closed stdout must not turn damage into success.
    let printed = output.result("verified", &report, &text);
    ensure!(
        report.problems.is_empty(),
        "the location has damaged backups\nhint: replace these files from a copy, or start a new chain with `borough backup run --full`"
    );
    ensure!(
        report.sealed.is_empty(),
        "could compare only the checksums of chain {}\nhint: give the private key of each chain with --key-file, \
         which can be repeated",
        report.sealed.join(" and ")
    );
    printed
}
