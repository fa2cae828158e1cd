//! Reads a page of dead letters, turns them back into change records, and proposes to queue those.

use borough_node_storage::store::StoreError;
use borough_proto::ClusterMap;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::subscription::TYPES;
use borough_proto::limits::SORT_BYTES_MAX;
use borough_proto::rest::http_api::parse_time;
use borough_proto::wire::redrive::Item;
use borough_proto::wire::subscription_task::Task;
use borough_proto::wire::{self, ChangeKind, ChangeRecord, Fault, FaultCode, Images, SubscriptionInfo};
use borough_state::View;
use borough_state::subscriptions::queued_bytes;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::Subscription;
use crate::transactions::Host;

/// A page has at most this many letters, and ends with the one that exceeds this size.
const PAGE_LETTERS: u32 = 500;
const PAGE_BYTES: u32 = 1 << 20;

impl Subscription<'_> {
    pub(super) async fn redrive(
        &self,
        map: &ClusterMap,
        info: &SubscriptionInfo,
        page: wire::RedrivePage,
    ) -> Result<wire::RedriveOutcome, Fault> {
        let collection = info.dead_letters;
        if collection == 0 {
            return Ok(wire::RedriveOutcome::default());
        }
        if map.restore_of(collection).is_some() {
            return Err(Fault::new(FaultCode::Restoring, "the collection of dead letters is being restored"));
        }
        let queue = self.queue().unwrap_or_default();
        let total_max = self.leader.shard.backlogs_bytes_max(&self.node.config.limits);
        let bytes_max = self.leader.machine().queues.borrow().bytes_max(&queue, total_max);
        let reader = Reader {
            info: info.clone(),
            has_images: map.changes_of(info.collection).is_some_and(|images| images >= Images::After),
            room_bytes: bytes_max.saturating_sub(queue.bytes),
            now_ms: self.leader.now_ms(),
        };
        let Some((items, mut outcome)) = self.read(move |space| reader.page(space, page)).await? else {
            let detail = format!(
                "the backlog of subscription {:?} has no room for more dead letters; redrive again once its workers have caught up",
                info.name
            );
            return Err(Fault::new(FaultCode::ChangesFull, detail));
        };
        if !items.is_empty() {
            let count = items.len() as u64;
            // Without a session, because a resend reads other letters.
            let done = self.propose(Task::Redrive(wire::Redrive { collection, items }), None).await?;
            outcome.queued = done.accepted.iter().filter(|&&queued| queued).count() as u64;
            outcome.skipped += count.saturating_sub(outcome.queued);
        }
        Ok(outcome)
    }
}

struct Reader {
    info: SubscriptionInfo,
    /// Whether the subscription's collection records its documents.
    has_images: bool,
    /// More than this would make the backlog refuse writes or drop events.
    room_bytes: u64,
    now_ms: u64,
}

impl Reader {
    /// The letters to queue, with what was skipped and where to continue. `None` if there is no room for the first.
    fn page<V: View + ?Sized>(
        &self,
        view: &V,
        page: wire::RedrivePage,
    ) -> Result<Option<(Vec<Item>, wire::RedriveOutcome)>, StoreError> {
        let (collection, mut next) = (self.info.dead_letters, page.clone());
        let after = wire::DocumentKey { collection, id: page.after_id, sort: Some(page.after_sort) };
        let scan = wire::Scan {
            collection,
            hashes: page.hashes,
            after: Some(after).filter(|after| !after.id.is_empty()),
            limit: PAGE_LETTERS,
            limit_bytes: PAGE_BYTES,
            ..Default::default()
        };
        let found = borough_state::page(view, &scan, self.now_ms)?;
        let (mut items, mut skipped, mut bytes, mut more) = (Vec::new(), 0, 0, found.more);
        for letter in found.items {
            let sort = letter.sort.clone().unwrap_or_default();
            // Several subscriptions can share the collection.
            if sort.split_once('-').is_some_and(|(_, name)| name == self.info.name) {
                let item = self.item(view, &letter)?;
                bytes += item.iter().filter_map(|item| item.record.as_ref()).map(queued_bytes).sum::<u64>();
                if bytes > self.room_bytes && items.is_empty() {
                    return Ok(None);
                }
                // A letter without its document is smaller than its event.
                if bytes > self.room_bytes || (bytes > u64::from(2 * PAGE_BYTES) && !items.is_empty()) {
                    more = true;
                    break;
                }
                skipped += u64::from(item.is_none());
                items.extend(item);
            }
            (next.after_id, next.after_sort) = (letter.id, sort);
        }
        Ok(Some((items, wire::RedriveOutcome { queued: 0, skipped, next: more.then_some(next) })))
    }

    /// `None` if the letter is malformed, or has lost a document that has changed since.
    fn item<V: View + ?Sized>(&self, view: &V, letter: &wire::Document) -> Result<Option<Item>, StoreError> {
        let Some((mut record, kind, may_be_truncated)) = parse(letter) else { return Ok(None) };
        record.collection = self.info.collection;
        if may_be_truncated && self.has_images && record.after.is_none() && !kind.is_removal() {
            let key = borough_state::document_key(record.collection, &record.id, record.sort.as_deref());
            let stored =
                view.get(&key)?.map(|stored| borough_state::decode_document(&key, &stored)).transpose()?;
            let Some(stored) = stored.filter(|stored| stored.version == record.version) else {
                return Ok(None);
            };
            (record.after, record.flags) = (Some(stored.body), stored.flags);
        }
        let sort = letter.sort.clone().unwrap_or_default();
        Ok(Some(Item { sort, version: letter.version, record: Some(record), kind: kind.into() }))
    }
}

/// What [`super::dead_letter`] writes.
#[derive(Deserialize)]
struct Letter {
    event: Option<Event>,
    #[serde(rename = "original.event")]
    original: Option<Event>,
    #[serde(default)]
    truncated: bool,
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    id: String,
    subject: String,
    sortkey: Option<String>,
    time: String,
    etag: Option<String>,
    expires: Option<String>,
    transaction: Option<String>,
    #[serde(default)]
    restored: bool,
    data: Data,
}

#[derive(Deserialize)]
struct Data {
    document: Option<Box<RawValue>>,
    previous: Option<Box<RawValue>>,
}

/// A record and the kind of its event that give the letter's event again, and whether it may have lost its images.
fn parse(letter: &wire::Document) -> Option<(ChangeRecord, ChangeKind, bool)> {
    let Letter { event, original, truncated } = serde_json::from_slice(&letter.body).ok()?;
    let may_be_truncated = truncated || event.is_none();
    let event = original.or(event).filter(|event| event.subject == letter.id)?;
    let (_, kind) = TYPES.into_iter().find(|(_, kind)| kind.event_type() == Some(event.kind.as_str()))?;
    let hex = |text: &str| u64::from_str_radix(text.trim_matches('"'), 16).ok();
    let mut id = event.id.split('-');
    let (prefix, position) = (hex(id.next()?)?, hex(id.next()?)?);
    // The expiry that a later write found.
    let implied = kind == ChangeKind::Expired && id.next() == Some("x");
    let image = |json: Option<Box<RawValue>>| json.map(|json| Bytes::copy_from_slice(json.get().as_bytes()));
    let record = ChangeRecord {
        position,
        stamp_ms: parse_time(&event.time)?,
        kind: i32::from(if implied { ChangeKind::Created } else { kind }),
        origin: Some(prefix ^ hash_id(&event.subject)),
        id: event.subject,
        sort: event.sortkey,
        version: event.etag.as_deref().and_then(hex).unwrap_or(position),
        expires_ms: event.expires.as_deref().and_then(parse_time),
        after: image(event.data.document),
        before_version: implied.into(),
        before: image(event.data.previous),
        transaction: event.transaction.as_deref().and_then(hex),
        restored: event.restored.then(Box::default),
        images: Some(Images::Both.into()),
        ..Default::default()
    };
    // Anybody who may write to the collection can edit a letter.
    let is_valid = record.after.iter().chain(&record.before).all(|image| image.starts_with(b"{"))
        && record.sort.as_ref().is_none_or(|sort| (1..=SORT_BYTES_MAX).contains(&sort.len()));
    is_valid.then_some((record, kind, may_be_truncated))
}

#[cfg(test)]
mod tests {
    use borough_proto::data::subscription::{event_number, write_event};
    use bytes::BytesMut;

    use super::super::dead_letter::Writer;
    use super::*;

    #[test]
    fn a_letter_gives_back_exactly_its_event() {
        let map = &ClusterMap::try_from(wire::ClusterMap::default()).unwrap();
        let render = |record: &ChangeRecord, kind| {
            let mut out = BytesMut::new();
            write_event(&mut out, map, record, event_number(record, kind), Images::Both);
            out
        };
        let writer = Writer { map, name: "work", indexes: Vec::new() };
        for (_, kind) in TYPES {
            let record = ChangeRecord {
                position: 0x3_0000,
                stamp_ms: 1512,
                kind: kind.into(),
                id: "a-\"b".to_owned(),
                sort: Some("s".to_owned()),
                version: 0x2_0000,
                flags: borough_proto::data::document::DOCUMENT_ADD_ID,
                expires_ms: Some(9000),
                after: Some(r#"{"n": 1.10}"#.into()),
                before_version: 0x1_0000,
                before: Some("{}".into()),
                transaction: Some(7),
                restored: (kind != ChangeKind::Merged).then(Box::default),
                images: Some(Images::Both.into()),
                ..Default::default()
            };
            for kind in record.events().map(|event| event.kind) {
                let lease = wire::Lease { event: event_number(&record, kind), ..Default::default() };
                let item = writer.item(lease, &record);
                let letter = wire::Document { id: item.id, body: item.document, ..Default::default() };
                let (parsed, parsed_kind, _) = parse(&letter).unwrap();
                assert_eq!(render(&parsed, parsed_kind), render(&record, kind));
                assert!(parse(&wire::Document { id: "other".to_owned(), ..letter }).is_none());
            }
        }
    }
}
