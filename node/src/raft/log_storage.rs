//! Raft's log over the node's shared write-ahead log.
//!
//! Votes and entries share one stream, and no reply is sent before its fsync (I3). Votes are awaited, and
//! appends complete through a callback from the log's writer. While Raft awaits the log, it neither sends nor answers
//! heartbeats, so it does not wait for what a crash may safely lose.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use borough_node_storage::wal::{Damage, Done, GroupLog, Record, VoteRecord, WalError};
use bytes::Bytes;
use futures::Stream;
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::invariants::Positions;
use super::state_machine::{ReplicaState, StateMachine};
use super::timeline::Stage;
use super::types::{
    Entry, LogId, Membership, Proposal, TypeConfig, Vote, encode_payload, entry, log_id, parts,
};

/// The size limit for the entries of one append message. A larger entry is sent alone.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// The same for the entries that are read at once to be applied.
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// One replica's view of the shared log.
#[derive(Clone)]
pub struct LogStorage {
    log: GroupLog,
    state: Arc<ReplicaState>,
    /// The indexes of the memberships that were appended in this run and not yet read to be applied.
    memberships: Arc<Mutex<BTreeSet<u64>>>,
}

impl LogStorage {
    pub fn new(state: Arc<ReplicaState>) -> Self {
        Self { log: state.log().clone(), state, memberships: Arc::default() }
    }

    /// Returns the log for Raft to run on, and starts checking the replica's invariants.
    pub(super) async fn open(state: Arc<ReplicaState>) -> io::Result<Self> {
        let mut machine = StateMachine(Arc::clone(&state));
        let mut storage = Self::new(state);
        let (applied, _) = machine.applied_state().await?;
        let log = storage.get_log_state().await?;
        // An entry can be applied before this node has synced it, so a crash can leave the engine ahead of the
        // log. Raft then purges the log up to the engine's position, which must be durable first (I2).
        if applied > log.last_log_id {
            machine.get_snapshot_builder().await.build_snapshot().await?;
        }
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let positions = Positions {
            replica: storage.state.id,
            vote: storage.read_vote().await?,
            purged: index(log.last_purged_log_id),
            flushed: index(log.last_purged_log_id).max(storage.state.flushed_index()),
            applied: applied.map(|applied| applied.index),
            committed: index(storage.read_committed().await?.max(applied)),
            last: log.last_log_id.max(applied),
        };
        storage.state.invariants.start(positions);
        Ok(storage)
    }
}

fn read(state: &ReplicaState, range: std::ops::Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    let records =
        match state.log().read(range.clone(), bytes_max).and_then(|records| intact(state.log(), records)) {
            Ok(records) => records,
            Err(WalError::Damaged(_)) if state.is_witness() => {
                return read_around_damage(state, range, bytes_max);
            }
            Err(error) => {
                if matches!(error, WalError::Damaged(_)) {
                    state.damage.set(&error);
                }
                return Err(io::Error::other(error));
            }
        };
    records.iter().map(decode).collect()
}

/// For a witness: reads entry by entry, with a blank one in place of each that is damaged.
fn read_around_damage(
    state: &ReplicaState,
    range: std::ops::Range<u64>,
    bytes_max: u64,
) -> io::Result<Vec<Entry>> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let first = state.log().first_index().ok_or_else(|| io::Error::other("the log is damaged"))?;
    for index in range.start.max(first)..range.end {
        let Some(term) = state.log().term_of(index).filter(|_| bytes <= bytes_max) else { break };
        match state.log().read(index..index + 1, 0).and_then(|records| intact(state.log(), records)) {
            Ok(records) => {
                let Some(record) = records.first() else { break };
                bytes += record.payload.len() as u64;
                entries.push(decode(record)?);
            }
            Err(WalError::Damaged(_)) => {
                state.record_unreadable(index);
                entries.push(Entry { log_id: log_id(term, index), payload: EntryPayload::Blank });
            }
            Err(error) => return Err(io::Error::other(error)),
        }
    }
    Ok(entries)
}

/// Refuses records whose payloads the log has dropped as damaged. No entry has an empty one.
pub(crate) fn intact(log: &GroupLog, records: Vec<Record>) -> Result<Vec<Record>, WalError> {
    let Some(Record { index, .. }) = records.iter().find(|record| record.payload.is_empty()) else {
        return Ok(records);
    };
    let detail = format!("record {index} did not match its checksum when it was copied");
    Err(WalError::Damaged(Damage { replica: Some(log.replica()), path: "log".into(), offset: 0, detail }))
}

fn decode(record: &Record) -> io::Result<Entry> {
    entry(record.term, record.index, &record.payload).map_err(io::Error::other)
}

/// A callback for the log and a future for its outcome.
pub(super) fn durable() -> (Done, impl Future<Output = io::Result<()>>) {
    let (sender, receiver) = oneshot::channel::<Result<(), WalError>>();
    let done: Done = Box::new(move |result| {
        // The waiter may be gone when its group is shut down.
        let _ = sender.send(result);
    });
    let outcome = async move {
        match receiver.await {
            Ok(result) => result.map_err(io::Error::other),
            Err(_) => Err(io::Error::other("the log was closed")),
        }
    };
    (done, outcome)
}

fn half_open(range: &impl RangeBounds<u64>) -> std::ops::Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&index) => index.saturating_add(1),
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

/// Stands for an entry that is still to be read. No stored entry has an empty payload.
pub(super) const UNREAD: EntryPayload<Proposal, Membership> = EntryPayload::Normal(Proposal(Bytes::new()));

/// Replaces the placeholders among `items`, which are consecutive. It reads one page at a time, as they are consumed.
pub(super) fn read_lazily(
    state: &Arc<ReplicaState>,
    items: Vec<EntryResponder<TypeConfig>>,
) -> impl Iterator<Item = io::Result<EntryResponder<TypeConfig>>> + use<> {
    let end = items.last().map_or(0, |(entry, _)| entry.log_id.index + 1);
    let (state, mut page) = (Arc::clone(state), Vec::new().into_iter());
    items.into_iter().map(move |(entry, responder)| {
        if entry.payload != UNREAD {
            return Ok((entry, responder));
        }
        let is_wanted = |stored: &Entry| stored.log_id == entry.log_id;
        let mut stored = page.find(is_wanted);
        if stored.is_none() {
            page = read(&state, entry.log_id.index..end, PAGE_BYTES_MAX)?.into_iter();
            stored = page.find(is_wanted);
        }
        let missing = || io::Error::other(format!("the log lacks the committed entry {}", entry.log_id));
        Ok((stored.ok_or_else(missing)?, responder))
    })
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        read(&self.state, half_open(&range), u64::MAX)
    }

    /// Raft collects this stream ahead of the state machine, thousands of entries of any size. So it gets placeholders,
    /// which the state machine replaces as it applies them (I8). Only new memberships are read, because Raft reports
    /// them to their proposer.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let entry = |index| match self.log.term_of(index) {
            Some(term) if !self.memberships.lock().remove(&index) => {
                Some(Ok(Entry { log_id: log_id(term, index), payload: UNREAD }))
            }
            Some(_) | None => read(&self.state, index..index + 1, 0).map(|mut read| read.pop()).transpose(),
        };
        futures::stream::iter(half_open(&range).map_while(entry))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.state().vote.map(|vote| {
            if vote.committed {
                Vote::new_committed(vote.term, vote.voted_for)
            } else {
                Vote::new(vote.term, vote.voted_for)
            }
        }))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        read(&self.state, start..end, APPEND_BYTES_MAX)
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let purged = self.log.state().purged.map(|(term, index)| log_id(term, index));
        let last = self.log.last().map(|(term, index)| log_id(term, index));
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.state.invariants.check(|at| at.save_vote(*vote));
        let (done, outcome) = durable();
        let record = VoteRecord {
            term: vote.leader_id.term,
            voted_for: vote.leader_id.voted_for,
            committed: vote.committed,
        };
        // Raft neither grants a vote nor counts its own before this returns (I19).
        self.state.promise.before_vote(record).await;
        // That its candidate has won adds nothing to a durable vote, and the leader's entries follow it in the log.
        let is_cast = !self.log.is_saving_vote()
            && self
                .log
                .vote()
                .is_some_and(|cast| (cast.term, cast.voted_for) == (record.term, record.voted_for));
        self.log.save_vote(record, done);
        if !is_cast {
            outcome.await?;
        }
        self.state.promise.after_vote(record);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.state.invariants.check(|at| at.commit(committed.index));
            self.log.save_committed(parts(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        // Ignore a position beyond the log's end: it may reach the disk before its entries do.
        let last = self.log.last().or(self.log.state().purged);
        let committed = self.log.state().committed;
        Ok(committed
            .filter(|committed| last.is_some_and(|last| committed.1 <= last.1))
            .map(|(term, index)| log_id(term, index)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let records: Vec<Record> = entries
            .into_iter()
            .map(|entry| {
                if let EntryPayload::Membership(membership) = &entry.payload {
                    // A membership takes effect when it is appended, and its voters may be needed to commit
                    // it.
                    self.state.expect_voters(membership.voter_ids());
                    self.memberships.lock().insert(entry.log_id.index);
                }
                let (term, index) = parts(&entry.log_id);
                Record { index, term, payload: encode_payload(&entry.payload) }
            })
            .collect();
        let ids = records.iter().map(|record| log_id(record.term, record.index));
        self.state.invariants.check(|at| ids.for_each(|id| at.append(id)));
        let timed = self.state.timeline.begin(Stage::Flush, records.iter().map(|record| record.index));
        self.log.append(
            records,
            Box::new(move |result| {
                drop(timed);
                callback.io_completed(result.map_err(io::Error::other));
            }),
        );
        self.state.appended.notify_waiters();
        self.state.read_ahead();
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.state.invariants.check(|at| at.truncate_after(last));
        let (done, outcome) = durable();
        self.log.truncate_after(last.map(|last| last.index), done);
        self.state.rewind_read_ahead(last.map_or(0, |last| last.index));
        outcome.await
    }

    async fn purge(&mut self, through: LogId) -> Result<(), io::Error> {
        // Purged entries are durably applied, because a purge follows a snapshot, which flushes the engine
        // (I2).
        self.state.invariants.check(|at| at.purge(through.index));
        // After a received snapshot, only this record shows that the replica has what it is about to acknowledge (I1).
        let may_be_lost = self.log.has_synced(through.index);
        let (done, outcome) = durable();
        self.log.purge(parts(&through), done);
        if may_be_lost { Ok(()) } else { outcome.await }
    }
}
