//! The cases of a recovery that real processes reach only by chance.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use borough_node_storage::store::{
    Batch, Engine as _, KeyRange, MemoryEngine, Scan, Space, SpaceId, StoreError,
};
use borough_node_storage::wal::{Record, Salvage, Wal};
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, OpStatus, Txn};
use borough_proto::{ClusterMap, ReplicaId};
use borough_state::txn::{Decision, Prepared, locks_of, step_unit};
use bytes::Bytes;

use super::mended::Mended;
use super::transactions::{Comparison, History};
use crate::base::config::LogConfig;

/// Like an engine, it ends a scan at the first bad record.
#[derive(Debug)]
struct Damaged(Arc<dyn Space>, Vec<Bytes>);

impl Damaged {
    fn check(&self, key: &[u8]) -> Result<(), StoreError> {
        let damage = || StoreError::Damaged { space: "test".to_owned(), detail: "checksum".to_owned() };
        if self.1.iter().any(|bad| bad == key) { Err(damage()) } else { Ok(()) }
    }
}

impl Space for Damaged {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.check(key).and_then(|()| self.0.get(key))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let mut failed = false;
        let records =
            self.0.scan(range, reverse).flatten().map(|record| self.check(&record.0).map(|()| record));
        Box::new(records.take_while(move |record| !std::mem::replace(&mut failed, record.is_err())))
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.0.apply(batch)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.0.flush()
    }
}

#[test]
fn damaged_records_are_passed_over_and_taken_from_the_next_replica() {
    let key = |n: u8| Bytes::from(vec![b'd', n]);
    let replica = |name: &'static str, bad: &[u8]| {
        let space = MemoryEngine::new().open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        space.apply(Batch { changes: (0..100).map(|n| (key(n), Some(name.into()))).collect() }).unwrap();
        Arc::new(Damaged(space, bad.iter().copied().map(key).collect())) as Arc<dyn Space>
    };
    let view = Mended::new(vec![replica("best", &[0, 20, 21, 22, 60, 99]), replica("next", &[21, 40])]);
    let all = (Bound::Included(key(0)), Bound::Unbounded);
    let read: Vec<_> = borough_state::View::scan(&view, all, false).map(Result::unwrap).collect();
    let source = |n| Bytes::from(if [0, 20, 22, 60, 99].contains(&n) { "next" } else { "best" });
    assert_eq!(read, Vec::from_iter((0..100).filter(|&n| n != 21).map(|n| (key(n), source(n)))));
    let lost: Vec<_> = view.gaps().into_iter().filter(|gap| gap.rank == 1).map(|gap| gap.keys).collect();
    assert_eq!(lost, [(Bound::Excluded(key(20)), Bound::Excluded(key(22)))]);
    assert_eq!(borough_state::View::get(&view, &key(60)).unwrap().unwrap(), "next");
}

#[test]
fn a_flipped_bit_costs_a_log_at_most_one_batch_and_never_gives_a_wrong_record() {
    let dir = tempfile::tempdir().unwrap();
    let config = LogConfig { segment_bytes: 4096, ..LogConfig::default() };
    let (wal, _) = Wal::open(dir.path(), (&config).into()).unwrap();
    let log = wal.group(ReplicaId(1)).unwrap();
    let record = |index| Record { index, term: 1, payload: format!("record {index}").into() };
    for index in 0..5 {
        let (sender, done) = std::sync::mpsc::channel();
        log.append(vec![record(index)], Box::new(move |result| sender.send(result).unwrap()));
        done.recv().unwrap().unwrap();
    }
    wal.close();
    let path = dir.path().join("0000000000000001.seg");
    let bytes = std::fs::read(&path).unwrap();
    // The segment's header is needed for all of its checksums.
    for at in 64..=bytes.iter().rposition(|&byte| byte != 0).unwrap() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 4;
        std::fs::write(&path, flipped).unwrap();
        let salvage = Salvage::read(dir.path()).unwrap();
        let log = &salvage.replicas[&ReplicaId(1)];
        let read: Vec<_> = (0..5).filter_map(|index| log.read(index)).collect();
        assert!(read.len() >= 4 && read.iter().all(|found| *found == record(found.index)), "byte {at}");
        let noticed = !salvage.damage.is_empty() || log.last() == Some((1, 4));
        assert!(read.len() == 5 || noticed, "byte {at}");
    }
}

const BEGAN_MS: u64 = 1_000_000;
const TXN: Txn = Txn { nonce: 7, expires_ms: BEGAN_MS + crate::transactions::COMMIT_WITHIN_MS };
const PARTICIPANT: wire::Participant = wire::Participant { shard: 1, entry: 5 };

fn entry(kind: Kind, id: &str) -> wire::Command {
    let ops = vec![wire::Op { collection: 1, id: id.to_owned(), ..Default::default() }];
    let units = vec![wire::Unit { ops, ..step_unit(TXN, kind) }];
    wire::Command { stamp_ms: BEGAN_MS, units, ..Default::default() }
}

/// What a shard has of one transaction, in words.
fn shard(words: &str) -> (History, Vec<wire::Command>) {
    let (mut history, mut log) = (History { time_ms: BEGAN_MS, ..History::default() }, Vec::new());
    let decision = |participants| Arc::new(Decision { txn: TXN, participants });
    for word in words.split_whitespace() {
        match word {
            "commit" | "commit-claims" => {
                let status = if word == "commit" { OpStatus::Created } else { OpStatus::Unspecified };
                let (participants, replies) = (vec![PARTICIPANT], vec![borough_state::status(status)]);
                log.push(entry(
                    Kind::Commit(wire::Commit { participants, replies, ..Default::default() }),
                    "own",
                ));
            }
            "committed" => drop(history.decisions.insert(TXN, decision(vec![PARTICIPANT]))),
            "aborted" => drop(history.decisions.insert(TXN, decision(Vec::new()))),
            "forget" | "forget-late" => {
                let stamp_ms = if word == "forget" { BEGAN_MS } else { TXN.expires_ms + 1 };
                log.push(wire::Command { stamp_ms, forget: vec![TXN], ..Default::default() });
            }
            "expired" => log.push(wire::Command { stamp_ms: TXN.expires_ms + 1, ..Default::default() }),
            "prepare" => log.push(entry(Kind::Prepare(0), "other")),
            "prepared" => {
                let locks = locks_of(&entry(Kind::Prepare(0), "other").units[0]);
                history
                    .prepared
                    .insert(TXN, Arc::new(Prepared { txn: TXN, coordinator: 0, entry: 5, locks, bytes: 0 }));
            }
            "apply" | "discard" => {
                log.push(entry(Kind::Resolve(wire::Resolve { commit: word == "apply", entry: 5 }), ""));
            }
            "purged" => (history.purged_ms, history.first_index) = (Some(BEGAN_MS), 9),
            "later" => history.time_ms += 5000,
            "complete" => history.complete = true,
            other => panic!("{other}"),
        }
    }
    log.iter().for_each(|command| history.add(command));
    (history, log)
}

#[test]
fn every_transaction_is_whole_or_reported() {
    let collections = vec![wire::CollectionInfo { id: 1, name: "c".to_owned(), ..Default::default() }];
    let (map, definitions) = (ClusterMap::default(), wire::ClusterMap { collections, ..Default::default() });
    for (coordinator, participant, expected) in [
        ("commit committed", "prepare prepared", "completed"),
        ("purged committed", "prepare prepared", "completed"),
        ("commit forget", "prepare prepared", "completed"),
        ("commit forget", "prepare apply", ""),
        // A late inquiry leaves an abort record after the commit record is gone.
        ("commit forget aborted", "prepare apply", ""),
        ("commit forget forget-late", "prepare prepared", "completed"),
        ("commit forget-late aborted", "prepare apply", ""),
        ("commit forget aborted", "", "partial +own"),
        // A leader whose clock is behind the shard's time drops an expired abort record.
        ("commit expired forget", "prepare prepared", "doubt +own -other"),
        ("commit forget", "purged later", ""),
        ("purged later", "prepare apply", ""),
        ("commit committed", "", "partial +own"),
        ("commit forget", "", "partial +own"),
        ("commit committed", "prepare discard", "partial +own"),
        ("commit-claims forget", "", ""),
        ("", "prepare apply", "partial +other"),
        ("commit", "", ""),
        ("commit aborted", "prepare prepared", ""),
        ("complete", "prepare prepared", ""),
        ("", "prepare prepared", "doubt -other"),
        ("complete purged", "prepare prepared", "doubt -other"),
        ("commit forget-late", "prepare prepared", "doubt +own -other"),
        ("purged", "prepare apply", "doubt +other"),
        ("", "purged apply", "doubt"),
        ("purged later", "", "unchecked"),
    ] {
        let ((first, first_log), (second, second_log)) = (shard(coordinator), shard(participant));
        let shards = BTreeMap::from([(0, first), (1, second)]);
        let (commits, found) = Default::default();
        let mut comparison = Comparison { map: &map, definitions: &definitions, shards, commits, found };
        comparison.check(0, first_log.into_iter());
        comparison.check(1, second_log.into_iter());
        comparison.check_prepares();
        let mut words = Vec::from_iter(comparison.commits.iter().map(|_| "completed".to_owned()));
        for found in comparison.found.values() {
            words.push(if found.partial { "partial" } else { "doubt" }.to_owned());
            words.extend(found.written.iter().map(|document| format!("+{}", document.id)));
            words.extend(found.unwritten.iter().map(|document| format!("-{}", document.id)));
        }
        if participant.is_empty() {
            words.extend(comparison.unchecked_until_ms(1).map(|_| "unchecked".to_owned()));
        }
        assert_eq!(words.join(" "), expected, "coordinator {coordinator:?}, participant {participant:?}");
    }
}
