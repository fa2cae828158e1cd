//! Updates or deletes all documents that a search finds, page by page.
//!
//! A batch writes a page at the versions that the search saw. An `if` could not replace that: it keeps case where an
//! index ignores it, and a batch's delete has none. Only a document that has changed since is tested with `if`.

use std::collections::HashSet;
use std::future::IntoFuture;
use std::time::Duration;

use borough_proto::error::{Outcome, ProblemType};
use borough_proto::http_api::UpdateRequest;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use serde_json::Value;

use crate::batch::{BatchWrite, ItemKey, no_ttl_text, ttl_text};
use crate::document::Doc;
use crate::error::{Error, Result};
use crate::search::Search;
use crate::transaction::operation_on;
use crate::transport::Call;
use crate::update::Edit;

/// A request may update 60 MiB in one shard, and a document may have 1 MiB.
const PAGE_SIZE: u32 = 50;

/// Changes the documents that a [`Search`] finds, and returns their number. It is not atomic. A document that no longer
/// matches is skipped, and none is changed twice. The search's deadline covers each request.
///
/// A failure is [`Error::Incomplete`] if any document was or may have been changed.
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
        let mut search = search.fields::<Value>(Vec::<String>::new()).page_size(PAGE_SIZE);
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
        let Self { search, edit, ttl } = self;
        let condition = search.condition()?;
        let update = edit.map(|edit| edit.request(&search.call)).transpose()?;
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
            None => Ok(Progress { search, condition, update, ttl, count: 0 }),
        }
    }
}

impl IntoFuture for WriteMany {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut progress = self.start()?;
            match progress.run().await {
                Ok(()) => Ok(progress.count),
                Err(error) if progress.count == 0 && error.outcome() == Outcome::NotApplied => Err(error),
                Err(error) => Err(Error::Incomplete { count: progress.count, source: Box::new(error) }),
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
}

impl Progress {
    async fn run(&mut self) -> Result<()> {
        let (mut pages, mut seen) = (self.search.clone().pages(), HashSet::new());
        while let Some(mut page) = pages.try_next().await? {
            if self.update.is_some() {
                // An update can move a document ahead in the index, where a later page finds it again.
                page.items.retain(|found| seen.insert((found.id.clone(), found.sort.clone())));
            }
            self.write(&page.items).await?;
        }
        Ok(())
    }

    async fn write(&mut self, page: &[Doc<Value>]) -> Result<()> {
        let search = &self.search;
        let mut batch = BatchWrite::<Value>::new(search.core.clone(), search.collection.clone())
            .deadline(search.call.deadline);
        for found in page {
            let key = ItemKey { id: found.id.clone(), sort: found.sort.clone() };
            batch = match &self.update {
                Some(update) => batch.update(key, Edit::from(update.clone())).expiry(self.ttl.clone()),
                None => batch.delete(key),
            }
            .if_match(found);
        }
        let results = batch.await?;
        let mut failed = Vec::new();
        for (found, result) in page.iter().zip(results) {
            match result {
                Ok(_) => self.count += 1,
                Err(error) => failed.push((found, error)),
            }
        }
        // An unknown outcome comes first, so that no other error hides it.
        failed.sort_by_key(|(_, error)| error.outcome() == Outcome::NotApplied);
        for (found, error) in failed {
            let is_changed = self.repeat(found, error).await?;
            self.count += u64::from(is_changed);
        }
        Ok(())
    }

    /// Repeats a write that failed in its batch, if that can help. Returns whether the document was changed.
    async fn repeat(&self, found: &Doc<Value>, error: Error) -> Result<bool> {
        if error.outcome() != Outcome::NotApplied {
            return Err(error);
        }
        let mut result: Result<()> = Err(error);
        if result.as_ref().is_err_and(Error::is_retryable) {
            result = self.write_one(found, found.etag.as_str(), None).await;
        }
        if matches!(result, Err(Error::PreconditionFailed { .. })) {
            result = self.write_one(found, "*", self.condition.clone()).await;
        }
        match result {
            Ok(()) => Ok(true),
            Err(Error::PreconditionFailed { .. } | Error::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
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
