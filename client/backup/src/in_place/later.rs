//! Finds out what has happened to the changed documents since the interval.
//!
//! The live documents do not tell: a field may have changed and changed back, and a missing document may have expired or
//! been deleted. The writes of an earlier run of the same restore need no mark to be told apart. They only give values
//! their earlier state, and a value that has it is neither written nor listed.

use std::collections::HashMap;

use anyhow::{Context as _, Result, ensure};
use borough_net::exchange::backup::BackupClient;
use borough_proto::cluster::key::hash_id;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::{CopyRecord, Document};

use super::changes::Changes;
use super::history::{Changed, History, Step, is_document, split};
use super::revert::{expire_together, has_expired, text};
use super::spill::Spill;
use super::{Preview, fields};
use crate::chains::plan::Plan;
use crate::{Observer, Storage};

/// A backup job can take the changes that the cluster holds while they are being read.
const ATTEMPTS_MAX: usize = 5;

/// A summary of one document's changes after the interval. Its size does not depend on their number.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Later {
    /// The last write. Its body is only needed if it expires.
    #[prost(message, optional, tag = "1")]
    last: Option<Document>,
    /// The first deletion or expiry.
    #[prost(message, optional, tag = "2")]
    removal: Option<Step>,
    /// The sorted hashes of the paths that the interval has changed, and that have changed again.
    #[prost(fixed64, repeated, tag = "3")]
    paths: Vec<u64>,
    #[prost(bool, tag = "4")]
    has_new_expiry: bool,
}

impl Later {
    /// A write that has given the document this state, or a removal if it has no body.
    pub fn of(state: Document, time_ms: u64) -> Self {
        if state.body.is_empty() {
            let removal = Step { version: state.version, time_ms, ..Default::default() };
            return Self { removal: Some(removal), ..Default::default() };
        }
        Self { last: Some(state), ..Default::default() }
    }

    /// Adds one change. They may come in any order, and more than once.
    pub fn add(&mut self, [before, after]: [Option<&Document>; 2], change: Self) {
        self.removal = self.removal.into_iter().chain(change.removal).min_by_key(|step| step.version);
        let Some(mut state) = change.last else { return };
        if let Some(after) = after {
            self.has_new_expiry |= !expire_together(after, &state);
            let versions = [before.map(text), Some(text(after)), Some(text(&state))];
            fields::changed_again(versions, "", &mut |path| self.paths.push(hash_id(path)));
            self.paths.sort_unstable();
            self.paths.dedup();
        }
        if state.expires_ms.is_none() {
            state.body = Default::default();
        }
        self.last = self.last.take().into_iter().chain([state]).max_by_key(|state| state.version);
    }

    pub fn weight(&self) -> usize {
        let last = self.last.as_ref().map_or(0, prost::Message::encoded_len);
        size_of::<Self>() + last + size_of_val(self.paths.as_slice())
    }

    pub fn was_written(&self) -> bool {
        self.last.is_some()
    }

    /// Whether the document has been removed, and written again after that.
    fn is_new(&self) -> bool {
        self.removal.zip(self.last.as_ref()).is_some_and(|(removal, last)| removal.version <= last.version)
    }

    /// Whether the value at `path` has changed. The empty path is the whole body.
    pub fn has_changed(&self, path: &str) -> bool {
        self.is_new() || self.paths.binary_search(&hash_id(path)).is_ok()
    }

    pub fn has_changed_expiry(&self) -> bool {
        self.is_new() || self.has_new_expiry
    }

    /// The last state of a missing document, if it is missing only because of the expiry time that it had `after` the
    /// interval.
    pub fn expired<'d>(&'d self, after: &'d Document, now_ms: u64) -> Option<&'d Document> {
        let (last, gone_ms) =
            (self.last.as_ref().unwrap_or(after), self.removal.map_or(now_ms, |step| step.time_ms));
        (!self.has_changed_expiry() && has_expired(last.expires_ms, gone_ms)).then_some(last)
    }
}

impl Preview {
    /// Reads the changes from the end of the interval up to now. Call it again if the preview has waited for an answer.
    pub async fn add_later_changes(
        &mut self,
        client: &BackupClient,
        storage: &Storage,
        observer: Observer<'_>,
    ) -> Result<()> {
        let Some(end) = self.end.as_deref().filter(|_| self.histories.count() > 0) else { return Ok(()) };
        let mut parts = Box::pin(self.read_later(client, storage, end, observer)).await;
        for _ in 1..ATTEMPTS_MAX {
            if parts.is_err() {
                parts = Box::pin(self.read_later(client, storage, end, observer)).await;
            }
        }
        let parts = parts.with_context(|| {
            let time = format_time(end.cut.time_ms);
            format!("cannot read the changes after {time}, which have to be kept; nothing was changed")
        })?;
        let mut histories = Spill::default();
        parts.combine(|history| {
            // `Changed` lets some other documents through.
            let is_known = history.is_change() || !history.steps.is_empty();
            if is_known { histories.push(&history) } else { Ok(()) }
        })?;
        self.histories = histories;
        Ok(())
    }

    /// Returns the histories, followed by a part for each later change.
    async fn read_later(
        &self,
        client: &BackupClient,
        storage: &Storage,
        end: &Plan,
        observer: Observer<'_>,
    ) -> Result<Spill<History>> {
        let (mut parts, mut changed) = (Spill::default(), Changed::default());
        for history in self.histories.entries() {
            let history = history?;
            if history.is_change() {
                changed.insert(history.target, &history.id, history.sort.as_deref());
            }
            parts.push(&history)?;
        }
        let mut changes = Box::pin(Changes::new(client, storage, end, None)).await?;
        ensure!(
            changes.is_complete,
            "these backups have not recorded all of this cluster's changes since then\nhint: restore a copy with --as, \
             or one partition without --until"
        );
        changes.retain_files(|file| changed.may_be_in(file));
        let positions = HashMap::<u32, u32>::from_iter(
            self.targets.iter().zip(0..).filter_map(|(one, position)| Some((one.after?, position))),
        );
        let mut visit = |record: CopyRecord| {
            let Some(&position) = positions.get(&record.collection) else { return Ok(()) };
            if !is_document(&record) || !changed.may_have(position, &record) {
                return Ok(());
            }
            let (time_ms, is_erased) =
                record.origin.as_ref().map_or((0, false), |origin| (origin.stamp_ms, origin.erased));
            let (history, Some(state)) = split(position, record) else { return Ok(()) };
            // An erasure has turned this write into a removal.
            let erased = is_erased.then(|| state.clone());
            let mut later = Later::of(state, time_ms);
            later.last = later.last.or(erased);
            parts.push(&History { later: Some(Box::new(later)), ..history })
        };
        // The held changes come first, before a backup job takes them.
        let id = self.partition.as_deref();
        Box::pin(changes.visit_held(id, &mut visit)).await?;
        Box::pin(changes.visit_stored(id, observer, &mut visit)).await?;
        Ok(parts)
    }
}
