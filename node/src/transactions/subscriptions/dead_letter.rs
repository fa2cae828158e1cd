//! Renders a dead letter in the fullest form that its collection accepts, so that a failed event never stays queued.

use borough_proto::ClusterMap;
use borough_proto::data::document::{self, DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use borough_proto::data::subscription::write_event;
use borough_proto::wire::dead_letters::Item;
use borough_proto::wire::{self, ChangeRecord, Images};
use borough_query::index::row::{Source, rows};
use bytes::{Bytes, BytesMut};

/// Where a letter has its event. No index sees the member `original.event`, because dots separate the names in a path.
#[derive(Clone, Copy, PartialEq)]
enum Layout {
    /// In `event`.
    Plain,
    /// In `original.event`, and without its images in `event`.
    Aside,
    /// In `original.event`, with nothing beside it.
    Alone,
}

/// Writes the dead letters of one subscription.
pub struct Writer<'a> {
    pub map: &'a ClusterMap,
    pub name: &'a str,
    /// Of the dead letter collection.
    pub indexes: Vec<wire::IndexInfo>,
}

impl Writer<'_> {
    /// Images are left out only if the letter would be too large or too deep for a document.
    pub fn item(&self, lease: wire::Lease, record: &ChangeRecord) -> Item {
        let sort = format!("{:016x}-{}", lease.event, self.name);
        let mut item = Item { lease: Some(lease), id: record.id.clone(), sort, ..Item::default() };
        for omit_key in [false, true] {
            for images in [Images::Both, Images::After, Images::None] {
                for layout in [Layout::Plain, Layout::Aside, Layout::Alone] {
                    (item.document, item.omit_key) = (self.render(lease, record, images, layout), omit_key);
                    if self.accepts(&item) {
                        return item;
                    }
                }
            }
        }
        // The shard rejects it, unless the index is deleted first.
        Item { document: self.render(lease, record, Images::None, Layout::Plain), ..item }
    }

    fn accepts(&self, item: &Item) -> bool {
        let flags = if item.omit_key { 0 } else { DOCUMENT_ADD_ID | DOCUMENT_ADD_SORT };
        let source = Source { id: &item.id, sort: Some(&item.sort), flags, body: &item.document };
        document::inspect(&item.document).is_ok()
            && self.indexes.iter().all(|index| rows(index, source).is_ok())
    }

    fn render(&self, lease: wire::Lease, record: &ChangeRecord, images: Images, layout: Layout) -> Bytes {
        let mut out = BytesMut::from("{");
        if layout != Layout::Alone {
            let shown = if layout == Layout::Plain { images } else { Images::None };
            let truncated = if shown == Images::Both { "" } else { r#""truncated":true,"# };
            let head =
                format!(r#""subscription":{:?},"attempts":{},{truncated}"event":"#, self.name, lease.attempt);
            out.extend_from_slice(head.as_bytes());
            write_event(&mut out, self.map, record, lease.event, shown);
        }
        if layout != Layout::Plain {
            out.extend_from_slice(if layout == Layout::Aside { b"," } else { b"" });
            out.extend_from_slice(br#""original.event":"#);
            write_event(&mut out, self.map, record, lease.event, images);
        }
        out.extend_from_slice(b"}");
        out.freeze()
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::data::subscription::event_number;
    use borough_proto::rest::http_api::IndexDefinition;
    use serde_json::{Value, json};

    use super::*;

    /// The letter of a job with this document, in a collection with an index on each of `fields`.
    fn letter(document: &Value, fields: &[(&str, &str)]) -> (Value, bool) {
        let index = |(field, kind): &(&str, &str)| {
            let definition = json!({"fields": [{"field": field, "type": kind}]});
            serde_json::from_value::<IndexDefinition>(definition).unwrap().into()
        };
        let map = &ClusterMap::try_from(wire::ClusterMap::default()).unwrap();
        let writer = Writer { map, name: "work", indexes: fields.iter().map(index).collect() };
        let record = ChangeRecord {
            kind: wire::ChangeKind::Created.into(),
            id: "a".to_owned(),
            after: Some(document.to_string().into()),
            images: Some(Images::After.into()),
            ..Default::default()
        };
        let lease = wire::Lease { event: event_number(&record, record.kind()), ..Default::default() };
        let item = writer.item(lease, &record);
        assert!(writer.accepts(&item), "{fields:?}");
        (serde_json::from_slice(&item.document).unwrap(), item.omit_key)
    }

    #[test]
    fn every_index_accepts_a_letter_that_keeps_the_document() {
        let job = json!({"order": 17, "tags": ["a"], "note": "x".repeat(2000)});
        let order = ("event.data.document.order", "string");
        for (fields, member, has_summary, omits_key) in [
            (&[("event.data.document.order", "number")][..], "event", true, false),
            (&[order], "original.event", true, false),
            (&[("event.data.document.tags", "string")], "original.event", true, false),
            (&[("event.data.document.note", "string")], "original.event", true, false),
            (&[order, ("original.event", "number")], "original.event", true, false),
            (&[("event.subject", "number")], "original.event", false, false),
            (&[("attempts", "string")], "original.event", false, false),
            (&[("id", "number")], "event", true, true),
            (&[("sort", "number"), ("event", "string")], "original.event", false, true),
        ] {
            let (letter, omit_key) = letter(&job, fields);
            assert_eq!(letter[member]["data"]["document"], job, "{fields:?}");
            assert_eq!((letter["event"]["subject"] == "a", omit_key), (has_summary, omits_key), "{fields:?}");
        }
    }

    #[test]
    fn a_document_that_is_too_large_is_left_out() {
        let job = json!({"order": 17, "note": "x".repeat(borough_proto::limits::DOCUMENT_BYTES_MAX - 30)});
        let (letter, _) = letter(&job, &[("event.data.document.order", "string")]);
        assert_eq!(json!([letter["truncated"], letter["event"]["subject"]]), json!([true, "a"]));
    }
}
