//! Converts between the typed API and the shared builder of operations: no network, no clock.

use std::time::{Duration, UNIX_EPOCH};

use borough_proto::data::document;
use borough_proto::data::idempotency::Key as IdempotencyKey;
use borough_proto::rest::error::Problem;
use borough_proto::wire;
use borough_query::writes::write::status::{Item, Refused};
use borough_query::writes::write::{self, Change, Write};

use crate::document::{Etag, RawDoc};
use crate::error::{Error, Refusal};
use crate::transport::{Action, BatchItem, Call, Condition, Key, RawWritten, WriteRule};

impl Call {
    /// The error that a router's response with this problem would be.
    pub(super) fn refused(&self, refused: impl Into<Refused>) -> Error {
        Error::from_refusal(self.refusal(refused.into()))
    }

    pub(super) fn refusal(&self, refused: Refused) -> Refusal {
        Refusal {
            current: tag(refused.version),
            idempotency_key: self.idempotency_key.clone(),
            ..Refusal::new(&self.operation, refused.problem)
        }
    }

    pub(super) fn key(&self) -> Option<IdempotencyKey> {
        self.idempotency_key.clone().map(|key| IdempotencyKey::new(key, 0))
    }
}

/// The version as a tag; 0 stands for none.
fn tag(version: u64) -> Option<Etag> {
    (version != 0).then(|| Etag::from_version(version))
}

pub(super) fn write(key: &Key, action: &Action, rule: &WriteRule) -> Result<Write, Problem> {
    let change = match action {
        Action::Put(document) => Change::Put(document.clone()),
        Action::Patch(patch) => Change::Patch(patch.clone()),
        Action::Add(request) => Change::add(request.clone()),
        Action::Update(request) => Change::update((**request).clone()),
        Action::Delete => Change::Delete,
    };
    let mut write = Write::new(key.id.clone(), key.sort.clone(), change)?;
    write.ttl_ms = write::ttl(rule.ttl.as_deref())?;
    write.precondition = match &rule.condition {
        Condition::None => None,
        Condition::Absent => write::precondition(None, true)?,
        Condition::Present => write::precondition(Some("*"), false)?,
        // No document has a tag that is malformed, nor version 0.
        Condition::Match(etag) => write::precondition(Some(etag.as_str()), false)
            .unwrap_or_else(|_| Some(wire::Precondition { if_match: vec![0], ..Default::default() })),
    };
    Ok(write)
}

/// A document as callers see it.
pub(super) fn shown(document: wire::Document) -> RawDoc {
    let wire::Document { id, sort, version, expires_ms, flags, body } = document;
    RawDoc {
        json: document::present(&id, sort.as_deref(), flags, &body),
        etag: Etag::from_version(version),
        expires: expires_ms.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)),
        cache_hit: None,
    }
}

/// The result of an operation that was applied.
pub(super) fn written(reply: &wire::OpReply, id: &str, sort: Option<&str>) -> RawWritten {
    let has_document = !reply.document.is_empty();
    RawWritten {
        id: None,
        created: reply.status() == wire::OpStatus::Created,
        etag: Etag::from_version(reply.version),
        expires: reply.expires_ms.map(|ms| UNIX_EPOCH + Duration::from_millis(ms)),
        document: has_document.then(|| document::present(id, sort, reply.flags, &reply.document)),
    }
}

/// A write's result, as a router would report it.
pub(super) fn batch_item(item: Item) -> BatchItem {
    let (status, version, problem) = match item.result {
        Ok((status, version)) => (status, version, None),
        Err(refused) => (refused.problem.status, refused.version, Some(refused.problem)),
    };
    let etag = tag(version).map(|etag| etag.as_str().to_owned());
    let document = item.document.and_then(|document| serde_json::from_slice(&document).ok());
    BatchItem { id: item.id, sort: item.sort, status, etag, document, problem, ..Default::default() }
}
