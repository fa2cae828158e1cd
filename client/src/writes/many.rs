//! Updates or deletes all documents that a search finds, page by page.
//!
//! A batch writes a page at the versions that the search saw. If a document has changed since, the page is read again,
//! because a write's `if` does not test exactly as a search does.
//!
//! A deletion that its referrers prevent is postponed, because they may be among the matches.

use std::collections::HashSet;
use std::future::IntoFuture;
use std::time::Duration;

use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::UpdateRequest;
use futures::future::BoxFuture;
use serde_json::Value;
use tokio::time::Instant;

use crate::batch::{BatchWrite, ItemKey, no_ttl_text, ttl_text};
use crate::document::Doc;
use crate::error::{Error, Result};
use crate::queries::search::Search;
use crate::transport::Call;
use crate::writes::transaction::operation_on;
use crate::writes::update::Edit;

/// A request may update 60 MiB in one shard, and a document may have 1 MiB.
const PAGE_SIZE: u32 = 50;

/// Changes the documents that a [`Search`] finds, and returns their number. It is not atomic. A document that no longer
/// matches is skipped, and none is changed twice. The search's deadline covers each request.
///
/// A failure is [`Error::Incomplete`] if any document was or may have been changed. [`Error::stopped_at`] names the
/// document at fault.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct WriteMany {
    search: Search<Value>,
    /// `None` deletes.
    edit: Option<Edit>,
    ttl: Option<String>,
}

impl WriteMany {
    pub(crate) fn new<T>(search: Search<T>, edit: Option<Edit>) -> Self {
        let mut search = search.fields::<Value>(Vec::<String>::new()).page_size(PAGE_SIZE).explain();
        search.request.expand = None;
        search.request.any_order = true;
        search.request.deletes = edit.is_none();
        search.request.strict.get_or_insert(true);
        // A follower could leave out recent documents.
        (search.call.session, search.call.max_stale) = (None, None);
        Self { search, edit, ttl: None }
    }

    /// Sets the time to live of the documents that are updated.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl_text(ttl));
        self
    }

    /// Removes the expiry time of the documents that are updated.
    pub fn no_ttl(mut self) -> Self {
        self.ttl = Some(no_ttl_text());
        self
    }

    fn start(self) -> Result<Progress> {
        let Self { mut search, edit, ttl } = self;
        let condition = search.condition()?;
        let update = edit.map(|edit| edit.request(&search.call)).transpose()?;
        if let (Some(update), Some(condition)) = (&update, &condition) {
            search.request.changes = changed_paths(update, condition);
        }
        let fault = match &update {
            _ if condition.is_none() && !search.names_its_scope() => {
                Some("without a condition, every document would change; call `scan` to allow that")
            }
            Some(update) if update.condition.is_some() || update.or_create.is_some() => {
                Some("the search chooses the documents, so the edit cannot have `only_if` or `or_create`")
            }
            None if ttl.is_some() => Some("a deletion takes no TTL"),
            Some(_) | None => None,
        };
        match fault {
            Some(detail) => Err(Error::refused(&search.call.operation, ProblemType::BadRequest, detail)),
            None => Ok(Progress {
                search,
                condition,
                update,
                ttl,
                count: 0,
                done: HashSet::new(),
                outdated: HashSet::new(),
                postponed: Vec::new(),
                refusal: None,
                warned: HashSet::new(),
                stopped_at: None,
            }),
        }
    }
}

/// The paths that `update` changes. A merge patch may be too large for a header, so only the names in `condition` count.
fn changed_paths(update: &UpdateRequest, condition: &str) -> Vec<String> {
    let arrays = [&update.append, &update.add_to_set, &update.remove].into_iter().flat_map(|own| own.keys());
    let mut paths: Vec<_> = update.set.keys().chain(update.add.keys()).chain(arrays).cloned().collect();
    let patch: Option<Value> = update.merge.as_ref().and_then(|patch| serde_json::from_str(patch.get()).ok());
    let mut open: Vec<(Vec<&str>, &Value)> = patch.iter().map(|patch| (Vec::new(), patch)).collect();
    while let Some((names, value)) = open.pop() {
        match value.as_object().filter(|members| !members.is_empty()) {
            Some(members) => {
                for (name, value) in members.iter().filter(|(name, _)| condition.contains(name.as_str())) {
                    open.push(([names.as_slice(), &[name.as_str()]].concat(), value));
                }
            }
            None => paths.push(crate::path(names)),
        }
    }
    paths
}

impl IntoFuture for WriteMany {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut progress = self.start()?;
            match progress.run().await {
                Ok(()) => Ok(progress.count),
                Err(error) => Err(error.stopping(progress.stopped_at, progress.count)),
            }
        })
    }
}

struct Progress {
    search: Search<Value>,
    condition: Option<String>,
    update: Option<UpdateRequest>,
    ttl: Option<String>,
    /// The documents that have certainly been changed.
    count: u64,
    /// The updated ones, which a later page can find again.
    done: HashSet<ItemKey>,
    /// The documents that others changed first, and that have not been written since.
    outdated: HashSet<ItemKey>,
    /// The documents whose deletion is tried again after the others, because their referrers prevented it.
    postponed: Vec<Doc<Value>>,
    /// Why the first of them could not be deleted.
    refusal: Option<Error>,
    /// The warnings that were logged, which later pages may repeat.
    warned: HashSet<String>,
    stopped_at: Option<ItemKey>,
}

fn key_of(found: &Doc<Value>) -> ItemKey {
    ItemKey { id: found.id.clone(), sort: found.sort.clone() }
}

/// The search for documents that it has found before. Those that showed its filter to be right may be gone by now.
fn repeated(search: &Search<Value>) -> Search<Value> {
    search.clone().strict(false)
}

/// Whether a deletion may succeed once the documents that refer to its own are gone.
fn is_due_to_referrers(error: &Error) -> bool {
    let kinds = [ProblemType::StillReferenced, ProblemType::CascadeTooLarge, ProblemType::WriteTooCostly];
    error.outcome() == Outcome::NotApplied
        && error.problem().and_then(ProblemType::of).is_some_and(|kind| kinds.contains(&kind))
}

impl Progress {
    async fn run(&mut self) -> Result<()> {
        self.pass(false).await?;
        let mut count_before = 0;
        loop {
            // This finds the documents that others have moved to an earlier page.
            self.pass(true).await?;
            self.outdated.clear();
            let Some(refusal) = self.refusal.take() else { return Ok(()) };
            if self.count == count_before {
                self.stopped_at = self.postponed.first().map(key_of);
                return Err(refusal);
            }
            count_before = self.count;
            // In reverse order, one round is enough if parents were found before their children.
            let mut left = std::mem::take(&mut self.postponed).into_iter().rev();
            while left.len() > 0 {
                let items = left.by_ref().take(PAGE_SIZE as usize).collect();
                Box::pin(self.write(items, false, false)).await?;
            }
        }
    }

    /// Goes through the pages of the search. With `only_outdated`, it stops once no outdated document is left.
    async fn pass(&mut self, only_outdated: bool) -> Result<()> {
        let mut next = Some(if only_outdated { repeated(&self.search) } else { self.search.clone() });
        while let Some(search) = next.filter(|_| !only_outdated || !self.outdated.is_empty()) {
            let token = Box::pin(self.finish_page(&search, only_outdated)).await?;
            next = token.map(|token| search.page_token(token));
        }
        Ok(())
    }

    /// Writes a page until nothing in it is outdated, and returns the token of the next.
    async fn finish_page(
        &mut self,
        search: &Search<Value>,
        mut only_outdated: bool,
    ) -> Result<Option<String>> {
        let mut page = Box::pin(search.clone().page()).await?;
        page.warnings.retain(|warning| self.warned.insert(warning.clone()));
        crate::queries::search::log(&page.warnings);
        let (next, until) = (page.next.take(), Instant::now() + search.call.deadline);
        loop {
            let is_if_safe = page.plan.is_none_or(|plan| !plan.stricter_than_if);
            let Some((key, conflict)) = self.write(page.items, is_if_safe, only_outdated).await? else {
                return Ok(next);
            };
            if Instant::now() >= until {
                self.stopped_at = Some(key);
                return Err(conflict);
            }
            (page, only_outdated) = (Box::pin(repeated(search).page()).await?, true);
        }
    }

    /// Returns one of the documents that were outdated, if any.
    async fn write(
        &mut self,
        mut items: Vec<Doc<Value>>,
        is_if_safe: bool,
        only_outdated: bool,
    ) -> Result<Option<(ItemKey, Error)>> {
        let mut distinct = HashSet::new();
        items.retain(|found| {
            let key = key_of(found);
            !self.done.contains(&key)
                && (!only_outdated || self.outdated.contains(&key))
                && distinct.insert(key)
        });
        let search = &self.search;
        let mut batch = BatchWrite::<Value>::new(search.core.clone(), search.collection.clone())
            .deadline_of_each_request(search.call.deadline);
        for found in &items {
            batch = match &self.update {
                Some(update) => {
                    batch.update(key_of(found), Edit::from(update.clone())).expiry(self.ttl.clone())
                }
                None => batch.delete(key_of(found)),
            }
            .if_match(found);
        }
        let results = batch.await.inspect_err(|_| self.stopped_at = items.first().map(key_of))?;
        let mut failed = Vec::new();
        for (found, result) in items.iter().zip(results) {
            match result {
                Ok(_) => self.note_written(key_of(found)),
                Err(error) => failed.push((found, error)),
            }
        }
        // An unknown outcome comes first, so that no other error hides it.
        failed.sort_by_key(|(_, error)| error.outcome() == Outcome::NotApplied);
        let mut conflict = None;
        for (found, error) in failed {
            let key = key_of(found);
            match self.repeat(found, error, is_if_safe && self.outdated.contains(&key)).await {
                Ok(()) => self.note_written(key),
                Err(Error::NotFound(_)) => {}
                Err(error @ Error::PreconditionFailed { .. }) => {
                    self.outdated.insert(key.clone());
                    conflict.get_or_insert((key, error));
                }
                Err(error) if self.update.is_none() && is_due_to_referrers(&error) => {
                    self.outdated.remove(&key);
                    self.postponed.push(found.clone());
                    self.refusal.get_or_insert(error);
                }
                Err(error) => {
                    self.stopped_at = Some(key);
                    return Err(error);
                }
            }
        }
        Ok(conflict)
    }

    fn note_written(&mut self, key: ItemKey) {
        self.count += 1;
        self.outdated.remove(&key);
        if self.update.is_some() {
            self.done.insert(key);
        }
    }

    /// Repeats a write that failed in its batch, if that can help. Only an `if` can catch a document that keeps changing.
    async fn repeat(&self, found: &Doc<Value>, error: Error, uses_if: bool) -> Result<()> {
        if error.outcome() != Outcome::NotApplied {
            return Err(error);
        }
        let mut result: Result<()> = Err(error);
        if result.as_ref().is_err_and(Error::is_retryable) {
            result = self.write_one(found, found.etag.as_str(), None).await;
        }
        if uses_if && matches!(result, Err(Error::PreconditionFailed { .. })) {
            let tested = self.write_one(found, "*", self.condition.clone()).await;
            // The search may match where the `if` is false.
            if !matches!(tested, Err(Error::PreconditionFailed { .. })) {
                result = tested;
            }
        }
        result
    }

    async fn write_one(&self, found: &Doc<Value>, etag: &str, condition: Option<String>) -> Result<()> {
        let Search { core, call, collection, .. } = &self.search;
        let mut op = operation_on(collection.clone(), Some(found.id.clone()), found.sort.clone());
        (op.update, op.delete, op.ttl) = (self.update.clone(), self.update.is_none(), self.ttl.clone());
        (op.if_match, op.condition) = (Some(etag.to_owned()), condition);
        let call = Call { deadline: call.deadline, ..core.write(format!("write {collection}/{}", found.id)) };
        Box::pin(core.data().transact(&call, None, vec![op])).await?;
        Ok(())
    }
}
