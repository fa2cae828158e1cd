//! Updates or deletes all documents that a search finds, by sending the steps that the cluster hands out.

use std::collections::HashSet;
use std::future::IntoFuture;
use std::time::Duration;

use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::WriteManyRequest;
use futures::future::BoxFuture;
use serde_json::Value;

use crate::batch::{no_ttl_text, ttl_text};
use crate::error::{Error, Result};
use crate::queries::search::{Search, log};
use crate::transport::Call;
use crate::writes::update::Edit;

/// Changes the documents that a [`Search`] finds, in any order, and returns their number. It is not atomic. A document
/// that no longer matches is skipped, and none is changed twice. The search's deadline covers each request.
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
        let mut search = search.fields::<Value>(Vec::<String>::new());
        let verb = if edit.is_some() { "update" } else { "delete" };
        search.call.operation = format!("{verb} many in {}", search.collection);
        search.call.max_stale = None;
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

    /// Like awaiting it, but passes each likely mistake in the search to `warn` once, instead of logging it.
    ///
    /// # Errors
    /// Those of a write, or [`Error::Incomplete`].
    pub async fn run_with_warnings(self, mut warn: impl FnMut(String) + Send) -> Result<u64> {
        let Self { search, edit, ttl } = self;
        let mut request = first_request(&search, edit, ttl)?;
        let Search { core, mut call, collection, partition, .. } = search;
        let (mut count, mut steps, mut warned) = (0_u64, Vec::<String>::new(), HashSet::<String>::new());
        let mut is_in_doubt = false;
        loop {
            let sent = core.data().write_many(&call, &collection, partition.as_deref(), &request);
            let (reply, follows_unknown) =
                Box::pin(sent).await.map_err(|error| error.stopping(count, is_in_doubt))?;
            is_in_doubt |= follows_unknown;
            count += reply.count;
            reply.warnings.into_iter().filter(|warning| warned.insert(warning.clone())).for_each(&mut warn);
            // New steps come before those that wait.
            steps.extend(reply.steps.into_iter().rev());
            let Some(step) = steps.pop() else { return Ok(count) };
            request.step = Some(step);
            call = Call { deadline: call.deadline, ..core.write(call.operation) };
        }
    }
}

fn first_request(
    search: &Search<Value>,
    edit: Option<Edit>,
    ttl: Option<String>,
) -> Result<WriteManyRequest> {
    let (call, query) = (&search.call, &search.request);
    let refused = |detail: &str| Err(Error::refused(&call.operation, ProblemType::BadRequest, detail));
    let request = WriteManyRequest {
        filter: search.condition()?,
        start: query.start.clone(),
        end: query.end.clone(),
        scan: query.scan,
        strict: query.strict,
        update: edit.map(|edit| edit.request(call)).transpose()?,
        ttl,
        step: None,
    };
    if request.filter.is_none() && search.partition.is_none() && query.scan != Some(true) {
        return refused("without a condition, every document would change; call `scan` to allow that");
    }
    if query.skip.is_some_and(|skip| skip > 0) || query.page_token.is_some() {
        return refused("a write changes all matches, so the search cannot have `skip` or a page token");
    }
    if request.update.as_ref().is_some_and(|update| update.condition.is_some() || update.or_create.is_some())
    {
        return refused("the search chooses the documents, so the edit cannot have `only_if` or `or_create`");
    }
    Ok(request)
}

impl IntoFuture for WriteMany {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run_with_warnings(|warning| log(&[warning])))
    }
}
