//! Writes the differences, and reports the documents that are not back.
//!
//! The histories are taken a slice at a time, whose writes are sent in the order that `order` chooses. A document that
//! has changed since it was read is compared again at once. A refused write does not stop the others. It is tried again
//! after all of them, for as long as some succeed, because it may have needed a document of a later slice, or room in a
//! quota.

use anyhow::Result;
use borough_net::exchange::backup::{BackupClient, BackupError};
use borough_proto::limits::TRANSACTION_OPS_MAX;
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, Document, OpStatus};
use borough_proto::{ClusterMap, CollectionId};
use borough_query::writes::write::refusal_of;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;

use super::events::Marks;
use super::history::History;
use super::live::{self, PARALLEL_CALLS};
use super::order::{self, Group};
use super::spill::Spill;
use super::{Difference, Preview, resume};
use crate::{BackupOptions, Event, Observer, Phase, Storage, Worker};

/// A batch ends before the group that would take it past this.
const BATCH_BYTES: usize = 256 << 10;
const GROUP_BYTES_MAX: usize = 4 << 20;
const GROUP_TOO_LARGE: &str =
    "it is in a cycle of references or unique values that is too large for one transaction";
/// How often a document is read again because it has changed, before it counts as refused.
const ATTEMPTS_MAX: usize = 100;
const TARGET_ERASED: &str = "it has an enforced reference, and its target was erased";
const KEEPS_CHANGING: &str = "it keeps changing";

/// A document that is not wholly back.
#[derive(Debug, Serialize)]
pub struct Unrestored {
    pub collection: String,
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    pub reason: String,
    /// Its write was refused. Otherwise a later change was kept.
    #[serde(skip)]
    pub is_skipped: bool,
}

impl Difference {
    /// The document's entry in the list of what is kept, if it has one.
    pub fn unrestored(&self) -> Option<Unrestored> {
        let (reason, wire::DocumentKey { id, sort, .. }) = (self.kept.clone()?, self.key.clone());
        Some(Unrestored { collection: self.collection.clone(), id, sort, reason, is_skipped: false })
    }
}

/// Takes a cut before the preview's documents are overwritten. Returns the time to restore in order to undo that, or
/// `None` if these backups cannot undo it.
pub async fn save(
    client: &BackupClient,
    storage: &Storage,
    preview: &Preview,
    observer: Observer<'_>,
) -> Option<u64> {
    let written = preview
        .targets
        .iter()
        .filter(|one| preview.collections.get(&one.name).is_some_and(|counts| counts.writes() > 0));
    let collections = Vec::from_iter(written.flat_map(|target| &target.live).map(|info| info.id));
    Box::pin(Worker::new(client, storage, BackupOptions::default(), observer).cover(&collections)).await.ok()
}

/// Writes the differences, and returns the number of written documents. `report` gets each that is not wholly back.
pub async fn apply(
    client: &BackupClient,
    preview: &Preview,
    observer: Observer<'_>,
    report: impl FnMut(Unrestored),
) -> Result<u64> {
    resume::run(client, preview, observer, Box::pin(write_all(client, preview, observer, report))).await
}

async fn write_all(
    client: &BackupClient,
    preview: &Preview,
    observer: Observer<'_>,
    mut report: impl FnMut(Unrestored),
) -> Result<u64> {
    let (mut written, mut left) = (0, None::<Spill<History>>);
    loop {
        let mut pass = Pass { client, preview, observer, written: 0, refused: Spill::default() };
        let histories = left.as_ref().unwrap_or(&preview.histories);
        Box::pin(pass.run(histories, &mut report)).await?;
        written += pass.written;
        if pass.refused.count() > 0 && pass.refused.count() < histories.count() {
            left = Some(pass.refused);
            continue;
        }
        for history in pass.refused.entries() {
            let history = history?;
            let collection = live::locate(preview, &history)?.0.to_owned();
            let History { id, sort, refusal: reason, .. } = history;
            report(Unrestored { collection, id, sort, reason, is_skipped: true });
        }
        return Ok(written);
    }
}

/// What became of a write.
#[derive(Clone)]
enum Outcome {
    Written,
    /// The document is not as it was read. That may be the write's own doing, if it was repeated after a lost reply.
    Changed,
    Refused(String),
}

/// One attempt at each of a list of histories.
struct Pass<'a> {
    client: &'a BackupClient,
    preview: &'a Preview,
    observer: Observer<'a>,
    written: u64,
    refused: Spill<History>,
}

impl Pass<'_> {
    async fn run(&mut self, histories: &Spill<History>, report: &mut impl FnMut(Unrestored)) -> Result<()> {
        (self.observer)(Event::Phase(Phase::Restore, histories.count() as usize));
        let mut histories = histories.entries();
        loop {
            let mut slice = live::next_slice(&mut histories)?;
            let count = slice.len();
            if count == 0 {
                return Ok(());
            }
            for _ in 0..ATTEMPTS_MAX {
                let mut changed = Vec::new();
                while !slice.is_empty() {
                    let differences =
                        Box::pin(live::differences(self.client, self.preview, &mut slice)).await?;
                    Box::pin(self.write(&differences, &mut changed, report)).await?;
                }
                slice = changed;
            }
            for history in slice {
                self.refused.push(&History { refusal: KEEPS_CHANGING.to_owned(), ..history })?;
            }
            (0..count).for_each(|_| (self.observer)(Event::Step));
        }
    }

    /// Adds the documents that have to be read again to `changed`.
    async fn write(
        &mut self,
        differences: &[Difference],
        changed: &mut Vec<History>,
        report: &mut impl FnMut(Unrestored),
    ) -> Result<()> {
        let (client, map) = (self.client, &*self.client.map().await?);
        let preview = self.preview;
        let (writes, others): (Vec<_>, Vec<_>) = differences.iter().partition(|one| one.is_write());
        others.into_iter().filter_map(Difference::unrestored).for_each(&mut *report);
        for round in order::rounds(&map.wire().indexes, &writes) {
            let batches = live::batches(map, round, BATCH_BYTES, describe);
            let sent =
                Vec::from_iter(batches.iter().map(|batch| Box::pin(send(client, map, preview, batch))));
            let outcomes: Vec<_> =
                futures::stream::iter(sent).buffered(PARALLEL_CALLS).boxed().try_collect().await?;
            for (one, outcome) in batches.iter().flatten().flatten().zip(outcomes.into_iter().flatten()) {
                match outcome {
                    Outcome::Written => {
                        self.written += 1;
                        one.unrestored().into_iter().for_each(&mut *report);
                    }
                    Outcome::Changed => changed.push(one.history.clone()),
                    Outcome::Refused(refusal) => {
                        self.refused.push(&History { refusal, ..one.history.clone() })?
                    }
                }
            }
        }
        Ok(())
    }
}

fn bytes(group: &Group<'_>) -> usize {
    group.iter().flat_map(|one| &one.wanted).map(|document| document.body.len()).sum()
}

/// A group's first id, and its share of a batch. A group of several writes is a transaction, and gets a batch of its own.
fn describe<'g>(group: &'g Group<'_>) -> (&'g str, usize) {
    let id = group.first().map_or("", |one| one.key.id.as_str());
    (id, if group.len() > 1 { BATCH_BYTES + 1 } else { bytes(group) })
}

/// Returns an outcome for each write of the batch.
async fn send(
    client: &BackupClient,
    map: &ClusterMap,
    preview: &Preview,
    batch: &[Group<'_>],
) -> Result<Vec<Outcome>> {
    let all = |outcome| vec![outcome; batch.iter().map(Vec::len).sum()];
    if batch.iter().any(|group| group.len() > TRANSACTION_OPS_MAX || bytes(group) > GROUP_BYTES_MAX) {
        return Ok(all(Outcome::Refused(GROUP_TOO_LARGE.to_owned())));
    }
    let unit = |group: &Group<'_>| wire::Unit {
        ops: group.iter().map(|one| op(one, &preview.marks)).collect(),
        ..Default::default()
    };
    let units = batch.iter().map(unit).collect();
    let replies = match client.write_documents(units).await {
        Ok(replies) => replies,
        Err(BackupError::Split) => return Ok(all(Outcome::Changed)),
        Err(BackupError::Refused(reason)) => return Ok(all(Outcome::Refused(reason))),
        Err(error) => return Err(error.into()),
    };
    let mut outcomes = Vec::new();
    for unit in &replies {
        let is_changed = unit.ops.iter().any(|reply| {
            use OpStatus::{Blocked, Exists, NotFound, PreconditionFailed};
            matches!(reply.status(), Exists | PreconditionFailed | NotFound | Blocked)
        });
        outcomes.extend(unit.ops.iter().map(|reply| match reply.succeeded() {
            true => Outcome::Written,
            false if is_changed => Outcome::Changed,
            false if lacks_erased_target(reply, map, preview) => Outcome::Refused(TARGET_ERASED.to_owned()),
            false => Outcome::Refused(reason(reply, map)),
        }));
    }
    let is_complete = outcomes.len() == batch.iter().map(Vec::len).sum::<usize>();
    Ok(if is_complete { outcomes } else { all(Outcome::Changed) })
}

/// The write that restores a document, on condition that it is still as it was read.
fn op(difference: &Difference, marks: &Marks) -> wire::Op {
    let wire::DocumentKey { collection, id, sort } = difference.key.clone();
    let if_match = Vec::from_iter(difference.live.as_ref().map(|live| live.version));
    let precondition =
        Some(wire::Precondition { if_absent: if_match.is_empty(), if_match, ..Default::default() });
    let (restored, no_cascade) = (marks.of(difference), difference.wanted.is_none());
    let options = Some(Box::new(wire::OpOptions { restored, no_cascade, ..Default::default() }));
    let op = wire::Op { collection, id, sort, precondition, options, ..Default::default() };
    match &difference.wanted {
        Some(Document { body, flags, expires_ms, .. }) => {
            let action = Some(Action::Put(wire::Put { document: body.clone(), flags: *flags }));
            wire::Op { action, expires_ms: *expires_ms, ttl_ms: expires_ms.map(|_| 0), ..op }
        }
        None => wire::Op { action: Some(Action::Delete(wire::Delete {})), ..op },
    }
}

fn lacks_erased_target(reply: &wire::OpReply, map: &ClusterMap, preview: &Preview) -> bool {
    reply.reference_refusal() == wire::op_reply::ReferenceRefusal::MissingTarget
        && reply.culprit.as_ref().is_some_and(|target| {
            map.collection_by_id(CollectionId(target.collection))
                .is_some_and(|info| preview.erasures.covers(&info.name, &target.id))
        })
}

fn reason(reply: &wire::OpReply, map: &ClusterMap) -> String {
    let text = match reply.status() {
        OpStatus::Aborted => "it can only be written together with a document that was refused",
        OpStatus::CollectionFull => "its collection has reached its quota",
        OpStatus::PartitionFull => "its partition has reached its quota",
        OpStatus::TooMuchWork => "it needs too much work for one request",
        other => other.as_str_name(),
    };
    refusal_of(reply, map, &[]).map_or_else(|| text.to_owned(), |problem| problem.detail.clone())
}
