//! Reads the rows of a [`Shortcut`] in place of a partition's documents.
//!
//! A row's key ends like that of its document. So a run of documents becomes a run of one value's rows, with the same
//! ranks, by exchanging the start of its keys. It never leaves the documents that the request has asked for.

use std::ops::Bound;

use borough_node_storage::store::StoreError;
use borough_proto::limits::SHORTCUT_KEYS_MAX;
use borough_proto::wire::Shortcut;
use borough_query::Invalid;
use bytes::Bytes;

use super::{Run, Selector, words};
use crate::{View, keys};

/// Makes one run of documents for each partition, and adds the rows of the matches elsewhere.
pub(super) fn divide(runs: &[Run], collection: u32, shortcut: &Shortcut) -> Result<Vec<Run>, Invalid> {
    let Shortcut { index, partitions, values, elsewhere, .. } = shortcut;
    if [runs.len(), partitions.len(), values.len(), runs.len() * elsewhere.len()]
        .iter()
        .any(|&count| count > SHORTCUT_KEYS_MAX)
    {
        return Err(Invalid::new("filter", format!("has a shortcut of more than {SHORTCUT_KEYS_MAX} keys")));
    }
    let mut divided = Vec::new();
    for run in runs {
        divided.extend(partitions.iter().filter_map(|partition| run.within(collection, partition)));
        divided.extend(elsewhere.iter().map(|value| run.of_rows(&keys::scoped(keys::ROW, *index, value))));
    }
    Ok(divided)
}

impl Run {
    /// The part of this run that lies in `partition`, if there is one.
    fn within(&self, collection: u32, partition: &Bytes) -> Option<Self> {
        let first = keys::scoped(keys::DOCUMENT, collection, partition);
        let ((Bound::Included(start), Bound::Excluded(end)), Bound::Excluded(after)) =
            (&self.range, keys::after_prefix(&first))
        else {
            return None;
        };
        let (start, end) = (first.max(start.clone()), after.min(end.clone()));
        (start < end).then(|| Self {
            range: (Bound::Included(start), Bound::Excluded(end)),
            partition: Some(partition.clone()),
            ..self.clone()
        })
    }

    /// The run of the index rows that start with `head` and belong to this run's documents.
    fn of_rows(&self, head: &[u8]) -> Self {
        let moved = |key: &[u8]| [head, keys::unscoped(key)].concat();
        let bound = |own: &Bound<Bytes>| own.as_ref().map(|key| Bytes::from(moved(key)));
        let collection = self.prefix.get(..keys::SCOPE_BYTES).unwrap_or_default();
        let end = match &self.range.1 {
            Bound::Excluded(end) if end.starts_with(collection) => bound(&self.range.1),
            _ => keys::after_prefix(head),
        };
        let range = (bound(&self.range.0), end);
        Self {
            prefix: moved(&self.prefix),
            rank: self.rank.clone(),
            range,
            is_global: false,
            partition: None,
        }
    }
}

impl Selector {
    /// The runs to read in place of `run`, if there are any that spare work.
    pub(super) fn shortcut<V: View + ?Sized>(
        &self,
        view: &V,
        run: &Run,
    ) -> Result<Option<Vec<Run>>, StoreError> {
        let (Some(shortcut), Some(partition)) = (&self.select.shortcut, &run.partition) else {
            return Ok(None);
        };
        // Most of several partitions are in other shards.
        if self.runs.len() > 1 && view.scan(run.range.clone(), false).next().transpose()?.is_none() {
            return Ok(Some(Vec::new()));
        }
        let scope: &[u8] = if shortcut.partition_scope { partition } else { &[] };
        let head = keys::scoped(keys::ROW, shortcut.index, scope);
        let run_of = |value: &Bytes| run.of_rows(&[&head[..], &value[..]].concat());
        let of_words = match &shortcut.words {
            Some(wanted) => words::rarest(view, wanted, &head, |word| Some(run_of(word)))?,
            None => Some(Vec::new()),
        };
        Ok(of_words.map(|runs| shortcut.values.iter().map(run_of).chain(runs).collect()))
    }
}
