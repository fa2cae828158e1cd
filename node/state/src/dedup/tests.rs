//! Idempotency keys under pressure, through splits, merges and restores.

mod compact;

use std::collections::BTreeMap;

use borough_proto::cluster::format;
use borough_proto::data::idempotency;
use borough_proto::wire::HashRange;
use borough_proto::wire::reshard_task::Task;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::retention::{KeyLimits, exceeds_share};
use super::*;
use crate::documents::copy::Selection;
use crate::reshard::{source, target};
use crate::tests::{Shard, command, delete, dump, merge, op, put};
use crate::{SweepLimits, sweep_due};

const HOUR_MS: u64 = 3_600_000;
const START_MS: u64 = 100 * HOUR_MS;
const ROOM: u64 = 4000;

fn keyed(caller: u64, key: &str, op: wire::Op) -> wire::Unit {
    let idempotency = Some(wire::Idempotency { key: key.to_owned(), caller, ..Default::default() });
    wire::Unit { ops: vec![op], idempotency, ..Default::default() }
}

fn current(command: wire::Command) -> wire::Command {
    wire::Command { format: format::V3, ..command }
}

fn padded(bytes: usize) -> String {
    format!(r#"{{"pad":"{}"}}"#, "p".repeat(bytes))
}

/// Sweeps as a leader does, and returns the fair share.
fn sweep(shard: &mut Shard, limits: KeyLimits, now_ms: u64) -> Option<u64> {
    for _ in 0..100 {
        let Some(sweep) = sweep_due(
            &shard.view,
            &shard.header(),
            now_ms,
            SweepLimits { keys_retention: limits.retention, ..SweepLimits::new(limits.bytes_max) },
            limits.age_min,
            false,
            &[],
        )
        .unwrap() else {
            return limits.fair_share(&shard.view, &shard.header(), now_ms).unwrap();
        };
        shard.apply(wire::Command { sweep: Some(sweep), ..command(now_ms, vec![]) });
    }
    panic!("a sweep stays due");
}

/// `None` if the leader refuses the unit.
fn send(shard: &mut Shard, limits: KeyLimits, now_ms: u64, unit: wire::Unit) -> Option<wire::UnitReply> {
    let share = sweep(shard, limits, now_ms);
    let refused = share.is_some_and(|share| exceeds_share(&shard.view, &unit, share).unwrap());
    (!refused).then(|| shard.apply(current(command(now_ms, vec![unit]))).units.remove(0))
}

/// Checks that the counters and both indexes follow from the records.
fn assert_exact(shard: &Shard) {
    let (all, header) = (dump(&shard.view), shard.header());
    let of = |prefix| all.iter().filter(move |(key, _)| key[0] == prefix).cloned();
    let (mut ages, mut bodies, mut callers, mut sums) = (Vec::new(), Vec::new(), BTreeMap::new(), [0; 3]);
    for (key, value) in of(keys::IDEMPOTENCY) {
        let record = KeyRecord::read(value.clone()).unwrap();
        let (bytes, body) = (record.stored_bytes(&key, &value), record.body_bytes());
        sums = [sums[0] + 1, sums[1] + bytes, sums[2] + body];
        *callers.entry(keys::idempotency_caller(record.caller.unwrap())).or_default() += bytes - body;
        bodies.extend((body > 0).then(|| keys::with_prefix(keys::IDEMPOTENCY_BODY, &record.age())));
        if record.in_period {
            let cursor = shard.view.get(&Period::of(&key).unwrap().entry()).unwrap();
            assert!(cursor.is_some_and(|cursor| cursor <= key), "no sweep would reach {key:?}");
        } else {
            ages.push((record.age(), key));
        }
    }
    ages.sort();
    bodies.sort();
    assert_eq!(sums, [header.idempotency_records, header.idempotency_bytes, header.idempotency_body_bytes]);
    assert_eq!(of(keys::IDEMPOTENCY_AGE).filter(|(age, _)| !is_period(age)).collect::<Vec<_>>(), ages);
    assert_eq!(of(keys::IDEMPOTENCY_BODY).map(|(key, _)| key).collect::<Vec<_>>(), bodies);
    assert_eq!(
        of(keys::IDEMPOTENCY_CALLER)
            .map(|(key, value)| (key, usage(Some(value))))
            .collect::<BTreeMap<_, _>>(),
        callers
    );
}

#[test]
fn room_is_made_from_old_documents_then_old_keys_then_the_newest_documents() {
    let (mut shard, limits) = (Shard::default(), KeyLimits::protecting(ROOM));
    shard.op(START_MS, put("a", &padded(100)));
    let mut patch = |key: &str, now_ms| send(&mut shard, limits, now_ms, keyed(0, key, merge("a", "{}")));
    let first = patch("first", START_MS).unwrap();
    assert_eq!(patch("first", START_MS).unwrap().ops, first.ops);

    // The documents no longer fit, and the keys do.
    let later = START_MS + 2 * HOUR_MS;
    (0..25).for_each(|number| drop(patch(&format!("k{number}"), later).unwrap()));
    let again = patch("first", later).unwrap();
    assert!(again.replayed);
    assert_eq!(again.ops, [wire::OpReply { document: Bytes::new(), ..first.ops[0].clone() }]);

    // Nor do the keys. The old one goes, the young ones stay, and the caller is refused.
    let refused = (25..100).find(|number| patch(&format!("k{number}"), later).is_none()).unwrap();
    assert!(patch("first", later).is_none(), "it is a new key now");
    for number in 0..refused {
        let again = patch(&format!("k{number}"), later + HOUR_MS).unwrap();
        assert!(again.replayed && again.ops[0].document.is_empty());
    }
    assert!(patch("next", later + HOUR_MS + 1000).is_some());
    assert_exact(&shard);
}

#[test]
fn keys_stay_for_a_day_while_there_is_room() {
    let (mut shard, limits) = (Shard::default(), KeyLimits::protecting(ROOM));
    let mut write =
        |now_ms| send(&mut shard, limits, now_ms, keyed(0, "k", put("a", "{}"))).unwrap().replayed;
    assert_eq!([0, 24 * HOUR_MS, 24 * HOUR_MS + 1].map(|age| write(START_MS + age)), [false, true, false]);
}

#[test]
fn only_the_callers_above_their_share_are_refused_and_never_for_deletions() {
    let (mut shard, limits) = (Shard::default(), KeyLimits::protecting(ROOM));
    let mut write =
        |caller, key: String, op| send(&mut shard, limits, START_MS, keyed(caller, &key, op)).is_some();
    let mut fill =
        |caller| (0..1000).position(|number| !write(caller, format!("{caller}-{number}"), put("a", "{}")));
    let [first, second, third] = [1, 2, 3].map(|caller| fill(caller).unwrap());
    assert!(second.abs_diff(first / 2) <= 2 && third.abs_diff(first / 3) <= 2, "{first} {second} {third}");
    assert!(write(1, "1-0".to_owned(), put("a", "{}")), "a repeat");
    assert!(write(1, "delete".to_owned(), delete("a")));
    assert!(!write(1, "new".to_owned(), put("a", "{}")));
}

#[test]
fn a_response_without_documents_stores_none() {
    let stored = |format, omit_documents| {
        let mut shard = Shard::default();
        shard.op(1, put("a", &padded(10_000)));
        let mut unit = keyed(7, "k", merge("a", "{}"));
        unit.idempotency.as_mut().unwrap().omit_documents = omit_documents;
        shard.apply(wire::Command { format, ..command(1, vec![unit]) });
        shard.header().idempotency_bytes
    };
    assert!(stored(format::V3, true) < 100 && stored(format::V3, false) > 10_000);
    assert_eq!(stored(0, true), stored(0, false), "below format 3, older replicas store the document too");
}

#[test]
fn a_key_does_not_outlive_its_collection() {
    let mut shard = Shard::default();
    let mut write = |incarnations| {
        let mut unit = keyed(0, "k", put("a", "{}"));
        unit.idempotency.as_mut().unwrap().incarnations = incarnations;
        let reply = shard.apply(current(command(1, vec![unit]))).units.remove(0).ops.remove(0);
        (reply.status(), reply.field)
    };
    let (created, reused) = ((OpStatus::Created, 0), (OpStatus::KeyReused, COLLECTION_RECREATED));
    assert_eq!([5, 6, 5, 0].map(&mut write), [created, reused, created, created]);
    assert_eq!(shard.header().idempotency_records, 1);
}

#[test]
fn a_restore_at_format_3_completes_the_records_of_one_below_it() {
    let (mut source, mut target, mut unit) =
        (Shard::default(), Shard::default(), keyed(0, "k", put("a", "{}")));
    unit.idempotency.as_mut().unwrap().incarnations = 5;
    source.apply(current(command(1, vec![unit.clone()])));
    let all =
        Selection { collections: vec![], shard: 0..=u64::MAX, hashes: 0..=u64::MAX, bytes_max: usize::MAX };
    for (fill, format) in [(1, 0), (2, format::V3)] {
        let records = all.page(&source.view, &Bytes::new()).unwrap().0;
        let install =
            Some(Box::new(wire::Install { fill, slice: 0, step: 1, records, ..Default::default() }));
        target.apply(wire::Command { install, format, ..Default::default() });
    }
    assert!(target.apply(current(command(2, vec![unit]))).units[0].replayed);
    assert_exact(&target);
}

#[test]
fn the_time_of_the_last_eviction_survives_a_split() {
    let limits = KeyLimits::evicting(0);
    let mut cluster = Cluster::new(format::V3, limits);
    cluster.send(keyed(0, "k", put("a", "{}")));
    sweep(cluster.shard("a"), limits, START_MS + 1);
    cluster.reshard(0..1, &[HashRange { first: 0, last: 9 }, HashRange { first: 10, last: u64::MAX }]);
    assert!(cluster.shards.iter().all(|(_, shard)| shard.header().keys_evicted_ms == START_MS));
}

#[derive(Debug, Clone)]
enum Step {
    /// Adds 1 to an account under a new key.
    Pay(usize),
    /// Repeats an earlier payment.
    Retry(prop::sample::Index),
    /// Another caller's keyed patches of a document of this size, in an account's shard.
    Noise {
        caller: u64,
        account: usize,
        bytes: usize,
        count: usize,
    },
    Wait(u64),
    Split(prop::sample::Index),
    Merge(prop::sample::Index),
    /// Into this many shards.
    Restore(u32),
}

const ACCOUNTS: usize = 6;

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let noise = (1..4_u64, 0..ACCOUNTS, prop_oneof![Just(0), 0..3000_usize], 1..40_usize)
        .prop_map(|(caller, account, bytes, count)| Step::Noise { caller, account, bytes, count });
    let step = prop_oneof![
        4 => (0..ACCOUNTS).prop_map(Step::Pay),
        4 => any::<prop::sample::Index>().prop_map(Step::Retry),
        4 => noise,
        2 => prop_oneof![0..HOUR_MS, Just(HOUR_MS)].prop_map(Step::Wait),
        1 => any::<prop::sample::Index>().prop_map(Step::Split),
        1 => any::<prop::sample::Index>().prop_map(Step::Merge),
        1 => (1..4_u32).prop_map(Step::Restore),
    ];
    prop::collection::vec(step, 1..40)
}

struct Cluster {
    shards: Vec<(HashRange, Shard)>,
    format: u32,
    limits: KeyLimits,
    now_ms: u64,
    /// Numbers keys, splits and merges.
    counter: u64,
}

impl Cluster {
    fn new(format: u32, limits: KeyLimits) -> Self {
        Self {
            shards: vec![(HashRange::ALL, Shard::default())],
            format,
            limits,
            now_ms: START_MS,
            counter: 0,
        }
    }

    fn shard(&mut self, id: &str) -> &mut Shard {
        &mut self.shards.iter_mut().find(|(hashes, _)| hashes.contains(hash_id(id))).unwrap().1
    }

    fn send(&mut self, unit: wire::Unit) -> Option<wire::UnitReply> {
        let (format, limits, now_ms) = (self.format, self.limits, self.now_ms);
        let shard = self.shard(&unit.ops[0].id.clone());
        if shard.header().format < format {
            shard.apply(wire::Command { format, ..Default::default() });
        }
        send(shard, limits, now_ms, unit)
    }

    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn split(&mut self, which: prop::sample::Index) {
        let at = which.index(self.shards.len());
        let HashRange { first, last } = self.shards[at].0;
        let middle = first.midpoint(last);
        self.reshard(at..at + 1, &[HashRange { first, last: middle }, HashRange { first: middle + 1, last }]);
    }

    fn merge(&mut self, which: prop::sample::Index) {
        if self.shards.len() > 1 {
            let at = which.index(self.shards.len() - 1);
            let both = HashRange { last: self.shards[at + 1].0.last, ..self.shards[at].0 };
            self.reshard(at..at + 2, &[both]);
        }
    }

    fn reshard(&mut self, sources: std::ops::Range<usize>, targets: &[HashRange]) {
        let (id, at, format) = (self.next(), sources.start, self.format);
        let task = |task| {
            let task = wire::ReshardTask { id, task: Some(task) };
            wire::Command { format, reshard_task: Some(Box::new(task)), ..Default::default() }
        };
        let mut sources: Vec<_> = self.shards.drain(sources).collect();
        for (_, shard) in &mut sources {
            shard.apply(task(Task::Begin(u64::MAX)));
            shard.apply(task(Task::Seal(true)));
        }
        for &wanted in targets.iter().rev() {
            let (mut to, mut sealed) = (Shard::default(), Vec::new());
            to.apply(task(Task::Create(wire::CreateTarget::default())));
            for (number, (own, from)) in (0..).zip(&sources) {
                let reader = source::Reader { own: *own, wanted, header: from.header(), applied: from.index };
                loop {
                    let (page, last) =
                        reader.page(&from.view, target::cursor(&to.view, number).unwrap(), 0).unwrap();
                    to.apply(task(Task::Copy(wire::CopyPage { source: number, ..page })));
                    if last {
                        break;
                    }
                }
                sealed.push(source::sealed(&from.view, &from.header(), *own).unwrap());
            }
            to.apply(task(Task::Finish(wire::FinishTarget { hashes: Some(wanted), sources: sealed })));
            self.shards.insert(at, (wanted, to));
        }
    }

    fn restore(&mut self, count: u32) {
        let mut records = Vec::new();
        for (own, shard) in &self.shards {
            let hashes = own.first..=own.last;
            let all =
                Selection { collections: vec![1, 2], shard: hashes.clone(), hashes, bytes_max: usize::MAX };
            records.extend(all.page(&shard.view, &Bytes::new()).unwrap().0);
        }
        let floor = self.shards.iter().map(|(_, shard)| shard.header().end_of(shard.index)).max().unwrap();
        let restored = |(first, last)| {
            let belongs = |record: &&wire::CopyRecord| {
                *record.hashes().start() <= last && first <= *record.hashes().end()
            };
            let records = records.iter().filter(belongs).cloned().collect();
            let install =
                Some(Box::new(wire::Install { fill: 1, slice: 0, step: 1, records, ..Default::default() }));
            let raise =
                Some(Box::new(wire::Raise { fill: 1, floor, time_ms: self.now_ms, ..Default::default() }));
            let mut shard = Shard::default();
            shard.apply(wire::Command { format: self.format, install, raise, ..Default::default() });
            (HashRange { first, last }, shard)
        };
        self.shards = borough_proto::cluster::key::ranges(count).into_iter().map(restored).collect();
    }
}

fn check(steps: Vec<Step>, limits: KeyLimits) -> Result<(), TestCaseError> {
    let mut cluster = Cluster::new(format::V3, limits);
    let (mut paid, mut balances) = (Vec::new(), [0; ACCOUNTS]);
    for account in (0..ACCOUNTS).map(|account| account.to_string()) {
        cluster.shard(&account).op(START_MS, put(&account, r#"{"n":0}"#));
    }
    for step in steps {
        match step {
            Step::Pay(account) => {
                let fields =
                    vec![wire::AddField { path: "n".into(), amount: "1".into(), ..Default::default() }];
                let add = op(&account.to_string(), wire::op::Action::Add(wire::Add { fields }));
                let unit = keyed(0, &cluster.next().to_string(), add);
                if let Some(reply) = cluster.send(unit.clone()) {
                    balances[account] += 1;
                    paid.push((cluster.now_ms, unit, reply.ops[0].version));
                }
            }
            Step::Retry(which) if !paid.is_empty() => {
                let (_, unit, version) = which.get(&paid);
                let reply = cluster.send(unit.clone()).map(|reply| (reply.replayed, reply.ops[0].version));
                prop_assert_eq!(reply, Some((true, *version)));
            }
            Step::Noise { caller, account, bytes, count } => {
                let (id, now_ms) = (account.to_string(), cluster.now_ms);
                cluster.shard(&id).op(now_ms, wire::Op { collection: 2, ..put(&id, &padded(bytes)) });
                for _ in 0..count {
                    let key = cluster.next().to_string();
                    cluster.send(keyed(caller, &key, wire::Op { collection: 2, ..merge(&id, "{}") }));
                }
            }
            Step::Wait(ms) => {
                cluster.now_ms += ms;
                paid.retain(|(at_ms, ..)| at_ms + HOUR_MS >= cluster.now_ms);
            }
            Step::Split(which) => cluster.split(which),
            Step::Merge(which) => cluster.merge(which),
            Step::Restore(count) => cluster.restore(count),
            Step::Retry(_) => {}
        }
    }
    for (account, balance) in balances.iter().enumerate() {
        let id = account.to_string();
        prop_assert_eq!(cluster.shard(&id).read(&id, 0), Some(format!(r#"{{"n":{balance}}}"#)));
    }
    for (hashes, shard) in &cluster.shards {
        assert_exact(shard);
        let records = dump(&shard.view).into_iter().filter(|(key, _)| key[0] == keys::IDEMPOTENCY);
        prop_assert!(records.map(|(_, value)| hash_of(&value).unwrap()).all(|hash| hashes.contains(hash)));
    }
    Ok(())
}

proptest! {
    #![proptest_config(Config::with_cases(128))]

    #[test]
    fn no_other_callers_requests_make_a_retry_within_the_hour_apply_twice(steps in steps()) {
        check(steps, KeyLimits::protecting(ROOM))?;
    }
}

/// Shows that the property above can fail.
#[test]
fn with_an_explicit_limit_a_retry_can_apply_twice() {
    let config = Config { max_shrink_iters: 0, failure_persistence: None, ..Config::default() };
    assert!(TestRunner::new(config).run(&steps(), |steps| check(steps, KeyLimits::evicting(ROOM))).is_err());
}

fn creation(key: &str, id: &str) -> wire::Unit {
    let mut unit = keyed(0, key, put(id, "{}"));
    let key = unit.idempotency.as_mut().unwrap();
    (key.with_claim, key.note) = (true, Some(Bytes::from(id.to_owned())));
    unit
}

fn claim(key: &str, id: &str) -> wire::Unit {
    idempotency::claim(1, wire::Idempotency { with_claim: false, ..creation(key, id).idempotency.unwrap() })
}

#[test]
fn a_write_with_its_claim_equals_a_claim_and_a_write() {
    let write = || keyed(0, "k", put("first", "{}"));
    let firsts = [vec![creation("k", "first")], vec![claim("k", "first"), write()]];
    for (first, format) in firsts.iter().flat_map(|first| [(first, format::V3), (first, format::CURRENT)]) {
        let mut shard = Shard::default();
        let mut send =
            |unit| shard.apply(wire::Command { format, ..command(START_MS, vec![unit]) }).units.remove(0);
        let created = first.iter().cloned().map(&mut send).collect::<Vec<_>>().pop().unwrap();
        assert_eq!(created.ops[0].status(), OpStatus::Created);
        for repeat in [creation("k", "second"), claim("k", "second")] {
            let reply = send(repeat);
            assert_eq!((reply.ops[0].status(), reply.note), (OpStatus::Checked, Some("first".into())));
        }
        assert_eq!(send(write()).ops, created.ops);
        for mut other in [creation("k", "third"), claim("k", "third")] {
            other.idempotency.as_mut().unwrap().fingerprint = 1;
            assert_eq!(send(other).ops[0].status(), OpStatus::KeyReused);
        }

        assert_eq!(shard.header().documents, 1);
        let all = Selection {
            collections: vec![],
            shard: 0..=u64::MAX,
            hashes: 0..=u64::MAX,
            bytes_max: usize::MAX,
        };
        let copies =
            all.page(&shard.view, &Bytes::new()).unwrap().0.into_iter().filter_map(|copy| copy.idempotency);
        let copy = |position, id| (keys::idempotency("k", position), hash_id(id));
        assert_eq!(
            Vec::from_iter(copies.map(|copy| (copy.key, copy.first))),
            [copy(0, "first"), copy(CLAIM, "k")]
        );
        assert_exact(&shard);
    }
}

#[test]
fn a_restore_adopts_no_stamp_from_the_future() {
    let copy = |stamp_ms| {
        let value = KeyRecord { stamp_ms, fingerprint: 7, ..Default::default() }.encode_to_vec().into();
        let event =
            wire::ChangeRecord { stamp_ms, queued_ms: stamp_ms, due_ms: 2_000_000, ..Default::default() };
        wire::CopyRecord {
            idempotency: Some(wire::IdempotencyRecord { value, ..Default::default() }),
            backlog: Some(Box::new(wire::BacklogChange { record: Some(event), ..Default::default() })),
            ..Default::default()
        }
    };
    for (stamp_ms, installed_ms) in [(5, 5), (1_000_000, 10)] {
        let mut record = copy(stamp_ms);
        crate::documents::install::replace_future_stamps(&mut record, 10);
        assert_eq!(record, copy(installed_ms));
    }
}
