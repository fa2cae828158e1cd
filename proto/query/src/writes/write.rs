//! Turns write requests into a shard's operations, and the shard's replies into statuses.
//!
//! Routers and direct clients both use it, so they accept the same requests, give the same answers and share
//! idempotency keys. It does no I/O and checks no rights.
//!
//! A collection's default TTL and `requirePreconditions` are applied here, from the sender's cluster map. A
//! router whose node is cut off can therefore use the old options for some seconds after they have changed.

pub mod batch;
pub mod create;
pub mod delete_all;
pub mod in_steps;
pub mod many;
mod refusal;
pub mod status;
#[cfg(test)]
mod tests;
pub mod transaction;

pub use self::refusal::refusal_of;

use borough_proto::cluster::format::Feature;
use borough_proto::data::document::{flags, inspect};
use borough_proto::data::idempotency::{Key, position_of};
use borough_proto::limits::{ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::etags::Tags;
use borough_proto::rest::http_api::{AddRequest, UpdateRequest, parse_ttl, valid_collection_name};
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, CollectionInfo};
use borough_proto::{ClusterMap, ShardId};
use bytes::Bytes;
use serde_json::value::RawValue;

use crate::index::definition;
use crate::writes::{add, update};

/// The `ttl` that removes the expiry time, and overrides the collection's default.
pub const TTL_NONE: &str = "none";
/// What stands for [`TTL_NONE`] in the result of [`ttl`] and in [`Write::ttl_ms`].
pub const TTL_NONE_MS: u64 = u64::MAX;

/// What a request does to one document.
#[derive(Debug, Clone)]
pub enum Change {
    Put(Bytes),
    Patch(Bytes),
    /// With the JSON text that it was read from.
    Add(AddRequest, Bytes),
    /// Likewise.
    Update(Box<UpdateRequest>, Bytes),
    Delete,
    /// Only tests the precondition.
    Check,
}

impl Change {
    /// An add that has no text of its own.
    pub fn add(request: AddRequest) -> Self {
        // Maps of strings and raw values always serialise.
        let text = serde_json::to_vec(&request).unwrap_or_default();
        Self::Add(request, text.into())
    }

    /// An update that has no text of its own.
    pub fn update(request: UpdateRequest) -> Self {
        let text = serde_json::to_vec(&request).unwrap_or_default();
        Self::Update(Box::new(request), text.into())
    }
}

/// A validated write of one document.
#[derive(Debug, Clone)]
pub struct Write {
    pub id: String,
    pub sort: Option<String>,
    pub precondition: Option<wire::Precondition>,
    /// As requested, without the collection's default. It can be [`TTL_NONE_MS`].
    pub ttl_ms: Option<u64>,
    action: Action,
    options: wire::OpOptions,
    /// The request's text, for fingerprints.
    text: Bytes,
}

impl Write {
    /// # Errors
    /// 400 or 413 for a document, patch, add or update that is not valid.
    pub fn new(id: String, sort: Option<String>, change: Change) -> Result<Self, Problem> {
        let mut options = wire::OpOptions::default();
        let (action, text) = match change {
            Change::Put(document) => {
                let flags = flags(&inspect(&document)?, &id, sort.as_deref())?;
                (Action::Put(wire::Put { document: document.clone(), flags }), document)
            }
            Change::Patch(patch) => {
                inspect(&patch)?;
                (Action::Merge(wire::Merge { patch: patch.clone() }), patch)
            }
            Change::Add(request, text) => (Action::Add(add::from_request(&request)?), text),
            Change::Update(mut request, text) => {
                options.condition = request.condition.take();
                options.condition.as_deref().map(update::condition).transpose()?;
                (Action::Update(Box::new(update::from_request(*request, &id, sort.as_deref())?)), text)
            }
            Change::Delete => (Action::Delete(wire::Delete {}), Bytes::new()),
            Change::Check => (Action::Check(wire::Check::default()), Bytes::new()),
        };
        Ok(Self { id, sort, precondition: None, ttl_ms: None, action, options, text })
    }

    /// The unit of a request whose path names the document.
    ///
    /// # Errors
    /// 428.
    pub fn into_unit(self, info: &CollectionInfo, key: Option<&Key>) -> Result<wire::Unit, Problem> {
        let idempotency = key.map(|key| {
            let method = match self.action {
                Action::Put(_) => "PUT",
                Action::Merge(_) => "PATCH",
                Action::Delete(_) if self.options.in_steps.is_some() => "deleteInSteps",
                Action::Delete(_) | Action::DeleteAll(_) => "DELETE",
                // An update can have the same text as an add.
                Action::Update(_) => "UPDATE",
                Action::Add(_) | Action::Check(_) | Action::Reindex(_) => "POST",
            };
            let (id, sort, ttl) = (&self.id, self.sort_text(), self.ttl_ms.unwrap_or(0).to_le_bytes());
            let parts = [info.name.as_bytes(), id.as_bytes(), sort.as_bytes(), &ttl, &self.text];
            key.used(position_of(&[&info.name, id, sort]), method, &parts)
        });
        Ok(wire::Unit { ops: vec![self.into_op(info)?], idempotency, ..Default::default() })
    }

    fn sort_text(&self) -> &str {
        self.sort.as_deref().unwrap_or_default()
    }

    fn into_op(self, info: &CollectionInfo) -> Result<wire::Op, Problem> {
        let Self { id, sort, precondition, ttl_ms, mut action, mut options, .. } = self;
        require_precondition(info, precondition.is_some() || matches!(action, Action::Check(_)), "ifMatch")?;
        let expires = |ttl_ms: &u64| *ttl_ms != TTL_NONE_MS;
        if let Action::Update(update) = &mut action
            && update.create.is_some()
        {
            update.create_ttl_ms = update.create_ttl_ms.or(ttl_ms).or(info.default_ttl_ms).filter(expires);
        }
        // A put without a TTL always clears the expiry time.
        let is_put = matches!(action, Action::Put(_));
        options.no_expiry = !is_put && ttl_ms == Some(TTL_NONE_MS);
        let options = (options != wire::OpOptions::default()).then(|| Box::new(options));
        let ttl_ms = ttl_ms.or(info.default_ttl_ms.filter(|_| is_put)).filter(expires);
        let action = Some(action);
        Ok(wire::Op {
            collection: info.id,
            id,
            sort,
            action,
            precondition,
            ttl_ms,
            expires_ms: None,
            options,
        })
    }
}

/// Tells the shard that the caller gets no document. It then keeps none for retries, and from format 8 on sends none.
pub fn omit_documents(map: &ClusterMap, unit: &mut wire::Unit) {
    unit.idempotency.iter_mut().for_each(|key| key.omit_documents = true);
    if map.has(Feature::MinimalEdits) {
        for op in unit.ops.iter_mut().filter(|op| op.shows_edited_document()) {
            op.options.get_or_insert_default().omits_document = true;
        }
    }
}

/// The collection of that name.
///
/// # Errors
/// 404.
pub fn collection<'m>(
    map: &'m ClusterMap,
    name: &str,
) -> Result<&'m std::sync::Arc<CollectionInfo>, Problem> {
    map.collection(name).ok_or_else(|| {
        let hint = if valid_collection_name(name) {
            format!("create it with `borough collection create {name}` or PUT /admin/v1/collections/{name}")
        } else {
            "this is not a valid collection name; `borough collection list` shows the existing ones"
                .to_owned()
        };
        Problem::new(ProblemType::CollectionNotFound, format!("there is no collection {name:?}")).and(&hint)
    })
}

/// The shard of a document's id.
///
/// # Errors
/// 503 for a map without shards.
pub fn shard_of(map: &ClusterMap, id: &str) -> Result<ShardId, Problem> {
    let shard = map.shard_of_id(id).map(|shard| ShardId(shard.id));
    shard.ok_or_else(|| Problem::new(ProblemType::Unavailable, "the cluster has no shards yet"))
}

/// Checks the length of an id or a sort key.
///
/// # Errors
/// 400 naming `field`.
pub fn check_key(text: &str, field: &str, bytes_max: usize) -> Result<(), Problem> {
    let detail = match text.len() {
        0 => format!("{field:?} is empty; it must have 1 to {bytes_max} bytes"),
        bytes if bytes > bytes_max => {
            format!("{field:?} has {bytes} bytes of UTF-8; the limit is {bytes_max}")
        }
        _ => return Ok(()),
    };
    Err(Problem::new(ProblemType::BadId, detail).at(field).over(bytes_max))
}

/// Checks that a sort key is given exactly for sorted collections.
///
/// # Errors
/// 400 naming the field.
pub fn check_sort(info: &CollectionInfo, sort: Option<&str>) -> Result<(), Problem> {
    let detail = match (info.sort_key, sort) {
        (true, None) => format!("collection {:?} is sorted: \"sort\" is missing", info.name),
        (false, Some(_)) => format!("collection {:?} is not sorted: omit \"sort\"", info.name),
        (true, Some(_)) | (false, None) => return Ok(()),
    };
    Err(Problem::new(ProblemType::BadRequest, detail).at("sort"))
}

/// Checks a key that a request's body names.
///
/// # Errors
/// 400 naming the field.
pub fn check_item(info: &CollectionInfo, id: &str, sort: Option<&str>) -> Result<(), Problem> {
    check_key(id, "id", ID_BYTES_MAX)?;
    sort.map_or(Ok(()), |sort| check_key(sort, "sort", SORT_BYTES_MAX))?;
    check_sort(info, sort)
}

/// `field` is where a precondition could be given.
///
/// # Errors
/// 428 when the collection asks for a precondition and there is none.
pub fn require_precondition(info: &CollectionInfo, given: bool, field: &str) -> Result<(), Problem> {
    if info.require_preconditions && !given {
        let detail =
            format!("writes to collection {:?} need a precondition (If-Match or If-None-Match)", info.name);
        return Err(Problem::new(ProblemType::PreconditionRequired, detail).at(field));
    }
    Ok(())
}

/// Checks that no operation makes the target of an enforced reference expire. Its shard checks that too.
///
/// # Errors
/// 400 naming the reference.
pub fn check_ttls(map: &ClusterMap, ops: &[wire::Op]) -> Result<(), Problem> {
    for op in ops {
        let creates_with_ttl =
            matches!(&op.action, Some(Action::Update(update)) if update.create_ttl_ms.is_some());
        if op.ttl_ms.is_some() || creates_with_ttl {
            for info in map.references_to(op.collection) {
                definition::check_expiry(map.wire(), std::iter::once(info), op.collection, "ttl").map_err(
                    |invalid| {
                        Problem::from(invalid)
                            .naming(&[info.collection_name(map.wire())], refusal::TARGETS_CANNOT_EXPIRE)
                    },
                )?;
            }
        }
    }
    Ok(())
}

/// What `ifMatch` and `ifAbsent` ask for.
///
/// # Errors
/// 400 naming the field.
pub fn precondition(if_match: Option<&str>, if_absent: bool) -> Result<Option<wire::Precondition>, Problem> {
    let bad = |detail: String, field| Problem::new(ProblemType::BadRequest, detail).at(field);
    match (if_match, if_absent) {
        (None, false) => Ok(None),
        (None, true) => Ok(Some(wire::Precondition { if_absent, ..Default::default() })),
        (Some(_), true) => Err(bad("\"ifMatch\" and \"ifAbsent\" cannot be combined".to_owned(), "ifAbsent")),
        (Some(text), false) => match Tags::parse(text) {
            Some(tags) => Ok(Some(tags.if_match())),
            None => Err(bad(format!("ifMatch must be \"*\" or a quoted ETag, not {text:?}"), "ifMatch")),
        },
    }
}

/// A `ttl` member in milliseconds, or [`TTL_NONE_MS`].
///
/// # Errors
/// 400 naming the field.
pub fn ttl(text: Option<&str>) -> Result<Option<u64>, Problem> {
    let parse = |text: &str| if text == TTL_NONE { Ok(TTL_NONE_MS) } else { parse_ttl(text) };
    text.map(parse).transpose().map_err(|error| Problem::from(error).at("ttl"))
}

/// The text of a JSON value, without a copy.
pub(crate) fn raw_bytes(value: Box<RawValue>) -> Bytes {
    Bytes::from(String::from(Box::<str>::from(value)))
}
