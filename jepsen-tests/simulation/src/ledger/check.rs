//! Compares the documents after a revival with the ledger. The revival's report must explain every difference.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use borough_proto::cluster::key::hash_id;
use borough_proto::rest::http_api::{Revival, RevivalDocument, RevivedShard, format_time};
use jepsen_tests::record::Kind;
use serde::{Deserialize, Serialize};

use super::{Document, Entry, stock};
use crate::system;

/// A revived shard.
#[derive(Debug)]
pub struct Range {
    pub hashes: RangeInclusive<u64>,
    /// The survivor knew its log to be committed up to here. Writes with higher versions may be lost.
    pub position: u64,
}

impl Range {
    /// The acknowledged versions of its documents.
    fn versions<'a>(&self, entries: impl Iterator<Item = &'a Entry>) -> impl Iterator<Item = u64> {
        let parts = entries.flat_map(|entry| entry.parts.iter().zip(&entry.versions));
        parts.filter(|(part, _)| self.hashes.contains(&hash_id(&part.id))).map(|(_, &version)| version)
    }
}

/// What a revival has reported.
#[derive(Debug)]
pub struct Report {
    pub ranges: Vec<Range>,
    /// The ids of the documents in transactions that are partial or in doubt.
    doubted: BTreeSet<String>,
    /// Those of them whose prepared writes were discarded.
    unwritten: BTreeSet<String>,
    /// Those of the documents that share a unique value.
    conflicting: BTreeSet<String>,
    /// The first of each conflict, which the operator is told to change. The index knows only the other one.
    pub surplus: BTreeSet<String>,
    /// Earlier transactions may be partial without being listed.
    unchecked_until: Option<String>,
}

fn ids<'a>(documents: impl Iterator<Item = &'a RevivalDocument>) -> BTreeSet<String> {
    documents.map(|document| document.id.clone()).collect()
}

impl Report {
    pub fn of(revival: &Revival) -> anyhow::Result<Self> {
        let range = |shard: &RevivedShard| {
            let hashes = u64::from_str_radix(&shard.first, 16)?..=u64::from_str_radix(&shard.last, 16)?;
            Ok(Range { hashes, position: shard.position })
        };
        let transactions = || revival.transactions.iter();
        Ok(Self {
            ranges: revival.shards.iter().map(range).collect::<anyhow::Result<_>>()?,
            doubted: ids(transactions().flat_map(|it| it.written.iter().chain(&it.unwritten))),
            unwritten: ids(transactions().flat_map(|it| &it.unwritten)),
            conflicting: ids(revival.conflicts.iter().flat_map(|it| &it.documents)),
            surplus: ids(revival.conflicts.iter().filter_map(|it| it.documents.first())),
            unchecked_until: revival.unchecked_until.clone(),
        })
    }

    /// Whether each range has acknowledged a write that began after `since_ns`.
    pub fn is_served_since(&self, entries: &[Entry], since_ns: u64) -> bool {
        let later = || entries.iter().filter(|entry| entry.start_ns > since_ns);
        self.ranges.iter().all(|range| range.versions(later()).next().is_some())
    }

    fn is_unchecked(&self, entry: &Entry) -> bool {
        self.unchecked_until
            .as_ref()
            .is_some_and(|until| format_time(system::wall_ms(entry.start_ns)) <= *until)
    }

    fn range_of(&self, id: &str) -> Option<&Range> {
        self.ranges.iter().find(|range| range.hashes.contains(&hash_id(id)))
    }
}

/// Shows whether a schedule has tested anything.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Acknowledged writes that the revived shards lack.
    pub lost_inside: usize,
    /// Acknowledged writes that other shards lack.
    pub lost_outside: usize,
    /// Transactions of which only some parts are left.
    pub partial: usize,
    /// Those of them that the report does not list, because the logs were too short.
    pub unlisted: usize,
    /// Entries that were begun and acknowledged while the lost shards had no quorum.
    pub served_meanwhile: usize,
}

pub struct Comparison<'a> {
    pub entries: &'a [Entry],
    pub found: &'a BTreeMap<String, Document>,
    pub report: &'a Report,
    /// When the hosts were lost, and when the operator gave the command.
    pub lost_ns: u64,
    pub ordered_ns: u64,
}

impl Comparison<'_> {
    pub fn run(&self, violations: &mut Vec<String>) -> Counts {
        let mut counts = Counts::default();
        for entry in self.entries {
            violations.extend(self.of_entry(entry, &mut counts).map(|what| format!("{what}: {entry:?}")));
            let is_meanwhile = entry.start_ns > self.lost_ns && entry.end_ns < self.ordered_ns;
            counts.served_meanwhile += usize::from(is_meanwhile && entry.end == Kind::Ok);
        }
        violations.extend(self.of_documents());
        let is_unreported = |all: &Vec<Document>| {
            all.len() > 1 && all.iter().any(|owner| !self.report.conflicting.contains(&owner.id))
        };
        let unreported = owners(self.found).into_values().filter(is_unreported);
        violations.extend(unreported.map(|all| format!("a duplicate is not reported: {all:?}")));
        violations.extend(self.report.ranges.iter().filter_map(|range| self.of_versions(range)));
        counts
    }

    fn has(&self, part: &Document) -> bool {
        self.found.get(&part.id) == Some(part)
    }

    fn of_entry(&self, entry: &Entry, counts: &mut Counts) -> Option<String> {
        let is_begun = entry.parts.iter().any(|part| self.has(part));
        match entry.end {
            Kind::Fail if is_begun => return Some("a refused transaction was applied".to_owned()),
            Kind::Ok if entry.versions.len() != entry.parts.len() => return Some("no versions".to_owned()),
            Kind::Ok => {}
            _ if is_begun => {}
            _ => return None,
        }
        let missing: Vec<_> = entry.parts.iter().enumerate().filter(|(_, part)| !self.has(part)).collect();
        let is_doubted = entry.parts.iter().any(|part| self.report.doubted.contains(&part.id));
        for &(place, Document { id, .. }) in &missing {
            let (range, version) = (self.report.range_of(id), entry.versions.get(place));
            let count = if range.is_some() { &mut counts.lost_inside } else { &mut counts.lost_outside };
            *count += usize::from(entry.end == Kind::Ok);
            match range {
                _ if entry.start_ns > self.lost_ns => {
                    return Some(format!("lost {id}, written after the loss"));
                }
                None if !self.report.unwritten.contains(id) => {
                    return Some(format!("lost {id} outside the reported ranges, and not in doubt"));
                }
                // A prepare gives the version, and the entry that applies it may still come after the position.
                Some(Range { position, .. }) if version.is_some_and(|it| it <= position) && !is_doubted => {
                    return Some(format!("lost {id} before the reported position {position}"));
                }
                _ => {}
            }
        }
        let is_partial = is_begun && !missing.is_empty();
        counts.partial += usize::from(is_partial);
        counts.unlisted += usize::from(is_partial && !is_doubted);
        (is_partial && !is_doubted && !self.report.is_unchecked(entry))
            .then(|| "a partial transaction is not reported".to_owned())
    }

    /// Every document was written by someone, and the stock is still there.
    fn of_documents(&self) -> Vec<String> {
        let written = self.entries.iter().flat_map(|entry| entry.parts.clone()).chain(stock());
        let known: BTreeSet<String> = written.filter(|part| self.has(part)).map(|part| part.id).collect();
        let strange = self.found.values().filter(|found| !known.contains(&found.id));
        let gone = stock().filter(|item| !self.found.contains_key(&item.id));
        let strange = strange.map(|found| format!("nobody wrote {found:?}"));
        strange.chain(gone.map(|item| format!("lost {}, which every replica had", item.id))).collect()
    }

    /// The revived shard gives out none of the versions that the lost one has acknowledged.
    fn of_versions(&self, range: &Range) -> Option<String> {
        let before = range.versions(self.entries.iter().filter(|entry| entry.end_ns < self.ordered_ns)).max();
        match range.versions(self.entries.iter().filter(|entry| entry.start_ns > self.ordered_ns)).min() {
            None => Some(format!("no write has succeeded in the revived {range:x?}")),
            Some(after) => (Some(after) <= before)
                .then(|| format!("version {after} follows {before:?} in the revived {range:x?}")),
        }
    }
}

/// The documents that have each name.
pub fn owners(found: &BTreeMap<String, Document>) -> BTreeMap<String, Vec<Document>> {
    let mut owners = BTreeMap::<String, Vec<Document>>::new();
    for document in found.values() {
        if let Some(name) = &document.name {
            owners.entry(name.clone()).or_default().push(document.clone());
        }
    }
    owners
}
