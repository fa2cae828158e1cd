//! What routers and nodes share about subscriptions: valid definitions, event numbers and ack ids.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::BytesMut;
use xxhash_rust::xxh3::xxh3_64;

use crate::data::change::EventContext;
use crate::rest::http_api::{SubscriptionStatus, WhenFull, WhenIdle, format_ttl};
use crate::wire::{self, ChangeKind, ChangeRecord, Images, SubscriptionInfo};
use crate::{ClusterMap, CollectionId};

/// The values of a subscription's `types`.
pub const TYPES: [(&str, ChangeKind); 5] = [
    ("created", ChangeKind::Created),
    ("replaced", ChangeKind::Replaced),
    ("merged", ChangeKind::Merged),
    ("deleted", ChangeKind::Deleted),
    ("expired", ChangeKind::Expired),
];

/// `maxAttempts` of a subscription that has dead letters and does not set it.
pub const MAX_ATTEMPTS_DEFAULT: u32 = 5;

/// `retryDelay` of a subscription that does not set it.
pub const RETRY_DELAY_DEFAULT: &str = "1s";

/// Completes "whenIdle ...", for a subscription that refuses writes but is asked to drop idle events.
pub const IDLE_DROP_RULE: &str = "can be \"drop\" only if whenFull is \"drop\" too (--when-full drop)";

/// Completes "the name ...".
pub const NAME_RULE: &str = "must be a letter, then up to 63 letters, digits, dots, _ or -";

/// Why a write is refused that would give a job of subscription `name` an unreadable time.
pub fn unreadable_time(name: &str, path: &str) -> String {
    format!(
        "subscription {name:?} cannot read {path:?} as the job's time; write it in RFC 3339, such as \
         \"2031-03-01T09:00:00+01:00\", or as Unix time, or leave it out to run the job now"
    )
}

/// Whether `name` follows [`NAME_RULE`].
pub fn valid_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    name.len() <= 64 && name.starts_with(char::is_alphabetic) && name.bytes().all(allowed)
}

/// Orders a shard's events. A record has up to two: an implied expiry, then its own.
pub fn event_number(record: &ChangeRecord, kind: ChangeKind) -> u64 {
    (record.position << 1) | u64::from(kind == record.kind())
}

/// The position of the record that an event number belongs to.
pub fn position_of(event: u64) -> u64 {
    event >> 1
}

/// Appends the CloudEvent with the number `event`, showing at most `images`.
pub fn write_event(out: &mut BytesMut, map: &ClusterMap, record: &ChangeRecord, event: u64, images: Images) {
    let context = EventContext {
        cluster_id: map.cluster_id(),
        collection: collection_name(map, record.collection).unwrap_or_default(),
        images: images.min(recorded_images(map, record)),
        ends_unit: false,
    };
    match record.events().find(|found| event_number(record, found.kind) == event) {
        Some(event) => event.write(out, context),
        None => out.extend_from_slice(b"null"),
    }
}

/// The images that the collection asked for when the change was made. Backups add the document to every record.
fn recorded_images(map: &ClusterMap, record: &ChangeRecord) -> Images {
    match (record.images, &record.before) {
        (Some(_), _) => record.images(),
        // Below data format 3, a record does not say.
        (None, Some(_)) => Images::Both,
        (None, None) => map.changes_of(record.collection).unwrap_or_default(),
    }
}

fn collection_name(map: &ClusterMap, id: u32) -> Option<&str> {
    map.collection_by_id(CollectionId(id)).map(|info| info.name.as_str())
}

impl ClusterMap {
    pub fn subscription(&self, name: &str) -> Option<&SubscriptionInfo> {
        self.wire().subscriptions.iter().find(|info| info.name == name)
    }

    pub fn subscription_by_id(&self, id: u64) -> Option<&SubscriptionInfo> {
        let all = &self.wire().subscriptions;
        all.get(all.binary_search_by_key(&id, |info| info.id).ok()?)
    }
}

impl SubscriptionInfo {
    pub fn delivers(&self, kind: ChangeKind) -> bool {
        self.kinds.contains(&kind.into())
    }

    /// Whether it leaves out some type of change. One with delayed jobs always does, because removals cancel its jobs.
    pub fn is_limited_by_type(&self) -> bool {
        self.delays_jobs() || !TYPES.iter().all(|&(_, kind)| self.delivers(kind))
    }

    /// Whether a change gives it an event or starts a delayed job. `restored` is the mark of a restore's change.
    pub fn accepts(&self, kind: ChangeKind, restored: Option<&wire::Restored>) -> bool {
        let Some(restored) = restored else { return self.delivers(kind) };
        (self.delivers(kind) && (restored.all_subscriptions || !self.is_limited_by_type()))
            || (self.delays_jobs() && restored.queue_jobs.contains(&self.id))
    }

    /// Whether only certain callers may consume it.
    pub fn names_consumers(&self) -> bool {
        self.consumers.as_ref().is_some_and(|consumers| !consumers.names.is_empty())
    }

    /// Whether it turns changes into delayed jobs or, in a put, asks for that.
    pub fn delays_jobs(&self) -> bool {
        self.not_before.as_ref().is_some_and(|field| !field.is_empty())
    }

    /// Whether it drops the events that no worker comes for.
    pub fn drops_when_idle(&self) -> bool {
        !self.refuse_when_full && !self.keep_when_idle()
    }

    /// Applies what `not_before` implies: removals cancel jobs instead of being delivered, and no job is ever dropped.
    ///
    /// # Errors
    /// A message if it names a removal among its types.
    pub fn fit_to_jobs(&mut self) -> Result<(), &'static str> {
        if !self.delays_jobs() {
            return Ok(());
        }
        if self.kinds.len() < TYPES.len() && self.kinds().any(ChangeKind::is_removal) {
            return Err("with notBefore, a delete or an expiry cancels its job and is not delivered; \
                        remove deleted and expired from types, or use a second subscription for them");
        }
        self.kinds = self.kinds().filter(|kind| !kind.is_removal()).map(i32::from).collect();
        self.refuse_when_full = true;
        Ok(())
    }

    /// Its JSON form, without the backlog.
    pub fn status(&self, map: &ClusterMap) -> SubscriptionStatus {
        let types = TYPES.iter().filter(|(_, kind)| self.delivers(*kind));
        SubscriptionStatus {
            name: self.name.clone(),
            collection: collection_name(map, self.collection).unwrap_or_default().to_owned(),
            types: types.map(|&(name, _)| name.to_owned()).collect(),
            max_attempts: Some(self.max_attempts).filter(|&max| max > 0),
            dead_letters: collection_name(map, self.dead_letters).map(str::to_owned),
            retry_delay: format_ttl(self.retry_delay_ms),
            when_full: if self.refuse_when_full { WhenFull::Refuse } else { WhenFull::Drop },
            when_idle: self.keep_when_idle().then_some(WhenIdle::Keep),
            consumers: self.consumers.clone().map(|consumers| consumers.names),
            not_before: self.not_before.clone(),
            backlog: None,
        }
    }
}

/// Encodes the leases of one subscription. An ack id names a hash instead of a shard, and its checksum covers the
/// cluster and the subscription.
#[derive(Debug, Clone, Copy)]
pub struct AckIds(u64);

impl AckIds {
    pub fn new(cluster_id: &str, subscription: u64) -> Self {
        Self(xxh3_64(cluster_id.as_bytes()) ^ subscription)
    }

    pub fn encode(self, lease: &wire::Lease) -> String {
        let bytes = |last: u64| [lease.event, lease.hash, lease.id, last].map(u64::to_be_bytes);
        URL_SAFE_NO_PAD.encode(bytes(xxh3_64(bytes(self.0).as_flattened())).as_flattened())
    }

    /// `None` unless [`Self::encode`] made `text`.
    pub fn decode(self, text: &str) -> Option<wire::Lease> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let [event, hash, id] = bytes.as_chunks::<8>().0.first_chunk::<3>()?.map(u64::from_be_bytes);
        Some(wire::Lease { event, hash, id, attempt: 0 }).filter(|lease| self.encode(lease) == text)
    }
}
