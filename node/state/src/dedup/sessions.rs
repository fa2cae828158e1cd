//! Sessions of routers and direct clients. A resent command is recognised by its session and sequence number, and
//! gets its stored outcome instead of being applied again.
//!
//! Outcomes are stored in pages of 64 sequence numbers, so a batch rewrites only the few pages that it adds to,
//! however many outcomes are unacknowledged. A large outcome has a key of its own if its page has no room. A page is removed once the
//! watermark has passed all of it. Changed pages are encoded at the end of a batch. A few stay cached for the next
//! one, or a busy sender's record and newest pages would be read and decoded for every command.

use std::collections::BTreeMap;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

use crate::apply::overlay::Overlay;
use crate::maintenance::erase::ErasureTarget;
use crate::{Header, SESSION_SPAN_MAX, View, damaged, keys};

const PAGE_SEQUENCES: u64 = 64;
// All replicas must agree on these two: they decide the stored bytes.
/// A larger outcome, in practice one with a merged document, is stored outside its page.
const INLINE_BYTES_MAX: usize = 256;
/// From format 3 on, it is not if the page stays within this. A key of its own costs the engine a write and a removal.
const PAGE_ROOM_BYTES: usize = 8 << 10;
/// The most sessions that stay cached between batches (I8).
const CACHED_SESSIONS_MAX: usize = 8;
/// The most cached pages per session. That is at most 48 kB, and usually one page.
const CACHED_PAGES_MAX: usize = 2;

/// The result of looking up a command's sequence number.
#[derive(Debug, PartialEq)]
pub(crate) enum Lookup {
    New,
    Duplicate(wire::CommandReply),
    /// At or below the watermark: it was applied or abandoned long ago.
    Stale,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SessionRecord {
    /// The shard's time at the session's last command.
    #[prost(uint64, tag = "1")]
    pub last_ms: u64,
    /// Sequences up to here are forgotten.
    #[prost(uint64, tag = "2")]
    watermark: u64,
    /// Pages that exist, ascending.
    #[prost(uint64, repeated, tag = "3")]
    pages: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct Page {
    /// Ascending by sequence.
    #[prost(message, repeated, tag = "1")]
    outcomes: Vec<Outcome>,
}

#[derive(Clone, PartialEq, Message)]
struct Outcome {
    #[prost(uint64, tag = "1")]
    sequence: u64,
    /// An encoded `CommandReply`. Empty if it is `external`, which means stored under its own key.
    #[prost(bytes = "vec", tag = "2")]
    reply: Vec<u8>,
    #[prost(bool, tag = "3")]
    external: bool,
}

/// Whether a stored page has an outcome for which [`reply_holds_user_data`].
pub(crate) fn page_holds_user_data(page: &[u8]) -> bool {
    let holds = |outcome: &Outcome| reply_holds_user_data(&outcome.reply);
    Page::decode(page).ok().is_none_or(|page| page.outcomes.iter().any(holds))
}

/// Whether a stored outcome may have more than statuses and numbers.
pub(crate) fn reply_holds_user_data(reply: &[u8]) -> bool {
    let holds = |unit: &wire::UnitReply| {
        unit.note.is_some()
            || unit.step.is_some()
            || unit.leases.is_some()
            || unit.ops.iter().any(|op| !op.document.is_empty())
    };
    wire::CommandReply::decode(reply).ok().is_none_or(|reply| reply.units.iter().any(holds))
}

/// The decoded sessions of one view: those that the current batch has used, and some cached from earlier batches.
#[derive(Debug, Default)]
pub struct Sessions {
    loaded: BTreeMap<u64, Loaded>,
}

#[derive(Debug, Default)]
struct Loaded {
    record: SessionRecord,
    pages: BTreeMap<u64, LoadedPage>,
    /// The current batch has used it.
    touched: bool,
}

#[derive(Debug, Default)]
struct LoadedPage {
    page: Page,
    /// The encoding of `page`.
    encoded: Vec<u8>,
    /// The page has changed since it was last written.
    dirty: bool,
}

/// What the shard has recorded for a command; `None` if it never applied any of it.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn recorded_reply<V: View + ?Sized>(
    view: &V,
    session: &wire::Session,
) -> Result<Option<wire::CommandReply>, StoreError> {
    Ok(match Sessions::default().look_up(&mut Overlay::new(view), &mut Header::default(), session)? {
        Lookup::New => None,
        Lookup::Duplicate(mut reply) => {
            reply.units.iter_mut().for_each(|unit| unit.replayed = true);
            Some(reply)
        }
        Lookup::Stale => Some(wire::CommandReply { stale_duplicate: true, ..Default::default() }),
    })
}

impl Sessions {
    /// Finds out whether the command was applied before. Creates the session if it is new.
    pub(crate) fn look_up<V: View + ?Sized>(
        &mut self,
        overlay: &mut Overlay<'_, V>,
        header: &mut Header,
        session: &wire::Session,
    ) -> Result<Lookup, StoreError> {
        let loaded = self.load(overlay, header, session.id)?;
        if session.sequence <= loaded.record.watermark {
            return Ok(Lookup::Stale);
        }
        let page = page_of(session.sequence);
        if loaded.record.pages.binary_search(&page).is_err() {
            return Ok(Lookup::New);
        }
        let outcomes = &loaded.page(overlay, session.id, page)?.page.outcomes;
        if outcomes.last().is_none_or(|last| last.sequence < session.sequence) {
            return Ok(Lookup::New);
        }
        let found = outcomes.binary_search_by_key(&session.sequence, |outcome| outcome.sequence);
        let Some(outcome) = found.ok().and_then(|at| outcomes.get(at)) else { return Ok(Lookup::New) };
        let reply = if outcome.external {
            overlay
                .get(&keys::session_reply(session.id, session.sequence))?
                .ok_or_else(|| damaged("session outcome", &"not found"))?
        } else {
            Bytes::copy_from_slice(&outcome.reply)
        };
        wire::CommandReply::decode(reply)
            .map(Lookup::Duplicate)
            .map_err(|error| damaged("session outcome", &error))
    }

    /// Stores the outcome of a command that was just applied, and drops those that its sender has acknowledged.
    pub(crate) fn record<V: View + ?Sized>(
        &mut self,
        overlay: &mut Overlay<'_, V>,
        header: &mut Header,
        session: &wire::Session,
        reply: &wire::CommandReply,
    ) -> Result<(), StoreError> {
        let loaded = self.load(overlay, header, session.id)?;
        let lowest = session.sequence.saturating_sub(SESSION_SPAN_MAX);
        loaded.record.watermark = loaded.record.watermark.max(session.acknowledged).max(lowest);
        let first_kept = page_of(loaded.record.watermark.saturating_add(1));
        while let Some(page) = loaded.record.pages.first().copied().filter(|page| *page < first_kept) {
            loaded.drop_page(overlay, session.id, page)?;
        }
        if session.sequence > loaded.record.watermark {
            loaded.insert(overlay, session, reply.encode_to_vec(), header.format)?;
        }
        Ok(())
    }

    /// Writes the sessions that the batch has used to `overlay`.
    pub(crate) fn write_back<V: View + ?Sized>(&mut self, overlay: &mut Overlay<'_, V>) {
        for (id, loaded) in self.loaded.iter_mut().filter(|(_, loaded)| loaded.touched) {
            for (page, loaded) in loaded.pages.iter_mut().filter(|(_, loaded)| loaded.dirty) {
                debug_assert_eq!(loaded.encoded, loaded.page.encode_to_vec(), "page {page} of session {id}");
                overlay.put(keys::session_page(*id, *page), Bytes::copy_from_slice(&loaded.encoded));
                loaded.dirty = false;
            }
            overlay.put(keys::session(*id), loaded.record.encode_to_vec().into());
        }
    }

    /// Trims the sessions to the cache for the next batch, which is valid once this batch is in the view.
    pub(crate) fn into_cache(mut self) -> Self {
        if self.loaded.len() > CACHED_SESSIONS_MAX {
            self.loaded.retain(|_, loaded| loaded.touched);
        }
        while self.loaded.len() > CACHED_SESSIONS_MAX {
            self.loaded.pop_first();
        }
        for loaded in self.loaded.values_mut() {
            loaded.touched = false;
            while loaded.pages.len() > CACHED_PAGES_MAX {
                loaded.pages.pop_first();
            }
        }
        self
    }

    /// Removes a session with all its outcomes. [`Sessions::write_back`] must have run first.
    pub(crate) fn drop_session<V: View + ?Sized>(
        &mut self,
        overlay: &mut Overlay<'_, V>,
        id: u64,
        record: SessionRecord,
    ) -> Result<(), StoreError> {
        let mut loaded = self.loaded.remove(&id).unwrap_or_default();
        assert!(
            loaded.pages.values().all(|page| !page.dirty),
            "session {id} is dropped with unwritten pages"
        );
        loaded.record = record;
        while let Some(page) = loaded.record.pages.first().copied() {
            loaded.drop_page(overlay, id, page)?;
        }
        overlay.remove(keys::session(id));
        Ok(())
    }

    fn load<V: View + ?Sized>(
        &mut self,
        overlay: &Overlay<'_, V>,
        header: &mut Header,
        id: u64,
    ) -> Result<&mut Loaded, StoreError> {
        let loaded = match self.loaded.entry(id) {
            std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => {
                let record = match overlay.get(&keys::session(id))? {
                    Some(bytes) => decode_session(bytes)?,
                    None => {
                        header.sessions += 1;
                        SessionRecord::default()
                    }
                };
                entry.insert(Loaded { record, ..Loaded::default() })
            }
        };
        loaded.touched = true;
        loaded.record.last_ms = header.time_ms;
        Ok(loaded)
    }
}

impl Loaded {
    /// Loads a page that the record lists.
    fn page<V: View + ?Sized>(
        &mut self,
        overlay: &Overlay<'_, V>,
        id: u64,
        page: u64,
    ) -> Result<&mut LoadedPage, StoreError> {
        match self.pages.entry(page) {
            std::collections::btree_map::Entry::Occupied(entry) => Ok(entry.into_mut()),
            std::collections::btree_map::Entry::Vacant(entry) => {
                let bytes = overlay
                    .get(&keys::session_page(id, page))?
                    .ok_or_else(|| damaged("session page", &"not found"))?;
                let encoded = bytes.to_vec();
                let page = Page::decode(bytes).map_err(|error| damaged("session page", &error))?;
                Ok(entry.insert(LoadedPage { page, encoded, dirty: false }))
            }
        }
    }

    fn insert<V: View + ?Sized>(
        &mut self,
        overlay: &mut Overlay<'_, V>,
        session: &wire::Session,
        reply: Vec<u8>,
        format: u32,
    ) -> Result<(), StoreError> {
        let page = page_of(session.sequence);
        if let Err(at) = self.record.pages.binary_search(&page) {
            self.record.pages.insert(at, page);
            self.pages.insert(page, LoadedPage::default());
        }
        let mut outcome = Outcome { sequence: session.sequence, reply, external: false };
        let (bytes, watermark) = (outcome.reply.len(), self.record.watermark);
        let inline = bytes <= INLINE_BYTES_MAX
            || (Feature::CompactSessions.is_in(format)
                && self.page(overlay, session.id, page)?.make_room(bytes, watermark));
        if !inline {
            outcome.external = true;
            let reply = std::mem::take(&mut outcome.reply);
            overlay.put(keys::session_reply(session.id, session.sequence), reply.into());
        }
        let external = outcome.external;
        let replaced = self.page(overlay, session.id, page)?.add(outcome);
        if !external && replaced.is_some_and(|replaced| replaced.external) {
            overlay.remove(keys::session_reply(session.id, session.sequence));
        }
        Ok(())
    }

    fn drop_page<V: View + ?Sized>(
        &mut self,
        overlay: &mut Overlay<'_, V>,
        id: u64,
        page: u64,
    ) -> Result<(), StoreError> {
        let external: Vec<u64> = self
            .page(overlay, id, page)?
            .page
            .outcomes
            .iter()
            .filter_map(|outcome| outcome.external.then_some(outcome.sequence))
            .collect();
        for sequence in external {
            overlay.remove(keys::session_reply(id, sequence));
        }
        self.pages.remove(&page);
        self.record.pages.retain(|kept| *kept != page);
        overlay.remove(keys::session_page(id, page));
        Ok(())
    }
}

impl LoadedPage {
    /// Drops the acknowledged outcomes that it holds itself, and returns whether `bytes` more fit. Call [`Self::add`] next.
    fn make_room(&mut self, bytes: usize, watermark: u64) -> bool {
        let before = self.page.outcomes.len();
        self.page.outcomes.retain(|outcome| outcome.external || outcome.sequence > watermark);
        if self.page.outcomes.len() < before {
            self.encoded = self.page.encode_to_vec();
        }
        self.encoded.len() + bytes <= PAGE_ROOM_BYTES
    }

    /// Returns the outcome that it replaces: that of an attempt in which some units were blocked.
    fn add(&mut self, outcome: Outcome) -> Option<Outcome> {
        let mut replaced = None;
        let outcomes = &mut self.page.outcomes;
        if outcomes.last().is_none_or(|last| last.sequence < outcome.sequence) {
            // Concatenating encoded messages appends to their repeated fields.
            let last = Page { outcomes: vec![outcome] };
            self.encoded.extend(last.encode_to_vec());
            outcomes.extend(last.outcomes);
        } else {
            let at = outcomes.partition_point(|earlier| earlier.sequence < outcome.sequence);
            match outcomes.get_mut(at).filter(|earlier| earlier.sequence == outcome.sequence) {
                Some(earlier) => replaced = Some(std::mem::replace(earlier, outcome)),
                None => outcomes.insert(at, outcome),
            }
            self.encoded = self.page.encode_to_vec();
        }
        self.dirty = true;
        replaced
    }
}

/// The page or the large outcome under `key` without the documents of an erasure's `target`. `None` if it has none.
pub(crate) fn redact(
    key: &[u8],
    stored: Bytes,
    target: &ErasureTarget,
) -> Result<Option<Vec<u8>>, StoreError> {
    if key.first() == Some(&keys::SESSION_REPLY) {
        return redact_outcome(&stored, target);
    }
    let mut page = Page::decode(stored).map_err(|error| damaged("session page", &error))?;
    let mut changed = false;
    for outcome in &mut page.outcomes {
        if let Some(redacted) = redact_outcome(&outcome.reply, target)? {
            outcome.reply = redacted;
            changed = true;
        }
    }
    Ok(changed.then(|| page.encode_to_vec()))
}

fn redact_outcome(stored: &[u8], target: &ErasureTarget) -> Result<Option<Vec<u8>>, StoreError> {
    let mut reply = wire::CommandReply::decode(stored).map_err(|error| damaged("session outcome", &error))?;
    let mut changed = false;
    for unit in &mut reply.units {
        // A session does not store which ids a unit had.
        changed |= target.redact_reply(unit, None);
    }
    Ok(changed.then(|| reply.encode_to_vec()))
}

fn page_of(sequence: u64) -> u64 {
    sequence / PAGE_SEQUENCES
}

/// # Errors
/// `Damaged` if the bytes are not a session record.
pub(crate) fn decode_session(bytes: Bytes) -> Result<SessionRecord, StoreError> {
    SessionRecord::decode(bytes).map_err(|error| damaged("session", &error))
}
