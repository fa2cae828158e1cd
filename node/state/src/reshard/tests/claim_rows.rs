//! Rows that stand for claims keep values unique through writes, splits and merges.

use std::sync::Arc;

use borough_proto::cluster::format::V8;
use borough_proto::wire::index_task::Task as IndexTask;
use borough_query::index::row::{claim_owner, claims_of, partition_prefix, rows};
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::*;
use crate::index::audit::Audit;
use crate::index::{Indexes, Merge, Selector, is_claim_row};
use crate::tests::ttl;

type Shards = Vec<(HashRange, Shard)>;

const IDS: u8 = 8;

fn unique(partition_scope: bool) -> wire::IndexInfo {
    wire::IndexInfo { unique: true, partition_scope, state: wire::IndexState::Ready.into(), ..index() }
}

fn built(info: &wire::IndexInfo) -> Shard {
    let mut shard = in_format(V8, Shard::default());
    let backfill = wire::Backfill { index: info.id, ..Default::default() };
    for task in [IndexTask::Define(info.clone()), IndexTask::Backfill(backfill)] {
        let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
        shard.apply(wire::Command { index_task, ..Default::default() });
    }
    shard
}

fn empty_target(info: &wire::IndexInfo) -> Shard {
    let mut shard = Shard::default();
    shard.apply(task(RESHARD, Task::Create(wire::CreateTarget { indexes: vec![info.clone()] })));
    shard
}

/// Each of four ids has two items.
fn key_of(number: u8) -> wire::DocumentKey {
    wire::DocumentKey { collection: 1, id: (number / 2).to_string(), sort: Some((number % 2).to_string()) }
}

#[derive(Debug, Clone)]
enum Step {
    Put {
        document: u8,
        value: u8,
        expires: bool,
    },
    Delete(u8),
    Sweep,
    /// Every target takes a page.
    Copy,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let put = (0..IDS, 0..6_u8, any::<bool>()).prop_map(|(document, value, expires)| Step::Put {
        document,
        value,
        expires,
    });
    let step = prop_oneof![8 => put, 3 => (0..IDS).prop_map(Step::Delete), 1 => Just(Step::Sweep), 2 => Just(Step::Copy)];
    prop::collection::vec(step, 0..25)
}

struct Cluster {
    info: wire::IndexInfo,
    shards: Shards,
    now_ms: u64,
}

impl Cluster {
    fn read(&mut self, key: &wire::DocumentKey) -> Option<wire::Document> {
        crate::read(&owner(&mut self.shards, &key.id).view, key, self.now_ms).unwrap()
    }

    /// The claim that the document needs, unless it has expired.
    fn needed_by(&mut self, key: &wire::DocumentKey) -> Option<wire::DocumentKey> {
        self.read(key).and_then(|document| claims_of(&self.info, (&document).into()).pop())
    }

    /// Writes as a coordinator would, except that it gives up on a claim of another shard.
    fn write(&mut self, key: wire::DocumentKey, op: wire::Op) {
        let ops = vec![wire::Op { sort: key.sort.clone(), ..op }];
        let at = self.shards.iter().position(|(hashes, _)| hashes.contains(hash_id(&key.id))).unwrap();
        let ((hashes, shard), now_ms) = (&mut self.shards[at], self.now_ms);
        let plain = wire::Command {
            own_hashes: Some(*hashes),
            format: V8,
            ..command(now_ms, vec![unit(ops.clone())])
        };
        let (true, Some(wire::op::Action::Put(put))) =
            (shard.apply(plain).units[0].is_blocked(), &ops[0].action)
        else {
            return;
        };
        let document = wire::Document {
            id: key.id.clone(),
            sort: key.sort.clone(),
            body: put.document.clone(),
            ..Default::default()
        };
        let claim = claims_of(&self.info, (&document).into()).remove(0);
        if !hashes.contains(hash_id(&claim.id)) {
            return;
        }
        let held = self.read(&claim).unwrap();
        if self.needed_by(&claim_owner(&held.body).unwrap()).as_ref() == Some(&claim) {
            return;
        }
        let gained = wire::ValueChange {
            claim: Some(claim.clone()),
            owner: Some(key.clone()),
            kind: wire::value_change::Kind::Gained.into(),
        };
        let commit = wire::Commit {
            replies: vec![wire::OpReply::default()],
            expected: vec![gained],
            ..Default::default()
        };
        let mut takeover = wire::Unit {
            ops,
            ..step_unit(wire::Txn { nonce: now_ms, expires_ms: u64::MAX }, Kind::Commit(commit))
        };
        takeover.step.as_mut().unwrap().claims =
            vec![wire::Claim { key: Some(claim), owner: Some(key), replaces: held.version }];
        assert!(!self.shards[at].1.apply(command(now_ms, vec![takeover])).units[0].is_blocked());
    }

    fn run(&mut self, steps: &[Step], targets: &mut Shards) -> Result<(), TestCaseError> {
        for step in steps {
            self.now_ms += 1;
            match *step {
                Step::Put { document, value, expires } => {
                    let (key, body) = (key_of(document), format!(r#"{{"x":"{value}"}}"#));
                    let op = put(&key.id, &body);
                    self.write(key, if expires { ttl(op, 3) } else { op });
                }
                Step::Delete(document) => self.write(key_of(document), delete(&key_of(document).id)),
                Step::Sweep => {
                    for (_, shard) in &mut self.shards {
                        let sweep = Some(wire::Sweep {
                            expire_max: 100,
                            keys_bytes_max: u64::MAX,
                            ..Default::default()
                        });
                        shard.apply(wire::Command { sweep, ..command(self.now_ms, Vec::new()) });
                    }
                }
                Step::Copy => {
                    for to in &mut *targets {
                        self.shards.iter().for_each(|from| drop(copy(from, to)));
                    }
                }
            }
            self.check()?;
        }
        self.check_pages()
    }

    /// A row's position does not depend on how it is stored, and a page can start anywhere among those of its value.
    fn check_pages(&mut self) -> Result<(), TestCaseError> {
        let (mut all, mut tokens) = (BTreeSet::new(), vec![None]);
        for key in (0..IDS).map(key_of) {
            let Some(document) = self.read(&key) else { continue };
            let (id, row) =
                (partition_prefix(&key.id), rows(&self.info, (&document).into()).unwrap().remove(0));
            let value = [if self.info.partition_scope { &id[..] } else { &[] }, row.values()].concat();
            let position = Bytes::from([&value[..], &id, key.sort.unwrap().as_bytes()].concat());
            tokens.extend([[0; 12], [u8::MAX; 12]].map(|other| Some([&value[..], &other].concat().into())));
            tokens.push(Some(position.clone()));
            all.insert(position);
        }
        for (after, reverse) in tokens.iter().flat_map(|after| [(after, false), (after, true)]) {
            let mut found = BTreeSet::new();
            for (_, shard) in &self.shards {
                let scan = wire::IndexScan {
                    collection: 1,
                    index: self.info.id,
                    reverse,
                    limit: 100,
                    ..Default::default()
                };
                let select = wire::Select {
                    after: after.clone(),
                    rows_max: 100,
                    bytes_max: 10_000,
                    ..Default::default()
                };
                let mut merge = Merge::new(Arc::new(Selector::new(scan, select).unwrap()), [self.now_ms]);
                let indexes = Indexes::load(&shard.view).unwrap();
                while !merge.advance(&[&shard.view], &indexes, |steps| steps < 1).unwrap() {}
                let positions = Vec::from_iter(merge.reply.items.into_iter().map(|item| item.position));
                prop_assert!(positions.is_sorted_by(|one, next| one != next && (one > next) == reverse));
                found.extend(positions);
            }
            let follows = |position: &&Bytes| {
                after.as_ref().is_none_or(|after| *position != after && (*position < after) == reverse)
            };
            prop_assert_eq!(found, all.iter().filter(follows).cloned().collect::<BTreeSet<_>>());
        }
        Ok(())
    }

    fn check(&mut self) -> Result<(), TestCaseError> {
        for (_, shard) in &self.shards {
            let mut audit = Audit::new(Indexes::load(&shard.view).unwrap().into());
            dump(&shard.view).iter().for_each(|record| audit.add(record).unwrap());
            prop_assert!(audit.differences().is_empty(), "{:?}", audit.differences());
        }
        for key in (0..IDS).map(key_of) {
            if let Some(claim) = self.needed_by(&key) {
                prop_assert_eq!(self.read(&claim).and_then(|claim| claim_owner(&claim.body)), Some(key));
            }
        }
        Ok(())
    }

    /// Runs `steps` while `targets` are filled, and continues with those.
    fn reshard(&mut self, steps: &[Step], mut targets: Shards) -> Result<(), TestCaseError> {
        self.run(steps, &mut targets)?;
        switch(&mut self.shards, &mut targets);
        if self.shards.len() == 1 {
            prop_assert_eq!(records(&targets, &[keys::ROW]), records(&self.shards, &[keys::ROW]));
        }
        self.shards = targets;
        self.check()
    }

    /// Lets the helpers, which know one id, start another split or merge.
    fn begin(&mut self) {
        for (_, shard) in &mut self.shards {
            let header = prost::Message::encode_to_vec(&Header { reshard: 0, ..shard.header() });
            let changes = vec![(Bytes::from_static(&keys::HEADER), Some(header.into()))];
            shard.view.write(borough_node_storage::store::Batch { changes });
        }
        begin(&mut self.shards);
    }
}

type Case = (bool, bool, [Vec<Step>; 5]);

/// Writes before, during and after a split and a merge.
fn check(
    (partition_scope, is_seeded, [first, splitting, between, merging, last]): Case,
) -> Result<(), TestCaseError> {
    let info = unique(partition_scope);
    let mut cluster = Cluster { shards: vec![(HashRange::ALL, built(&info))], info: info.clone(), now_ms: 0 };
    cluster.run(&first, &mut Vec::new())?;
    let halves = if is_seeded {
        seeds::seed_with(&mut cluster.shards[0].1, info.clone(), &[LOW, HIGH]).unwrap().0
    } else {
        cluster.begin();
        vec![(LOW, empty_target(&info)), (HIGH, empty_target(&info))]
    };
    cluster.reshard(&splitting, halves)?;
    cluster.run(&between, &mut Vec::new())?;
    cluster.begin();
    cluster.reshard(&merging, vec![(HashRange::ALL, empty_target(&info))])?;
    cluster.run(&last, &mut Vec::new())
}

#[test]
fn every_value_keeps_its_claim_and_every_document_its_row() {
    for defect in [None, Some(Defect::ClaimRowIgnored), Some(Defect::ClaimRowUncopied)] {
        let cases = (prop::bool::weighted(0.2), any::<bool>(), [(); 5].map(|()| steps()));
        let max_shrink_iters = if defect.is_some() { 0 } else { 5000 };
        let config = Config { max_shrink_iters, failure_persistence: None, ..Config::default() };
        let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
        PLANTED.set(defect);
        let result = runner.run(&cases, check);
        PLANTED.set(None);
        assert_eq!(result.is_err(), defect.is_some(), "{defect:?}: {result:?}");
    }
}

#[test]
fn a_new_value_takes_one_record_from_format_8() {
    let info = unique(false);
    let mut cluster = Cluster { shards: vec![(HashRange::ALL, built(&info))], info, now_ms: 0 };
    cluster.run(&[Step::Put { document: 0, value: 0, expires: false }], &mut Vec::new()).unwrap();
    let stored = Vec::from_iter(records(&cluster.shards, &[keys::DOCUMENT, keys::ROW]).into_keys());
    assert!(matches!(&stored[..], [_document, row] if is_claim_row(row)), "{stored:?}");
}
