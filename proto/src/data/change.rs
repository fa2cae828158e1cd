//! Change records as CloudEvents 1.0 in JSON. An event is always one line.
//!
//! The attributes `subject`, `partitionkey` and `sortkey` hold the exact key. CloudEvents forbids control
//! characters in attributes, so a strict receiver can refuse the event of a key that has one.

use std::fmt::Write as _;

use bytes::{BufMut, BytesMut};

use crate::cluster::key::hash_id;
use crate::data::document;
use crate::rest::http_api;
use crate::wire::{self, ChangeKind, ChangeRecord, Images};

impl ChangeKind {
    /// The CloudEvents `type`; `None` for records that are not events.
    pub fn event_type(self) -> Option<&'static str> {
        match self {
            Self::Created => Some("borough.document.created"),
            Self::Replaced => Some("borough.document.replaced"),
            Self::Merged => Some("borough.document.merged"),
            Self::Deleted => Some("borough.document.deleted"),
            Self::Expired => Some("borough.document.expired"),
            Self::Current => Some("borough.document.current"),
            Self::Key | Self::Backlog | Self::Erased | Self::Erasure | Self::Unspecified => None,
        }
    }

    pub fn is_removal(self) -> bool {
        matches!(self, Self::Deleted | Self::Expired | Self::Erased | Self::Erasure)
    }
}

impl ChangeRecord {
    /// A document of an initial listing. Its version serves as its position.
    pub fn current(collection: u32, document: wire::Document, stamp_ms: u64) -> Self {
        Self {
            position: document.version,
            stamp_ms,
            kind: ChangeKind::Current.into(),
            collection,
            id: document.id,
            sort: document.sort,
            version: document.version,
            flags: document.flags,
            expires_ms: document.expires_ms,
            after: Some(document.body),
            unit: document.version,
            ends_unit: true,
            ..Default::default()
        }
    }

    pub fn id_hash(&self) -> u64 {
        self.hash.unwrap_or_else(|| hash_id(&self.id))
    }

    /// The position of the change itself. A delayed job or a redriven event is queued at a later one.
    pub fn change_position(&self) -> u64 {
        if self.written_position == 0 { self.position } else { self.written_position }
    }

    /// Drops the images that `images` does not include.
    pub fn limit_images(&mut self, images: Images) {
        self.after.take_if(|_| images < Images::After);
        self.before.take_if(|_| images < Images::Both);
    }

    /// Usually one event. A write over an expired document gives `expired` and then `created`.
    pub fn events(&self) -> impl Iterator<Item = Event<'_>> {
        let over_expired =
            matches!(self.kind(), ChangeKind::Created | ChangeKind::Erased) && self.before_version != 0;
        let kinds = over_expired.then_some(ChangeKind::Expired).into_iter().chain([self.kind()]);
        kinds.filter_map(|kind| Some(Event { record: self, kind, name: kind.event_type()? }))
    }
}

/// What an event needs beyond its record.
#[derive(Debug, Clone, Copy)]
pub struct EventContext<'a> {
    pub cluster_id: &'a str,
    /// The collection's name.
    pub collection: &'a str,
    /// The most that is shown.
    pub images: Images,
    /// Whether the consumer gets no later record of this unit.
    pub ends_unit: bool,
}

/// One event of a record.
#[derive(Debug, Clone, Copy)]
pub struct Event<'a> {
    record: &'a ChangeRecord,
    pub kind: ChangeKind,
    /// The CloudEvents `type`.
    pub name: &'static str,
}

impl Event<'_> {
    /// Its mark, if a restore caused it. An expiry that a restore's write has found would have happened anyway.
    pub fn restored(&self) -> Option<&wire::Restored> {
        self.record.restored.as_deref().filter(|_| self.kind == self.record.kind())
    }

    /// Appends the event's JSON, without a line break.
    pub fn write(&self, out: &mut BytesMut, context: EventContext<'_>) {
        // Writing to memory cannot fail.
        let _ = self.write_attributes(out, context);
        let record = self.record;
        let shows_after = context.images >= Images::After && !self.kind.is_removal();
        let shows_before = context.images == Images::Both && self.kind != ChangeKind::Created;
        out.put_slice(br#","data":{"document":"#);
        put_image(out, record, record.flags, record.after.as_deref().filter(|_| shows_after));
        out.put_slice(br#","previous":"#);
        put_image(out, record, record.before_flags, record.before.as_deref().filter(|_| shows_before));
        out.put_slice(b"}}");
    }

    fn write_attributes(&self, out: &mut BytesMut, context: EventContext<'_>) -> std::fmt::Result {
        let (Self { record, name, .. }, EventContext { cluster_id, collection, .. }) = (self, context);
        // An implied expiry precedes the write that found it. Its sequence must lie between the two versions, or
        // consumers that drop repeated sequences would drop the write.
        let implied = self.kind != record.kind();
        let position = record.change_position();
        let (suffix, sequence) = match self.kind {
            _ if implied => ("-x", position.saturating_sub(1)),
            // A listed document has the position of the change that wrote it, but is another event.
            ChangeKind::Current => ("-c", position),
            _ => ("", position),
        };
        // Positions are unique only within one cluster.
        let prefix = record.id_hash() ^ record.origin.unwrap_or_else(|| hash_id(cluster_id));
        write!(out, r#"{{"specversion":"1.0","type":"{name}","#)?;
        write!(out, r#""source":"/clusters/{cluster_id}/collections/{collection}""#)?;
        put_text(out, r#","subject":"#, &record.id);
        write!(out, r#","id":"{prefix:016x}-{position:x}{suffix}""#)?;
        write!(out, r#","sequence":"{sequence:016x}""#)?;
        put_text(out, r#","partitionkey":"#, &record.id);
        if let Some(sort) = &record.sort {
            put_text(out, r#","sortkey":"#, sort);
        }
        write!(
            out,
            r#","time":"{}","datacontenttype":"application/json""#,
            http_api::format_time(record.stamp_ms)
        )?;
        if !self.kind.is_removal() {
            write!(out, r#","etag":"\"{:x}\"""#, record.version)?;
            if let Some(expires_ms) = record.expires_ms {
                write!(out, r#","expires":"{}""#, http_api::format_time(expires_ms))?;
            }
        }
        if let Some(transaction) = record.transaction {
            write!(out, r#","transaction":"{transaction:016x}""#)?;
        }
        if self.restored().is_some() {
            out.put_slice(br#","restored":true"#);
        }
        if context.ends_unit && (!implied || record.kind() == ChangeKind::Erased) {
            out.put_slice(br#","unit":"last""#);
        }
        Ok(())
    }
}

fn put_text(out: &mut BytesMut, prefix: &str, text: &str) {
    out.put_slice(prefix.as_bytes());
    let _ = serde_json::to_writer(out.writer(), text);
}

fn put_image(out: &mut BytesMut, record: &ChangeRecord, flags: u32, body: Option<&[u8]>) {
    let Some(body) = body else { return out.put_slice(b"null") };
    let start = out.len();
    document::put_presented(out, &record.id, record.sort.as_deref(), flags, body);
    // JSON allows raw line breaks only between tokens.
    for byte in out.get_mut(start..).unwrap_or_default() {
        *byte = if matches!(*byte, b'\n' | b'\r') { b' ' } else { *byte };
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn record(kind: ChangeKind) -> ChangeRecord {
        ChangeRecord {
            position: 0x3_0000,
            stamp_ms: 1512,
            kind: kind.into(),
            id: "a".to_owned(),
            version: 0x2_0000,
            flags: document::DOCUMENT_ADD_ID,
            after: Some("{\r\n  \"text\": \"x\\ny\"\n}\n".into()),
            before_version: 0x1_0000,
            before: Some("{\n\"id\":\"a\"}".into()),
            ..Default::default()
        }
    }

    fn events(record: &ChangeRecord, images: Images) -> Vec<Value> {
        events_in("7c", record, images)
    }

    fn events_in(cluster_id: &str, record: &ChangeRecord, images: Images) -> Vec<Value> {
        let parse = |event: Event<'_>| {
            let mut out = BytesMut::new();
            event.write(&mut out, EventContext { cluster_id, collection: "users", images, ends_unit: true });
            assert!(!out.contains(&b'\n') && !out.contains(&b'\r'), "{out:?}");
            serde_json::from_slice(&out).unwrap()
        };
        record.events().map(parse).collect()
    }

    #[test]
    fn an_event_is_one_line_of_json() {
        let expected = json!({
            "specversion": "1.0", "type": "borough.document.replaced", "source": "/clusters/7c/collections/users",
            "subject": "a", "id": "42500b0741518a30-30000", "sequence": "0000000000030000", "partitionkey": "a",
            "time": "1970-01-01T00:00:01.512Z", "datacontenttype": "application/json", "etag": "\"20000\"",
            "unit": "last", "data": {"document": {"id": "a", "text": "x\ny"}, "previous": {"id": "a"}},
        });
        assert_eq!(events(&record(ChangeKind::Replaced), Images::Both), [expected]);
        let text = "\"\n\\é";
        let odd = ChangeRecord { id: text.into(), sort: Some(text.into()), ..record(ChangeKind::Merged) };
        let event = &events(&odd, Images::None)[0];
        assert_eq!([&event["subject"], &event["sortkey"]], [text, text]);
        assert_eq!(event["data"], json!({"document": null, "previous": null}));
        assert!(events(&record(ChangeKind::Key), Images::Both).is_empty());
    }

    #[test]
    fn a_write_over_an_expired_document_is_two_ordered_events() {
        let [expired, created] = &events(&record(ChangeKind::Created), Images::Both)[..] else { panic!() };
        assert_eq!(expired["id"], "42500b0741518a30-30000-x");
        assert_eq!(expired["data"], json!({"document": null, "previous": {"id": "a"}}));
        assert!(
            expired["etag"].is_null() && expired["unit"].is_null() && created["data"]["previous"].is_null()
        );
        assert!(expired["sequence"].as_str() < created["sequence"].as_str());
        let [left] = &events(&record(ChangeKind::Erased), Images::None)[..] else { panic!() };
        assert!(left["id"] == expired["id"] && left["type"] == expired["type"] && left["unit"] == "last");
    }

    #[test]
    fn a_restore_marks_its_write_but_not_the_expiry_that_it_found() {
        let marked = ChangeRecord { restored: Some(Box::default()), ..record(ChangeKind::Created) };
        let [expired, created] = &events(&marked, Images::None)[..] else { panic!() };
        assert_eq!((expired.get("restored"), created.get("restored")), (None, Some(&json!(true))));
    }

    #[test]
    fn clusters_do_not_share_event_ids() {
        for kind in [ChangeKind::Created, ChangeKind::Deleted, ChangeKind::Current] {
            let [old, new] = ["7c", "7d"].map(|cluster| events_in(cluster, &record(kind), Images::None));
            assert!(old.iter().all(|old| new.iter().all(|new| old["id"] != new["id"])), "{kind:?}");
        }
    }

    #[test]
    fn a_restored_event_keeps_its_id() {
        let original = record(ChangeKind::Created);
        let restored = ChangeRecord { origin: Some(hash_id("7c")), ..original.clone() };
        assert_eq!(
            events_in("7d", &restored, Images::None)[0]["id"],
            events(&original, Images::None)[0]["id"]
        );
    }

    #[test]
    fn a_listed_document_has_the_sequence_of_its_write_but_another_id() {
        let written = record(ChangeKind::Replaced);
        let document = wire::Document { id: "a".into(), version: written.position, ..Default::default() };
        let listed = &events(&ChangeRecord::current(0, document, 0), Images::None)[0];
        assert_eq!(listed["id"], "42500b0741518a30-30000-c");
        assert_eq!(listed["sequence"], events(&written, Images::None)[0]["sequence"]);
    }
}
