//! Deletes all documents of an id, in one collection or in every one.

use std::future::IntoFuture;

use borough_proto::rest::http_api::{DeleteAllRequest, Deletion};
use futures::future::BoxFuture;

use crate::client::Core;
use crate::error::Result;
use crate::request::{call_options, write_options};
use crate::transport::Call;

/// Deletes the documents of an id, and returns their number.
///
/// It takes as many [steps](Self::step) as it needs, each with the full deadline. An error describes the step that
/// failed: earlier ones stay applied, and calling again continues. An idempotency key covers the first step.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct DeleteAll {
    core: Core,
    call: Call,
    collection: Option<String>,
    id: String,
    request: DeleteAllRequest,
}

impl DeleteAll {
    pub(crate) fn new(core: Core, collection: Option<String>, id: String) -> Self {
        let call =
            core.write(format!("delete all of {}/{id}", collection.as_deref().unwrap_or("partitions")));
        Self { core, call, collection, id, request: DeleteAllRequest::default() }
    }

    call_options!();
    write_options!();

    /// Also removes the copies of the documents from stored responses, change records and backlogs. Writes to the id
    /// wait meanwhile.
    pub fn erase(mut self) -> Self {
        self.request.erase = true;
        self
    }

    /// Deletes atomically as many documents as one request may.
    ///
    /// # Errors
    /// Those of a write. A collection that requires preconditions is refused with status 428.
    pub async fn step(self) -> Result<Deletion> {
        self.core.data().delete_all(&self.call, self.collection.as_deref(), &self.id, self.request).await
    }
}

impl IntoFuture for DeleteAll {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, mut call, collection, id, request } = self;
        Box::pin(async move {
            let mut deleted = 0;
            loop {
                let step = core.data().delete_all(&call, collection.as_deref(), &id, request).await?;
                deleted += step.deleted;
                if step.done {
                    return Ok(deleted);
                }
                // The same key would repeat the same step.
                call.idempotency_key = core.write(String::new()).idempotency_key;
            }
        })
    }
}
