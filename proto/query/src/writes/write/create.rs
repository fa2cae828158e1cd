//! `POST` to a collection: the key is in the document, or is generated.

use borough_proto::ClusterMap;
use borough_proto::data::document::{Inspected, KeyField, flags, inspect};
use borough_proto::data::idempotency::{CLAIM, Key};
use borough_proto::limits::{ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, CollectionInfo, OpStatus};
use bytes::Bytes;

use super::{Write, check_key};

/// The ids that are tried for one in a given shard.
const CANDIDATES_MAX: u32 = 1024;

/// A new document with a valid id.
#[derive(Debug)]
pub struct Create<'a> {
    info: &'a CollectionInfo,
    document: &'a Bytes,
    inspected: Inspected<'a>,
    id: String,
    generated: bool,
    sort: Option<String>,
}

impl<'a> Create<'a> {
    /// A document without an id gets `own_id`, or else, in an unsorted collection, one from `generate`.
    ///
    /// # Errors
    /// 400 or 413.
    pub fn new(
        info: &'a CollectionInfo,
        document: &'a Bytes,
        own_id: Option<&str>,
        generate: impl FnOnce() -> String,
    ) -> Result<Self, Problem> {
        let inspected = inspect(document)?;
        let sort = match (info.sort_key, &inspected.sort) {
            (false, _) => None,
            (true, KeyField::Text(sort)) => Some(sort.to_string()),
            (true, KeyField::Absent | KeyField::Other(_)) => return Err(needs_both(info)),
        };
        let id = match (&inspected.id, own_id) {
            (KeyField::Text(id), _) => id.to_string(),
            (KeyField::Absent, Some(own)) => own.to_owned(),
            (KeyField::Absent, None) if info.sort_key => return Err(needs_both(info)),
            (KeyField::Absent, None) => generate(),
            (KeyField::Other(found), _) => {
                let detail = format!("field \"id\" must be a string or an integer, not {found}");
                return Err(Problem::new(ProblemType::BadId, detail).at("id"));
            }
        };
        check_key(&id, "id", ID_BYTES_MAX)?;
        let generated = inspected.id.is_absent() && own_id.is_none();
        Ok(Self { info, document, inspected, id, generated, sort })
    }

    pub fn id(&self) -> &str {
        &self.id
    }

    /// The unit, and the claim that must precede it. If the claim's reply has a note, pass it to [`resume`].
    ///
    /// # Errors
    /// 400 for the sort key.
    pub fn unit(
        &self,
        ttl_ms: Option<u64>,
        key: Option<&Key>,
    ) -> Result<(wire::Unit, Option<wire::Idempotency>), Problem> {
        let Self { info, document, inspected, id, sort, .. } = self;
        sort.as_ref().map_or(Ok(()), |sort| check_key(sort, "sort", SORT_BYTES_MAX))?;
        let put =
            wire::Put { document: Bytes::clone(document), flags: flags(inspected, id, sort.as_deref())? };
        let write = Write {
            id: id.clone(),
            sort: sort.clone(),
            precondition: Some(wire::Precondition { if_absent: true, ..Default::default() }),
            ttl_ms,
            action: Action::Put(put),
            options: wire::OpOptions::default(),
            text: Bytes::new(),
        };
        let ttl = ttl_ms.unwrap_or(0).to_le_bytes();
        let idempotency = key.map(|key| key.used(0, "POST", &[info.name.as_bytes(), &ttl, document]));
        let claims = inspected.id.is_absent() || key.is_some_and(|key| !key.is_random());
        let claim = idempotency.clone().filter(|_| claims).map(|used| {
            let note = inspected.id.is_absent().then(|| Bytes::from(id.clone()));
            wire::Idempotency { position: CLAIM, note, ..used }
        });
        Ok((wire::Unit { ops: vec![write.into_op(info)?], idempotency, ..Default::default() }, claim))
    }

    /// An id in the shard of `key`, and a copy of `unit` that writes it and claims the key in one log entry. Send it
    /// first, and go on with the claim only if the reply says [`must_claim`].
    ///
    /// The id reveals some bits of the key's hash. Any other key than a random one may be made from the document's values.
    pub fn with_claim(
        &self,
        map: &ClusterMap,
        unit: &wire::Unit,
        key: Option<&Key>,
    ) -> Option<(String, wire::Unit)> {
        let allowed = self.generated && key?.is_random();
        let used = unit.idempotency.as_ref().filter(|_| allowed)?;
        let shard_of = |id: &str| map.shard_of_id(id).map(|shard| shard.id);
        let wanted = shard_of(&used.key);
        // The last digits of a UUID are random, so counting on from them is as good as generating more.
        let (head, tail) = self.id.split_at_checked(self.id.len().checked_sub(8)?)?;
        let first = u32::from_str_radix(tail, 16).ok()?;
        let mut ids = (0..CANDIDATES_MAX).map(|step| format!("{head}{:08x}", first.wrapping_add(step)));
        let id = ids.find(|id| shard_of(id) == wanted)?;
        let used = wire::Idempotency { with_claim: true, note: Some(id.clone().into()), ..used.clone() };
        let ops = unit.ops.iter().map(|op| wire::Op { id: id.clone(), ..op.clone() }).collect();
        Some((id, wire::Unit { ops, idempotency: Some(used), ..Default::default() }))
    }
}

/// Whether the unit from [`Create::with_claim`] did nothing: the request is a repeat, or the shard was split.
pub fn must_claim(reply: &wire::OpReply) -> bool {
    reply.status() == OpStatus::Checked
}

/// Makes a retry continue with the id that the first attempt generated, and returns that id.
///
/// # Errors
/// 500 if the note is no id.
pub fn resume(unit: &mut wire::Unit, note: Bytes) -> Result<String, Problem> {
    let invalid =
        |_| Problem::new(ProblemType::Internal, "the id stored with this Idempotency-Key is invalid");
    let id = String::from_utf8(note.into()).map_err(invalid)?;
    unit.ops.iter_mut().for_each(|op| op.id.clone_from(&id));
    Ok(id)
}

fn needs_both(info: &CollectionInfo) -> Problem {
    let detail = format!(
        "collection {:?} is sorted: POST needs \"id\" and \"sort\" (strings or integers) in the body, or PUT /v1/{}/{{id}}/{{sort}}",
        info.name, info.name
    );
    Problem::new(ProblemType::BadRequest, detail).at("sort")
}
