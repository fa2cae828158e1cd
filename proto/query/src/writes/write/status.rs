//! What a shard did with one operation, as a status code or a problem.

use borough_proto::limits::{
    BATCH_ITEMS_MAX, DOCUMENT_BYTES_MAX, RETURNED_BYTES_MAX, TRANSACTION_CLAIMS_MAX,
    TRANSACTION_STORED_BYTES_MAX,
};
use borough_proto::rest::error::{Outcome, Problem, ProblemType};
use borough_proto::wire::{AddField, OpReply, OpStatus};
use borough_proto::{ClusterMap, CollectionId};
use bytes::Bytes;

use super::delete_all::protected;
use super::refusal::{DELETE_IN_STEPS, with_culprit};
use crate::Invalid;
use crate::writes::hint::misread_advice;
use crate::writes::write::refusal_of;

/// In [`OpReply::field`] of `KEY_REUSED`: the request is the same, but its collection is not.
pub const COLLECTION_RECREATED: u32 = 1;
/// Likewise: a restore has undone the key's write in some of its collections, but not in all.
pub const UNDONE_IN_PART: u32 = 2;

/// An operation that was not applied.
#[derive(Debug, Clone)]
pub struct Refused {
    pub problem: Problem,
    /// The version of the document that failed the precondition, or 0.
    pub version: u64,
}

impl From<Problem> for Refused {
    fn from(problem: Problem) -> Self {
        Self { problem, version: 0 }
    }
}

/// An operation as its caller knows it.
#[derive(Debug, Clone, Copy)]
pub struct Named<'a> {
    pub collection: &'a str,
    pub id: &'a str,
    pub sort: Option<&'a str>,
    /// The operation's [`crate::writes::add::fields`].
    pub added: &'a [AddField],
    /// `POST`: the document must be new, and 409 says that it is not.
    pub create: bool,
}

impl<'a> Named<'a> {
    pub fn new(collection: &'a str, id: &'a str, sort: Option<&'a str>) -> Self {
        Self { collection, id, sort, added: &[], create: false }
    }

    fn name(&self) -> String {
        match self.sort {
            Some(sort) => format!("{}/{}/{sort}", self.collection, self.id),
            None => format!("{}/{}", self.collection, self.id),
        }
    }

    /// 404 for this document.
    pub fn not_found(&self) -> Problem {
        Problem::new(ProblemType::DocumentNotFound, format!("there is no document {}", self.name()))
    }

    fn over_quota(kind: ProblemType, what: &str, option: &str, limit: u64) -> Problem {
        let detail = format!(
            "the write would take {what} past its quota of {limit} bytes ({option}); \
             delete documents or raise the quota"
        );
        let mut problem = Problem::new(kind, detail);
        problem.limit = Some(limit);
        problem
    }

    /// The status code of the operation, if it was applied.
    ///
    /// # Errors
    /// Why it was not.
    pub fn status(&self, reply: &OpReply, map: &ClusterMap) -> Result<u16, Refused> {
        use ProblemType as Kind;
        let conflict = |kind: Kind, detail: String| {
            Err(Refused { problem: Problem::new(kind, detail), version: reply.version })
        };
        let unknown = || {
            let detail = "a node returned an unknown status; it may run a newer version";
            let mut problem = Problem::new(Kind::Internal, detail);
            problem.outcome = Outcome::Unknown;
            problem
        };
        let problem = match reply.status() {
            OpStatus::Created => return Ok(201),
            OpStatus::Replaced | OpStatus::Merged | OpStatus::Checked => return Ok(200),
            OpStatus::Deleted => return Ok(204),
            OpStatus::Skipped => return Ok(404),
            OpStatus::NotFound => self.not_found(),
            OpStatus::ConditionFailed if let Some(advice) = misread_advice(reply) => {
                Invalid::new("if", advice).into()
            }
            OpStatus::ConditionFailed => {
                let detail = format!("the condition is false for {}", self.name());
                let problem = Problem::new(Kind::PreconditionFailed, detail).at("if");
                return Err(Refused { problem, version: reply.version });
            }
            OpStatus::ReturnsTooMuch => {
                let detail =
                    format!("the returned documents would have more than {RETURNED_BYTES_MAX} bytes");
                Problem::new(Kind::TooLarge, detail).at("return").over(RETURNED_BYTES_MAX)
            }
            OpStatus::TooMuchWork if reply.over_budget => {
                let detail = |first: &str| {
                    format!(
                        "the request used up its budget of work in one shard at {} (limits.request-work-max); \
                         {first}send fewer operations, or simplify their conditions and updates or the collection's rules and indexes",
                        self.name()
                    )
                };
                match map.index(reply.index).filter(|info| info.reference.is_some()) {
                    Some(info) => {
                        let first =
                            format!("it cascades through {}, so {DELETE_IN_STEPS}, ", info.label(map.wire()));
                        Problem::new(ProblemType::WriteTooCostly, detail(&first)).naming(
                            &[info.collection_name(map.wire())],
                            detail(&format!("{DELETE_IN_STEPS}, ")),
                        )
                    }
                    None => Problem::new(ProblemType::WriteTooCostly, detail("")),
                }
            }
            OpStatus::TooMuchWork => {
                let detail = format!(
                    "a transaction of more than {BATCH_ITEMS_MAX} operations can read and write at most \
                     {TRANSACTION_STORED_BYTES_MAX} bytes of documents and index rows in one shard, and \
                     {TRANSACTION_CLAIMS_MAX} values of unique and global indexes; split it"
                );
                Problem::new(Kind::TooLarge, detail).at("ops")
            }
            OpStatus::Protected => protected(
                map.collection_by_id(CollectionId(reply.index)).map_or("", |info| &info.name),
                self.id,
            ),
            OpStatus::Exists => {
                let kind = if self.create { Kind::AlreadyExists } else { Kind::PreconditionFailed };
                return conflict(kind, format!("{} already exists", self.name()));
            }
            OpStatus::PreconditionFailed => {
                let detail = format!("the precondition does not match the current state of {}", self.name());
                return conflict(Kind::PreconditionFailed, detail);
            }
            OpStatus::KeyReused => {
                let detail = match reply.field {
                    COLLECTION_RECREATED => {
                        "the Idempotency-Key was used before the collection was deleted and created again; \
                         send a new key to write to the new collection"
                    }
                    UNDONE_IN_PART => {
                        "a restore has undone the write with this Idempotency-Key in only some of its collections; \
                         read its documents, and write what is missing with a new key"
                    }
                    _ => "the Idempotency-Key was already used for a different request",
                };
                Problem::new(Kind::IdempotencyKeyReused, detail).at("idempotency-key")
            }
            OpStatus::TooLarge => {
                let detail = format!(
                    "{} would have more than {DOCUMENT_BYTES_MAX} bytes after the merge",
                    self.name()
                );
                Problem::new(Kind::TooLarge, detail).over(DOCUMENT_BYTES_MAX)
            }
            // A patch is known to be an object, and in sorted collections `id` is the caller's own data.
            OpStatus::InvalidMerge if self.sort.is_none() => {
                Problem::new(Kind::BadId, format!("the patch would change the id of {}", self.name()))
                    .at("id")
            }
            OpStatus::InvalidMerge => {
                Problem::new(Kind::InvalidMerge, format!("the patch of {} cannot be applied", self.name()))
            }
            OpStatus::CollectionFull => {
                let what = format!("collection {}", self.collection);
                Self::over_quota(ProblemType::CollectionQuotaExceeded, &what, "maxBytes", reply.limit)
            }
            OpStatus::PartitionFull => {
                let what = format!("partition {}/{}", self.collection, self.id);
                Self::over_quota(ProblemType::PartitionQuotaExceeded, &what, "maxPartitionBytes", reply.limit)
            }
            OpStatus::Aborted => {
                Problem::new(Kind::PreconditionFailed, "another operation of the transaction failed")
            }
            OpStatus::Blocked
            | OpStatus::Taken
            | OpStatus::BadValue
            | OpStatus::OutOfBounds
            | OpStatus::NotAnArray
            | OpStatus::NoSuchPlace
            | OpStatus::NotANumber => {
                return Err(refusal_of(reply, map, self.added).unwrap_or_else(unknown).into());
            }
            OpStatus::Unspecified => unknown(),
        };
        Err(with_culprit(problem, reply, map).into())
    }
}

/// The result of one write of a batch or a transaction.
#[derive(Debug, Clone)]
pub struct Item {
    pub id: String,
    pub sort: Option<String>,
    /// The status code and the document's version, which is 0 if there is none.
    pub result: Result<(u16, u64), Refused>,
    /// With `return`: the document as callers see it. Empty in a repeat whose stored document was dropped.
    pub document: Option<Bytes>,
    /// The member of the request that says what is done.
    pub(super) action: &'static str,
    pub(super) added: Vec<AddField>,
}

impl Item {
    pub(super) fn new(id: &str, sort: Option<&str>, action: &'static str) -> Self {
        let (id, sort) = (id.to_owned(), sort.map(str::to_owned));
        Self { id, sort, result: Ok((0, 0)), document: None, action, added: Vec::new() }
    }

    pub(super) fn named<'a>(&'a self, collection: &'a str) -> Named<'a> {
        Named { added: &self.added, ..Named::new(collection, &self.id, self.sort.as_deref()) }
    }
}

/// Whether `reply` to a patch, an add or an update is a repeat whose stored document was dropped.
pub fn is_body_dropped(reply: &OpReply) -> bool {
    matches!(reply.status(), OpStatus::Merged | OpStatus::Created) && reply.document.is_empty()
}
