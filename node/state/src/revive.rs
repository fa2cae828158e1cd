//! Turns a copy of a lost shard's best replica into the seed of its successor.
//!
//! Only one replica gets this seed, and the others get snapshots. So none of this is a log entry (I5).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use borough_node_storage::store::{Batch, Space, StoreError};
use borough_proto::wire::step::Kind;
use borough_proto::wire::subscription_task::Task;
use borough_proto::wire::{self, OpStatus};
use bytes::Bytes;

use crate::apply::begin_trial;
use crate::documents::record::Record;
use crate::index::{ClaimRow, Index, is_claim_row};
use crate::reshard::Phase;
use crate::{Applied, Apply, Header, Memory, SLOT_MAX, begin, keys, load_header, resume};

/// How many records of sessions one batch removes.
const REMOVED_MAX: usize = 1000;
/// How many records get new versions in one batch.
const SHIFTED_MAX: usize = 64;

/// Moves the versions that are not known to be committed past the gap, in their order. Another leader may have given the
/// same versions to other writes.
#[derive(Clone, Copy)]
pub(crate) struct Shift {
    committed: u64,
    /// In log entries.
    lift: u64,
}

impl Shift {
    pub fn of(self, version: u64) -> u64 {
        if version > self.committed {
            version.saturating_add(self.lift << SLOT_MAX.count_ones())
        } else {
            version
        }
    }

    /// The record of a document or a claim, with its new version.
    pub fn of_record(self, stored: &Bytes) -> Result<Bytes, StoreError> {
        let record = Record::decode(stored)?;
        Ok(Record { version: self.of(record.version), ..record }.encode())
    }

    /// A change record, with its new versions. Its events get new ids too, or a worker could take them for repeats.
    pub fn of_change(self, stored: Bytes) -> Result<wire::ChangeRecord, StoreError> {
        let mut record: wire::ChangeRecord = crate::changes::decode(stored)?;
        (record.version, record.before_version) = (self.of(record.version), self.of(record.before_version));
        // The id of a restored event has another cluster's position.
        if record.origin.is_none() && record.change_position() > self.committed {
            record.written_position = self.of(record.change_position());
        }
        Ok(record)
    }
}

/// What a replica holds once the rest of its log is applied. After a restart, its engine can be far behind that.
#[derive(Debug, Clone, Copy)]
pub struct Holdings {
    pub header: Header,
    /// The last position that is known to be committed.
    pub position: u64,
}

/// Finds the [`Holdings`] without writing anything. It keeps the entries' changes in memory, as the replica did.
pub struct Trial<'a> {
    apply: Apply<'a, dyn Space>,
    committed: u64,
    position: u64,
}

impl<'a> Trial<'a> {
    /// `committed` is the index of the last entry that the replica knows to be committed.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn new(space: &'a dyn Space, committed: u64) -> Result<Self, StoreError> {
        let header = load_header(space)?;
        Ok(Self { apply: begin_trial(space, header), committed, position: header.end_of(committed) })
    }

    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn replay(&mut self, index: u64, command: &wire::Command) -> Result<(), StoreError> {
        let was_filling = self.apply.header.phase() == Phase::Filling;
        self.apply.apply_entry(index, command)?;
        // The shard has served, so the end of the split or merge that made it was committed.
        if was_filling && self.apply.header.is_filled() {
            self.committed = self.committed.max(index);
        }
        // An entry can lift all later positions.
        if index <= self.committed {
            self.position = self.apply.header.end_of(self.committed);
        }
        Ok(())
    }

    pub fn holdings(&self) -> Holdings {
        Holdings { header: self.apply.header, position: self.position }
    }
}

/// The first contents of a successor, made from the copy of a replica or from an empty space. Its methods block.
pub struct Seed<'a> {
    space: &'a dyn Space,
    header: Header,
    memory: Memory,
    /// The keys that the replay has written, and whose records may have versions.
    replayed: BTreeSet<Bytes>,
    /// For the idempotency records among them, which operations were in other shards.
    elsewhere: BTreeMap<Bytes, Vec<bool>>,
}

impl<'a> Seed<'a> {
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn new(space: &'a dyn Space) -> Result<Self, StoreError> {
        let (memory, replayed, elsewhere) = Default::default();
        Ok(Self { space, header: load_header(space)?, memory, replayed, elsewhere })
    }

    /// Applies an entry that the replica had only logged. A client may have been told that it was committed.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn replay(&mut self, index: u64, command: &wire::Command) -> Result<(), StoreError> {
        let mut apply = resume(self.space, self.header, std::mem::take(&mut self.memory));
        let reply = apply.apply_entry(index, command)?;
        let Applied { batch, header, memory, .. } = apply.finish();
        (self.header, self.memory) = (header, memory);
        let has_versions = |key: &&Bytes| {
            is_claim_row(key)
                || matches!(
                    key.first(),
                    Some(
                        &(keys::DOCUMENT | keys::PREPARED | keys::INTENT | keys::CHANGE | keys::SUBSCRIPTION)
                    )
                )
        };
        self.replayed.extend(batch.changes.iter().map(|(key, _)| key).filter(has_versions).cloned());
        for (unit, _) in command.units.iter().zip(&reply.units).filter(|(_, reply)| !reply.replayed) {
            let key = unit.idempotency.as_ref().map(|key| keys::idempotency(&key.key, key.position));
            let is_written = |key: &Bytes| batch.changes.binary_search_by(|(own, _)| own.cmp(key)).is_ok();
            let Some(key) = key.filter(is_written) else { continue };
            let replies = match unit.step.as_ref().and_then(|step| step.kind.as_ref()) {
                Some(Kind::Commit(commit)) => commit.replies.as_slice(),
                _ => &[],
            };
            let elsewhere = replies.iter().map(|reply| reply.status() != OpStatus::Unspecified);
            self.elsewhere.insert(key.clone(), elsewhere.collect());
            self.replayed.insert(key);
        }
        self.space.apply_and_drain(batch)
    }

    /// Completes the seed at the log index `index`, for the revival in `map`. Versions above `committed`
    /// move above `floor`, and so do all later positions.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn finish(
        mut self,
        map: &wire::ClusterMap,
        index: u64,
        committed: u64,
        floor: u64,
    ) -> Result<(), StoreError> {
        self.remove_sessions()?;
        // This ends any split that the lost shard was a source of, and shows that the replica has its data.
        let reshard = map.epoch.max(self.header.reshard);
        self.header = Header { sessions: 0, reshard, phase: Phase::Idle.into(), ..self.header };
        let shift = Shift { committed, lift: (floor.saturating_sub(committed) >> SLOT_MAX.count_ones()) + 1 };
        self.shift_versions(index, shift)?;
        let header = Header { lift: self.header.lift.saturating_add(shift.lift), ..self.header };
        let mut apply = begin(self.space, header);
        apply.apply_entry(index, &wire::Command { format: map.format, ..Default::default() })?;
        apply.restart_changes();
        // The first writes come before a leader has defined these, and would queue no jobs.
        apply.change_task(&wire::ChangeTask { settings: map.changes.clone(), ..Default::default() })?;
        for info in &map.subscriptions {
            let task = Some(Task::Define(wire::SubscriptionInfo { consumers: None, ..info.clone() }));
            apply.subscription_task(&wire::SubscriptionTask { subscription: info.id, task })?;
        }
        // No leader would define a global index that is ready.
        let ready = map.indexes.iter().filter(|info| info.state() == wire::IndexState::Ready);
        for info in ready.filter(|info| info.is_in_shards()) {
            if apply.shard.indexes.get(info.collection, info.id).is_none() {
                let built = header.documents == 0;
                apply.store_index(Index { info: info.clone(), defined_at: index, built, ..Index::default() });
            }
        }
        self.space.apply_and_drain(apply.finish().batch)
    }

    /// This must follow the replay, whose preconditions name the old versions.
    fn shift_versions(&mut self, index: u64, shift: Shift) -> Result<(), StoreError> {
        for chunk in Vec::from_iter(std::mem::take(&mut self.replayed)).chunks(SHIFTED_MAX) {
            let mut apply = begin(self.space, self.header);
            apply.apply_entry(index, &wire::Command::default())?;
            for key in chunk.iter().cloned() {
                let Some(value) = apply.overlay.get(&key)? else { continue };
                match (key.first(), self.elsewhere.get(&key)) {
                    (_, Some(elsewhere)) => apply.shift_response(key, value, elsewhere, shift)?,
                    (Some(&keys::PREPARED), _) => apply.shift_prepare(key, value, shift)?,
                    (Some(&keys::CHANGE), _) => apply.shift_change(key, value, shift)?,
                    (Some(&keys::SUBSCRIPTION), _) => apply.shift_job(key, value, shift)?,
                    (Some(&keys::ROW), _) => {
                        apply.overlay.put(key.clone(), ClaimRow::decode(&key, &value)?.shifted(shift))
                    }
                    _ => apply.overlay.put(key, shift.of_record(&value)?),
                }
            }
            let Applied { batch, header, .. } = apply.finish();
            self.header = header;
            self.space.apply_and_drain(batch)?;
        }
        Ok(())
    }

    /// Senders count sequences by shard, so the successor would take their first commands for resends.
    fn remove_sessions(&self) -> Result<(), StoreError> {
        for prefix in [keys::SESSION, keys::SESSION_PAGE, keys::SESSION_REPLY] {
            let (mut from, end) = keys::prefixed(&[prefix]);
            loop {
                let found = self.space.scan((from, end.clone()), false).take(REMOVED_MAX);
                let changes =
                    found.map(|record| Ok((record?.0, None))).collect::<Result<Vec<_>, StoreError>>()?;
                let Some((last, _)) = changes.last() else { break };
                from = Bound::Excluded(last.clone());
                self.space.apply_and_drain(Batch { changes })?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use borough_node_storage::store::{Engine as _, MemoryEngine, SpaceId};
    use borough_proto::ReplicaId;

    use super::*;
    use crate::changes::{Rules, oldest};
    use crate::tests::{command, given, put, unit};
    use crate::txn::step_unit;

    const FLOOR: u64 = 1 << 50;

    fn version(space: &dyn Space, id: &str) -> u64 {
        let key = wire::DocumentKey { collection: 1, id: id.to_owned(), sort: None };
        crate::read(space, &key, 0).unwrap().unwrap().version
    }

    fn apply(space: &dyn Space, index: u64, unit: wire::Unit) -> wire::UnitReply {
        let mut apply = begin(space, load_header(space).unwrap());
        let mut reply = apply.apply(index, &command(1, vec![unit])).unwrap();
        space.apply(apply.finish().batch).unwrap();
        reply.units.remove(0)
    }

    #[test]
    fn a_survivor_holds_what_only_its_log_has() {
        use wire::reshard_task::Task::{Create, Finish};
        let space = MemoryEngine::new().open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let task = |task| {
            let reshard_task = Some(Box::new(wire::ReshardTask { id: 3, task: Some(task) }));
            wire::Command { reshard_task, ..Default::default() }
        };
        let sources = vec![wire::SealedSource { position: FLOOR, ..Default::default() }];
        let write = |id| command(1, vec![unit(vec![put(id, "{}")])]);
        let log = [
            task(Create(wire::CreateTarget::default())),
            task(Finish(wire::FinishTarget { sources, ..Default::default() })),
            write("committed"),
            write("logged"),
        ];
        let holdings = |entries: usize, committed: u64| {
            let mut trial = Trial::new(&*space, committed).unwrap();
            (1..).zip(&log[..entries]).for_each(|(index, command)| trial.replay(index, command).unwrap());
            trial.holdings()
        };
        assert!(!holdings(1, 1).header.is_filled());
        let (unaware, aware) = (holdings(4, 0), holdings(4, 3));
        assert_eq!((unaware.header.is_filled(), unaware.header.documents), (true, 2));
        assert!(!load_header(&*space).unwrap().is_filled(), "the replica is only read");

        let mut seed = Seed::new(&*space).unwrap();
        (1..).zip(&log).for_each(|(index, command)| seed.replay(index, command).unwrap());
        let (committed, logged) = (version(&*space, "committed"), version(&*space, "logged"));
        assert!(FLOOR < unaware.position && unaware.position < committed, "{unaware:?}");
        assert!(committed <= aware.position && aware.position < logged, "{aware:?}");
    }

    fn subscribed() -> wire::ClusterMap {
        let kinds = vec![wire::ChangeKind::Created.into()];
        let info = wire::SubscriptionInfo { id: 5, revision: 5, collection: 1, kinds, ..Default::default() };
        let changes = Some(wire::ChangeSettings { version: 1, collections: [(1, 1)].into() });
        wire::ClusterMap { epoch: 9, changes, subscriptions: vec![info], ..Default::default() }
    }

    #[test]
    fn what_is_not_known_to_be_committed_gets_versions_above_the_gap() {
        let engine = MemoryEngine::new();
        let space = engine.open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let (txn, header) = (wire::Txn { nonce: 1, expires_ms: u64::MAX }, Header::default());
        let keyed = wire::Unit {
            idempotency: Some(wire::Idempotency { key: "once".to_owned(), ..Default::default() }),
            ..unit(vec![given(put("tail", "{}"), |wanted| wanted.if_match = vec![header.position(3, 0)])])
        };
        let prepare = wire::Unit { ops: vec![put("prepared", "{}")], ..step_unit(txn, Kind::Prepare(7)) };
        let task = wire::ChangeTask { settings: subscribed().changes, ..Default::default() };
        let mut seed = Seed::new(&*space).unwrap();
        seed.replay(1, &wire::Command { change_task: Some(Box::new(task)), ..Default::default() }).unwrap();
        let units = [unit(vec![put("kept", "{}")]), unit(vec![put("tail", "{}")]), keyed.clone(), prepare];
        for (index, unit) in (2..).zip(units) {
            seed.replay(index, &command(1, vec![unit])).unwrap();
        }
        seed.finish(&subscribed(), 6, header.end_of(2), FLOOR).unwrap();

        let recorded = space.scan(keys::prefixed(&[keys::CHANGE]), false).map(Result::unwrap);
        let (bytes, records): (Vec<_>, Vec<wire::ChangeRecord>) = recorded
            .map(|(key, value)| {
                (key.len() + value.len(), crate::changes::decode::<wire::ChangeRecord>(value).unwrap())
            })
            .unzip();
        assert_eq!(load_header(&*space).unwrap().changes_bytes, bytes.iter().sum::<usize>() as u64);
        let repeated = apply(&*space, 7, keyed);
        apply(&*space, 8, step_unit(txn, Kind::Resolve(wire::Resolve { commit: true, entry: 5 })));
        apply(&*space, 9, unit(vec![put("new", "{}")]));
        let [kept, tail, prepared, new] = ["kept", "tail", "prepared", "new"].map(|id| version(&*space, id));
        assert_eq!(kept, header.position(2, 0));
        assert!(FLOOR < tail && tail < prepared && prepared < new);
        assert!(repeated.replayed && repeated.ops[0].succeeded());
        assert_eq!([repeated.ops[0].version, records[2].version], [tail; 2]);
        assert_eq!(records[2].before_version, records[1].version);
        assert!(records.iter().all(|record| record.change_position() == record.version));
    }

    #[test]
    fn a_claim_that_a_row_stands_for_gets_a_version_above_the_gap() {
        use wire::index_task::Task::{Backfill, Define};
        let space = MemoryEngine::new().open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let fields = vec![wire::IndexField { path: "x".to_owned(), ..Default::default() }];
        let state = wire::IndexState::Ready.into();
        let info =
            wire::IndexInfo { id: 9, collection: 1, fields, unique: true, state, ..Default::default() };
        let task = |task| wire::Command {
            index_task: Some(Box::new(wire::IndexTask { task: Some(task) })),
            format: borough_proto::cluster::format::V8,
            ..Default::default()
        };
        let write = command(1, vec![unit(vec![put("a", r#"{"x":"v"}"#)])]);
        let log = [
            task(Define(info.clone())),
            task(Backfill(wire::Backfill { index: 9, ..Default::default() })),
            wire::Command { own_hashes: Some(wire::HashRange::ALL), ..write },
        ];
        let mut seed = Seed::new(&*space).unwrap();
        (1..).zip(&log).for_each(|(index, command)| seed.replay(index, command).unwrap());
        seed.finish(&wire::ClusterMap::default(), 4, Header::default().end_of(2), FLOOR).unwrap();
        let document = wire::Document { body: Bytes::from_static(br#"{"x":"v"}"#), ..Default::default() };
        let claim = borough_query::index::row::claims_of(&info, (&document).into()).remove(0);
        assert_eq!(space.get(&keys::stored_key(&claim)).unwrap(), None);
        assert!(crate::read(&*space, &claim, 0).unwrap().unwrap().version > FLOOR);
    }

    #[test]
    fn the_first_write_to_an_empty_seed_queues_a_job() {
        let engine = MemoryEngine::new();
        let space = engine.open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        Seed::new(&*space).unwrap().finish(&subscribed(), 1, 0, FLOOR).unwrap();
        apply(&*space, 2, unit(vec![put("job", "{}")]));
        assert_eq!(crate::subscriptions::Queues::load(&*space).unwrap().get(5).unwrap().events, 1);
    }

    #[test]
    fn a_seed_keeps_its_documents_but_no_session_and_continues_after_the_gap() {
        let engine = MemoryEngine::new();
        let space = engine.open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let session = Some(wire::Session { id: 7, sequence: 1, acknowledged: 0 });
        let write = |id| wire::Command { session, ..command(1, vec![unit(vec![put(id, "{}")])]) };
        let settings = wire::ChangeSettings { version: 1, collections: [(1, 0)].into() };
        let task = wire::ChangeTask { settings: Some(settings), ..Default::default() };
        let split = wire::ReshardTask { id: 3, task: Some(wire::reshard_task::Task::Begin(u64::MAX)) };
        let mut seed = Seed::new(&*space).unwrap();
        seed.replay(1, &wire::Command { change_task: Some(Box::new(task)), ..Default::default() }).unwrap();
        seed.replay(2, &wire::Command { reshard_task: Some(Box::new(split)), ..Default::default() }).unwrap();
        seed.replay(3, &write("kept")).unwrap();
        seed.finish(
            &wire::ClusterMap { epoch: 9, ..Default::default() },
            4,
            Header::default().end_of(3),
            FLOOR,
        )
        .unwrap();

        let header = load_header(&*space).unwrap();
        assert_eq!((header.is_filled(), header.phase()), (true, Phase::Idle));
        let filter = wire::ChangeFilter { collection: Some(1), ..Default::default() };
        assert!(oldest(&header, &Rules::load(&*space, &header).unwrap(), &filter).unwrap().0 > FLOOR);
        Seed::new(&*space).unwrap().replay(5, &write("new")).unwrap();
        assert!(version(&*space, "kept") < FLOOR && version(&*space, "new") > FLOOR);
    }
}
