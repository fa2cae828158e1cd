//! Finds the transactions that a restore would undo only in part.
//!
//! Each change of a transaction adds a [`Transaction`] to a list, which says whether that change goes back or stays.
//! Combining the list then gives the transactions that have both.

use anyhow::Result;
use borough_proto::cluster::key::hash_id;
use borough_proto::wire::CopyRecord;
use serde::Serialize;

use super::history::Step;
use super::spill::{Combine, Spill};
use super::{Difference, fields, label};

/// A transaction, with one example each of the documents that go back and of those that stay.
#[derive(Clone, PartialEq, Serialize, prost::Message)]
pub struct Transaction {
    #[serde(skip)]
    #[prost(fixed64, tag = "1")]
    id: u64,
    #[serde(rename = "time", serialize_with = "crate::event::rfc3339")]
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    #[prost(uint64, tag = "3")]
    pub documents: u64,
    #[prost(string, tag = "4")]
    pub undone: String,
    #[prost(string, tag = "5")]
    pub stays: String,
}

impl Transaction {
    /// The change of one `document`, which may be undone in some fields and stay in others.
    pub(super) fn part(step: Step, document: &str, is_undone: bool, stays: bool) -> Self {
        let [undone, stays] =
            [is_undone, stays].map(|is| if is { document.to_owned() } else { String::new() });
        Self { id: step.transaction.unwrap_or(0), time_ms: step.time_ms, documents: 1, undone, stays }
    }
}

impl Combine for Transaction {
    type Key = u64;

    fn key(&self) -> u64 {
        self.id
    }

    fn hash(&self) -> u64 {
        self.id
    }

    fn weight(&self) -> usize {
        2 * size_of::<Self>() + self.undone.len() + self.stays.len()
    }

    fn absorb(&mut self, other: Self) {
        self.time_ms = self.time_ms.min(other.time_ms);
        self.documents += other.documents;
        // Two different documents make a clearer example than one that is partly kept.
        if self.undone.is_empty() || (self.undone == self.stays && !other.undone.is_empty()) {
            self.undone = other.undone;
        }
        if self.stays.is_empty() || (self.undone == self.stays && !other.stays.is_empty()) {
            self.stays = other.stays;
        }
    }
}

/// The step of a change that may belong to a transaction.
pub fn step_of(record: &CopyRecord) -> Option<Step> {
    let origin = record.origin.as_ref()?;
    // Positions are counted by shard, so it takes the time too to tell units apart.
    let in_one_shard =
        || (origin.unit != 0).then(|| hash_id(&format!("{} {}", origin.unit, origin.stamp_ms)));
    let transaction = Some(origin.part.map(|part| part.transaction).or_else(in_one_shard)?);
    Some(Step { version: record.version, time_ms: origin.stamp_ms, transaction, digest: 0 })
}

/// Adds the changes of a document that the restore covers. Only the `chosen` fields are undone, unless there are none.
pub fn add(parts: &mut Spill<Transaction>, difference: &Difference, chosen: &[String]) -> Result<()> {
    let Difference { collection, key, history, kept, .. } = difference;
    if history.steps.iter().all(|step| step.transaction.is_none()) {
        return Ok(());
    }
    let document = label(collection, &key.id, key.sort.as_deref());
    let mut steps = history.steps.clone();
    steps.sort_by_key(|step| step.version);
    let mut digest =
        fields::digest(history.before.as_ref().map(|before| &*before.body).unwrap_or_default(), chosen);
    let has_fields = history.before.is_some() && history.after.is_some();
    let goes_back = history.is_change() && (kept.is_none() || difference.is_write());
    for step in steps {
        let is_chosen =
            chosen.is_empty() || (std::mem::replace(&mut digest, step.digest) != step.digest && has_fields);
        if step.transaction.is_some() {
            parts.push(&Transaction::part(
                step,
                &document,
                is_chosen && goes_back,
                !is_chosen || kept.is_some(),
            ))?;
        }
    }
    Ok(())
}

/// The transactions of which some changes go back, and others stay.
pub fn partial(parts: Spill<Transaction>) -> Result<Spill<Transaction>> {
    let mut partial = Spill::default();
    parts.combine(|one| {
        let is_partial = one.documents > 1 && !one.undone.is_empty() && !one.stays.is_empty();
        if is_partial { partial.push(&one) } else { Ok(()) }
    })?;
    Ok(partial)
}
