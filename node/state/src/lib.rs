//! The pure state machine of a shard: (view, index, command) → (batch, reply).
//!
//! Apply uses no clock, randomness or hash map order, so replicas that apply the same log hold the same bytes (I5).
//! All effects of a log entry form one [`Batch`](store::Batch), to which the caller adds the applied
//! position (I4). This crate knows nothing of Raft, the network or the engine: apply only reads a [`View`].
//!
//! | prefix | key | value |
//! |---|---|---|
//! | `d` | collection, hash of id, length of id, id, sort | document record |
//! | `x` | deadline, document key | nothing |
//! | `i` | idempotency key, position | stamp, fingerprint, reply with its note |
//! | `j` | stamp, log index, unit | key under `i` |
//! | `B` | stamp, log index, unit | nothing: the record has a document |
//! | `C` | caller | bytes of its records under `i`, without documents |
//! | `s` | session | last stamp, watermark, its pages |
//! | `p` | session, page | outcomes of 64 sequences |
//! | `o` | session, sequence | an outcome too large for its page |
//! | `l` | fill, slice | last step installed; without a slice, the fill has ended |
//! | `t` | transaction | a prepare: its locks and the records that it will write |
//! | `I` | transaction, document key | one of those records, if the prepare is large |
//! | `k` | transaction | commit or abort record |
//! | `n` | index | definition and backfill progress |
//! | `X` | | the deleted collections and indexes that are closed |
//! | `v` | index, position | index row: where the document's key starts, and its deadline |
//! | `w` | index, document key | why the document violates an index that is being built |
//! | `g` | key of a claim | log index at which its value was released |
//! | `z` | collection | document count |
//! | `S` | collection | its size, and that of its change records |
//! | `P` | collection, hash of id, length of id, id | the partition's size |
//! | `T` | | the document key up to which collections are measured |
//! | `c` | position, hash | change record |
//! | `K` | collection, position, hash | change record that was trimmed, but is within its collection's share |
//! | `f` | | which changes are recorded |
//! | `h` | name | hold on change records |
//! | `u` | log index, number | a key that changed during a split or merge |
//! | `y` | source shard | how far it has been copied |
//! | `q` | kind, subscription, event, hash | a subscription, an unacknowledged event, a copy of its record, its time, or a deferred expiry |
//! | `E` | hash of id, collection | how far an erasure has come |
//! | `R` | | how far a time repair has come |
//! | `m` | | [`Header`] |
//! | `r` | reserved to the raft layer | |

mod apply;
pub mod changes;
pub mod dedup;
pub mod documents;
pub mod index;
mod keys;
pub mod maintenance;
mod planted;
pub mod reshard;
pub mod revive;
pub mod subscriptions;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod tests;
pub mod txn;

use borough_node_storage::store::{KeyRange, Scan, Space, StoreError, Visited, Visitor, visit_scan};
use borough_proto::cluster::format::Feature;
use bytes::Bytes;
use prost::Message;

pub use apply::effort::OpEffort;
pub use apply::outcome::{OUTCOME_BYTES_MAX, excess_returns, outcome_fits};
pub use apply::reads::keys_read_by;
pub use apply::validate::{OPS_MAX, UNITS_MAX, validate};
pub use apply::{Applied, Apply, Memory, begin, resume};
pub use dedup::sessions::recorded_reply;
pub use documents::delete_all::locked_for;
pub use documents::operation::{refused_at, status};
pub use documents::read::{Page, page, read, scan, scan_range};
pub use documents::record::{CLAIM, Visibility, decode_document, visibility};
pub use keys::idempotency as idempotency_key;
pub use keys::{collection_range, document_key, is_memory_of_requests, parse_key, stored_key};
pub use maintenance::emptied::Emptied;
pub use maintenance::expire::{SweepLimits, Swept, collections_held, sweep_due};
pub use maintenance::user_data::holds_user_data;

/// How far a session's sequence numbers may run ahead of its watermark. The outcome of an older command is dropped
/// even if it was not acknowledged. A resend of it is reported as *stale*, and never applied again (I8, I9).
pub const SESSION_SPAN_MAX: u64 = 65_536;
/// The most sessions in a shard. Apply cannot refuse an entry, so the proposer checks [`Header::sessions`] (I8).
pub const SESSIONS_MAX: u64 = 16_384;

/// The ordered keys and values that apply and reads use: an engine's space, or anything that behaves like one.
pub trait View {
    /// # Errors
    /// [`StoreError`] of the engine.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Keys and values of `range` in key order, or in reverse.
    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_>;

    /// The same, but each record is only lent, so that an engine need not copy it.
    ///
    /// # Errors
    /// [`StoreError`] of the engine.
    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        visit_scan(self.scan(range, reverse), visitor)
    }

    /// Apply reports the memory of its batch's changes here, as they grow.
    ///
    /// # Errors
    /// Any, to abandon the batch for lack of memory.
    fn reserve(&self, _written_bytes: usize) -> Result<(), StoreError> {
        Ok(())
    }
}

impl<S: Space + ?Sized> View for S {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Space::get(self, key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Space::scan(self, range, reverse)
    }

    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        Space::visit(self, range, reverse, visitor)
    }
}

/// A shard's metadata. The counters are exact.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Header {
    /// The shard's time: the largest stamp applied since the last time repair, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "1")]
    pub time_ms: u64,
    /// Added to log indexes in positions, which keeps them above restored versions. It never falls.
    #[prost(uint64, tag = "70")]
    pub lift: u64,
    /// The number of documents, including expired ones that are not swept yet. Claims are not counted.
    #[prost(uint64, tag = "2")]
    pub documents: u64,
    /// Bytes of their ids, sort keys and bodies.
    #[prost(uint64, tag = "3")]
    pub document_bytes: u64,
    #[prost(uint64, tag = "4")]
    pub idempotency_records: u64,
    /// Bytes of those records with their keys and index entries.
    #[prost(uint64, tag = "5")]
    pub idempotency_bytes: u64,
    /// How many of those bytes are documents, which may be dropped early.
    #[prost(uint64, tag = "100")]
    pub idempotency_body_bytes: u64,
    /// The stamp of the newest idempotency record that was evicted. Format 3.
    #[prost(uint64, tag = "101")]
    pub keys_evicted_ms: u64,
    #[prost(uint64, tag = "6")]
    pub sessions: u64,
    /// The shard has ever held an index, a subscription or a transaction record. Without any, loading skips their scans.
    #[prost(bool, tag = "7")]
    pub has_tables: bool,
    /// The shard has ever had a rule or a hold for change records.
    #[prost(bool, tag = "50")]
    pub has_changes: bool,
    /// The highest [`Command::format`](borough_proto::wire::Command::format) applied. Behaviour that older nodes
    /// lack starts at that entry, on every replica alike (I5).
    #[prost(uint32, tag = "8")]
    pub format: u32,
    /// Bytes of change records with their keys.
    #[prost(uint64, tag = "51")]
    pub changes_bytes: u64,
    /// The position of the newest change record ever written.
    #[prost(uint64, tag = "52")]
    pub changes_last: u64,
    /// The position and the time of the newest change record that was removed.
    #[prost(uint64, tag = "53")]
    pub changes_trimmed: u64,
    #[prost(uint64, tag = "54")]
    pub changes_trimmed_ms: u64,
    /// The latest split or merge that the shard had a part in.
    #[prost(uint64, tag = "80")]
    pub reshard: u64,
    #[prost(enumeration = "reshard::Phase", tag = "81")]
    pub phase: i32,
    /// The log indexes at which its journal began, and at which it was sealed.
    #[prost(uint64, tag = "82")]
    pub journal_from: u64,
    #[prost(uint64, tag = "83")]
    pub sealed_at: u64,
    #[prost(uint64, tag = "84")]
    pub journal_bytes: u64,
    #[prost(uint64, tag = "85")]
    pub journal_bytes_max: u64,
    /// No journal entry is left below this log index.
    #[prost(uint64, tag = "86")]
    pub journal_cleared: u64,
    /// Its journal began in format 7, so the copy has included the reserves of change records from the start.
    #[prost(bool, tag = "2400")]
    pub copies_reserves: bool,
    /// The sizes of the collections include all documents. Format 3.
    #[prost(bool, tag = "240")]
    pub measured: bool,
    /// No erasure holds back writes from this time on. Format 4, like the fields below.
    #[prost(uint64, tag = "810")]
    pub erasing_until_ms: u64,
    /// No idempotency record with a later stamp has a document of another id than its own.
    #[prost(uint64, tag = "811")]
    pub keys_mixed_ms: u64,
    /// Every idempotency record with a later stamp and a document is in the index of bodies.
    #[prost(uint64, tag = "812")]
    pub keys_unlisted_ms: u64,
    /// The operation of the last time repair that has begun here, and whether it is unfinished. Format 5.
    #[prost(uint64, tag = "1040")]
    pub repair: u64,
    #[prost(bool, tag = "1041")]
    pub repairing: bool,
    /// The shard's time when the last restore ended that undoes idempotency keys. Format 8, like the next.
    #[prost(uint64, tag = "2150")]
    pub restored_ms: u64,
    /// The id of the first such restore, or 0. Collections with lower ids are older than it.
    #[prost(uint64, tag = "2151")]
    pub first_restore: u64,
}

/// The last slot of a log entry. Leaders keep the changes of one entry far below it.
pub const SLOT_MAX: usize = 0xffff;

impl Header {
    /// Whether the entries applied so far have turned on `feature`.
    pub(crate) fn has(&self, feature: Feature) -> bool {
        feature.is_in(self.format)
    }

    /// The position of a slot of the log entry `index`. A version is the position of the operation that computed it.
    pub fn position(&self, index: u64, slot: usize) -> u64 {
        (index.saturating_add(self.lift) << SLOT_MAX.count_ones()) | slot.min(SLOT_MAX) as u64
    }

    /// The last position of the log entry `index`.
    pub fn end_of(&self, index: u64) -> u64 {
        self.position(index, SLOT_MAX)
    }

    /// Whether a time repair has begun since `command` was planned by the shard's time.
    pub fn outdates(&self, command: &borough_proto::wire::Command) -> bool {
        command.known_repair.is_some_and(|known| known < self.repair)
    }

    /// The operation of the last time repair, once it is finished.
    pub fn repaired(&self) -> u64 {
        if self.repairing { 0 } else { self.repair }
    }

    /// The fields that no entry may lower, with their names. A time repair lowers the times among them.
    fn monotonic(&self) -> [(&'static str, u64); 6] {
        [
            ("time_ms", self.time_ms),
            ("lift", self.lift),
            ("format", self.format.into()),
            ("changes_last", self.changes_last),
            ("keys_evicted_ms", self.keys_evicted_ms),
            ("reshard", self.reshard),
        ]
    }
}

/// The header of the state in `view`; an empty view has the default one.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged` when the header cannot be read.
pub fn load_header<V: View + ?Sized>(view: &V) -> Result<Header, StoreError> {
    match view.get(&keys::HEADER)? {
        Some(bytes) => Header::decode(bytes).map_err(|error| damaged("shard header", &error)),
        None => Ok(Header::default()),
    }
}

/// Whether the shard has a record of the session.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn has_session<V: View + ?Sized>(view: &V, session: u64) -> Result<bool, StoreError> {
    Ok(view.get(&keys::session(session))?.is_some())
}

/// The error for corrupt stored bytes (I10). The space's id is not known here.
fn damaged(what: &str, detail: &dyn std::fmt::Display) -> StoreError {
    StoreError::Damaged { space: "of the shard".to_owned(), detail: format!("{what}: {detail}") }
}

/// Decodes all records under a prefix.
fn load_all<M: Message + Default, V: View + ?Sized>(
    view: &V,
    prefix: u8,
    what: &str,
) -> impl Iterator<Item = Result<M, StoreError>> {
    view.scan(keys::prefixed(&[prefix]), false)
        .map(move |entry| M::decode(entry?.1).map_err(|error| damaged(what, &error)))
}
