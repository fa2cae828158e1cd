//! `POST` to a collection: the key is in the document, or is generated.

use bytes::Bytes;

use super::{Write, check_key};
use crate::document::{Inspected, KeyField, flags, inspect};
use crate::error::ProblemType;
use crate::idempotency::{CLAIM, Key};
use crate::limits::{ID_BYTES_MAX, SORT_BYTES_MAX};
use crate::problem::FullProblem;
use crate::wire::{self, CollectionInfo, op::Action};

/// A new document with a valid id.
#[derive(Debug)]
pub struct Create<'a> {
    info: &'a CollectionInfo,
    document: &'a Bytes,
    inspected: Inspected<'a>,
    id: String,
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
    ) -> Result<Self, FullProblem> {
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
                return Err(FullProblem::new(ProblemType::BadId, detail).at("id"));
            }
        };
        check_key(&id, "id", ID_BYTES_MAX)?;
        Ok(Self { info, document, inspected, id, sort })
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
    ) -> Result<(wire::Unit, Option<wire::Idempotency>), FullProblem> {
        let Self { info, document, inspected, id, sort } = self;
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
        let claim = idempotency.clone().map(|used| {
            let note = inspected.id.is_absent().then(|| Bytes::from(id.clone()));
            wire::Idempotency { position: CLAIM, note, ..used }
        });
        Ok((wire::Unit { ops: vec![write.into_op(info)?], idempotency, ..Default::default() }, claim))
    }
}

/// Makes a retry continue with the id that the first attempt generated, and returns that id.
///
/// # Errors
/// 500 if the note is no id.
pub fn resume(unit: &mut wire::Unit, note: Bytes) -> Result<String, FullProblem> {
    let invalid =
        |_| FullProblem::new(ProblemType::Internal, "the id stored with this Idempotency-Key is invalid");
    let id = String::from_utf8(note.into()).map_err(invalid)?;
    unit.ops.iter_mut().for_each(|op| op.id.clone_from(&id));
    Ok(id)
}

fn needs_both(info: &CollectionInfo) -> FullProblem {
    let detail = format!(
        "collection {:?} is sorted: POST needs \"id\" and \"sort\" (strings or integers) in the body, or PUT /v1/{}/{{id}}/{{sort}}",
        info.name, info.name
    );
    FullProblem::new(ProblemType::BadRequest, detail).at("sort")
}
