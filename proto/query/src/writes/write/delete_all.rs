//! `:deleteAll`: one bounded step of deleting the documents of an id, in one collection or in all.

use borough_proto::data::idempotency::{Key, position_of};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{DeleteAllRequest, Deletion};
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, CollectionInfo};
use borough_proto::{ClusterMap, ShardId};

use super::shard_of;
use super::status::{Named, Refused};

/// Where the documents are deleted.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    Collection(&'a CollectionInfo),
    /// The collections in the sender's map.
    Known,
    /// Also those that only the shard's leader knows yet.
    All,
}

/// The unit to send, and its shard.
///
/// # Errors
/// 428, or 503 for a map without shards.
pub fn unit(
    map: &ClusterMap,
    scope: Scope<'_>,
    id: &str,
    key: Option<&Key>,
    DeleteAllRequest { erase }: DeleteAllRequest,
) -> Result<(ShardId, wire::Unit), Problem> {
    let mut all = wire::DeleteAll { include_new: matches!(scope, Scope::All), erase, ..Default::default() };
    let (collection, name) = match scope {
        Scope::Collection(info) if info.require_preconditions => return Err(protected(&info.name, id)),
        Scope::Collection(info) => {
            all.collections.push(info.id);
            (info.id, info.name.as_str())
        }
        Scope::Known | Scope::All => {
            include_new(map, &mut all);
            (0, "")
        }
    };
    let method = if erase { "erase" } else { "deleteAll" };
    // The list of collections is left out: it may change before a retry.
    let used = |key: &Key| key.used(position_of(&[name, id]), method, &[name.as_bytes(), id.as_bytes()]);
    let action = Some(Action::DeleteAll(Box::new(all)));
    let ops = vec![wire::Op { collection, id: id.to_owned(), action, ..Default::default() }];
    Ok((shard_of(map, id)?, wire::Unit { ops, idempotency: key.map(used), ..Default::default() }))
}

/// Adds the collections of `map` that are newer than all listed ones.
pub fn include_new(map: &ClusterMap, all: &mut wire::DeleteAll) {
    let newest = all.collections.iter().chain(&all.protected).max().copied();
    for info in map.wire().collections.iter().filter(|info| Some(info.id) > newest) {
        let list = if info.require_preconditions { &mut all.protected } else { &mut all.collections };
        list.push(info.id);
    }
}

/// What the step did.
///
/// # Errors
/// Why it did nothing.
pub fn conclude(map: &ClusterMap, id: &str, reply: &wire::OpReply) -> Result<Deletion, Refused> {
    Named::new("", id, None).status(reply, map)?;
    Ok(Deletion { deleted: reply.deleted.into(), done: !reply.more })
}

pub(super) fn protected(collection: &str, id: &str) -> Problem {
    let detail = format!(
        "writes to collection {collection:?} need a precondition; delete the documents of {id:?} there one by one, with If-Match"
    );
    Problem::new(ProblemType::PreconditionRequired, detail)
}
