//! `:deleteInSteps`: one bounded step of deleting a document with a cascade of any size.

use borough_proto::ClusterMap;
use borough_proto::data::idempotency::Key;
use borough_proto::rest::error::Problem;
use borough_proto::rest::http_api::{DeleteInStepsRequest, StepwiseDeletion};
use borough_proto::wire::{self, CollectionInfo, OpStatus};

use super::Write;
use super::status::{Named, Refused};

/// The unit that makes one step of the deletion `write`.
///
/// # Errors
/// 428.
pub fn unit(
    info: &CollectionInfo,
    mut write: Write,
    key: Option<&Key>,
    request: DeleteInStepsRequest,
) -> Result<wire::Unit, Problem> {
    write.options.in_steps = Some(wire::InSteps { check: !request.skip_check, obstacles: Vec::new() });
    write.into_unit(info, key)
}

/// What the step did. A missing document is no error, because another caller may have finished its deletion.
///
/// # Errors
/// The refusal, if the step did nothing.
pub fn conclude(
    map: &ClusterMap,
    named: Named<'_>,
    reply: &wire::OpReply,
) -> Result<StepwiseDeletion, Refused> {
    if reply.status() != OpStatus::NotFound {
        named.status(reply, map)?;
    }
    Ok(StepwiseDeletion { deleted: reply.deleted.into(), unset: reply.unset.into(), done: !reply.more })
}
