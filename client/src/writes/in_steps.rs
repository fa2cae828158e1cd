//! Deletes one document with a cascade of any size, by repeating `:deleteInSteps` until the cluster reports `done`.

use std::future::IntoFuture;

use borough_proto::data::idempotency::position_of;
use borough_proto::rest::http_api::{DeleteInStepsRequest, StepwiseDeletion};
use futures::future::BoxFuture;

use crate::client::Core;
use crate::document::Etag;
use crate::error::{Error, Result};
use crate::request::{call_options, conditions, write_options};
use crate::transport::{Call, Condition, Key, WriteRule};

/// Deletes a document after all that its cascades reach, and returns the totals; made by
/// [`Delete::in_steps`](crate::Delete::in_steps).
///
/// Each step is atomic and has the full deadline. Only the first compares the ETag. If a later one fails, the error is
/// [`Error::PartlyDeleted`].
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct DeleteInSteps {
    pub(crate) core: Core,
    pub(crate) call: Call,
    pub(crate) key: Key,
    pub(crate) rule: WriteRule,
}

impl DeleteInSteps {
    call_options!();
    write_options!();
    conditions!();
}

impl IntoFuture for DeleteInSteps {
    type Output = Result<StepwiseDeletion>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, mut call, key, mut rule } = self;
        Box::pin(async move {
            let mut request = DeleteInStepsRequest::default();
            let mut total = core.data().delete_in_steps(&call, &key, &rule, request).await?;
            request.skip_check = true;
            // Later steps do not compare the ETag, because a step that breaks a cycle can change the document's
            // version.
            rule.condition = Condition::Present;
            // Each step has its own idempotency key, derived from the first so that a repeated call uses the same ones.
            // The first key is shortened and hashed, so that the derived keys stay within the length limit.
            let prefix =
                call.idempotency_key.take().map(|first| format!("{first:.50}-{:x}", position_of(&[&first])));
            let mut number = 0_u64;
            while !total.done {
                number += 1;
                call.idempotency_key = prefix.as_ref().map(|prefix| format!("{prefix}-{number}"));
                let step =
                    core.data().delete_in_steps(&call, &key, &rule, request).await.map_err(|error| {
                        Error::PartlyDeleted {
                            deleted: total.deleted,
                            unset: total.unset,
                            source: Box::new(error),
                        }
                    })?;
                total.deleted += step.deleted;
                total.unset += step.unset;
                total.done = step.done;
            }
            Ok(total)
        })
    }
}
