//! Splits and merges over random logs: the targets end up equal to their sources, whatever is written meanwhile.

mod backlogs;
mod claim_rows;
mod erasure;
mod indexes;
mod journal;
mod reserves;
mod seeds;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};

use borough_node_storage::fault::defect::{Defect, PLANTED};
use borough_proto::cluster::key::hash_id;
use borough_proto::data::positions::Positions;
use borough_proto::wire::step::Kind;
use borough_proto::wire::subscription_task::Task as QueueTask;
use borough_proto::wire::{ChangeFilter, ChangeRecord, HashRange, Images};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::*;
use crate::changes::{Query, Rules, Unreadable, read_page, read_reserve};
use crate::subscriptions::Queues;
use crate::tests::{Shard, command, delete, dump, log_strategy, put, unit};
use crate::txn::step_unit;

const LOW: HashRange = HashRange { first: 0, last: u64::MAX / 2 };
const HIGH: HashRange = HashRange { first: u64::MAX / 2 + 1, last: u64::MAX };
const RESHARD: u64 = 7;

fn task(id: u64, task: Task) -> wire::Command {
    let task = wire::ReshardTask { id, task: Some(task) };
    wire::Command { reshard_task: Some(Box::new(task)), ..Default::default() }
}

fn index() -> wire::IndexInfo {
    let field = wire::IndexField { path: "x".to_owned(), ..Default::default() };
    wire::IndexInfo { id: 9, collection: 1, fields: vec![field], ..Default::default() }
}

fn queue_task(task: QueueTask) -> wire::Command {
    let task = wire::SubscriptionTask { subscription: 3, task: Some(task) };
    wire::Command { subscription_task: Some(Box::new(task)), ..Default::default() }
}

fn subscription(seek_revision: u64) -> wire::Command {
    let kinds = borough_proto::data::subscription::TYPES.map(|(_, kind)| kind.into()).into();
    let info = wire::SubscriptionInfo {
        id: 3,
        revision: 3 + seek_revision,
        seek_revision,
        collection: 1,
        kinds,
        ..Default::default()
    };
    queue_task(QueueTask::Define(info))
}

/// A shard with an index, a subscription, and change records up to `bytes_max`.
fn source(first_entry: u64, bytes_max: u64) -> Shard {
    let mut shard = Shard { index: first_entry, ..Shard::default() };
    let index_task = wire::IndexTask { task: Some(wire::index_task::Task::Define(index())) };
    shard.apply(wire::Command { index_task: Some(Box::new(index_task)), ..Default::default() });
    let collections = [1, 2].map(|id| (id, Images::After.into())).into();
    let change_task = wire::ChangeTask {
        settings: Some(wire::ChangeSettings { version: 1, collections }),
        limits: Some(wire::ChangeLimits { bytes_max, held_bytes_max: u64::MAX, factor: 0 }),
        ..Default::default()
    };
    shard.apply(wire::Command { change_task: Some(Box::new(change_task)), ..Default::default() });
    shard.apply(subscription(0));
    shard
}

fn target() -> Shard {
    let mut shard = Shard::default();
    shard.apply(task(RESHARD, Task::Create(wire::CreateTarget { indexes: vec![index()] })));
    shard
}

fn in_format(format: u32, mut shard: Shard) -> Shard {
    shard.apply(wire::Command { format, ..Default::default() });
    shard
}

fn owner<'a>(shards: &'a mut [(HashRange, Shard)], id: &str) -> &'a mut Shard {
    &mut shards.iter_mut().find(|(hashes, _)| hashes.contains(hash_id(id))).unwrap().1
}

fn rules(shard: &Shard) -> std::sync::Arc<Rules> {
    Rules::load(&shard.view, &shard.header()).unwrap()
}

/// Copies one page. Returns it, and whether it was the last for now.
fn copy(from: &(HashRange, Shard), to: &mut (HashRange, Shard)) -> (wire::CopyPage, bool) {
    copy_through(from, to, from.1.index)
}

/// [`copy`] in a round that ends at the log index `applied`.
fn copy_through(
    from: &(HashRange, Shard),
    to: &mut (HashRange, Shard),
    applied: u64,
) -> (wire::CopyPage, bool) {
    let (id, header) = ((from.0.first >> 63) as u32, from.1.header());
    let reader = source::Reader { own: from.0, wanted: to.0, header, applied };
    let (page, caught_up) = reader.page(&from.1.view, target::cursor(&to.1.view, id).unwrap(), 0).unwrap();
    let page = wire::CopyPage { source: id, ..page };
    to.1.apply(task(RESHARD, Task::Copy(page.clone())));
    (page, caught_up)
}

/// Seals the sources and completes the targets.
fn switch(sources: &mut [(HashRange, Shard)], targets: &mut [(HashRange, Shard)]) {
    sources.iter_mut().for_each(|(_, shard)| drop(shard.apply(task(RESHARD, Task::Seal(true)))));
    for to in targets {
        let mut sealed = Vec::new();
        for from in &*sources {
            assert_eq!(from.1.header().phase(), Phase::Sealed);
            while !copy(from, to).1 {}
            sealed.push(source::sealed(&from.1.view, &from.1.header(), from.0).unwrap());
        }
        to.1.apply(task(RESHARD, Task::Finish(wire::FinishTarget { hashes: Some(to.0), sources: sealed })));
    }
}

fn begin(sources: &mut [(HashRange, Shard)]) {
    sources.iter_mut().for_each(|(_, shard)| drop(shard.apply(task(RESHARD, Task::Begin(u64::MAX)))));
}

/// Gives each shard the operations of its hashes, and leases and acknowledges some events.
fn write(shards: &mut [(HashRange, Shard)], command: &wire::Command) {
    for (hashes, shard) in shards {
        let mut own = command.clone();
        own.units.iter_mut().for_each(|unit| unit.ops.retain(|op| hashes.contains(hash_id(&op.id))));
        own.units.retain(|unit| !unit.ops.is_empty());
        shard.apply(own);
        let pull = wire::Pull { max: (command.stamp_ms % 3) as u32, bytes_max: u64::MAX, lease_ms: 50 };
        let mut leases =
            shard.apply(queue_task(QueueTask::Pull(pull))).units.remove(0).leases.unwrap().leases;
        leases.truncate(1);
        shard.apply(queue_task(QueueTask::Update(wire::UpdateLeases { leases, ..Default::default() })));
    }
}

fn records(shards: &[(HashRange, Shard)], kinds: &[u8]) -> BTreeMap<Bytes, Bytes> {
    let all = shards.iter().flat_map(|(_, shard)| dump(&shard.view));
    all.filter(|(key, _)| kinds.contains(&key[0]) && !key.starts_with(&[keys::SUBSCRIPTION, 0])).collect()
}

fn counters(shards: &[(HashRange, Shard)]) -> [u64; 6] {
    let mut sums = [0; 6];
    for (_, shard) in shards {
        let (header, queues) = (shard.header(), Queues::load(&shard.view).unwrap());
        let queue = queues.get(3).unwrap();
        let own = [
            header.documents,
            header.document_bytes,
            header.changes_bytes,
            queue.events,
            queue.bytes,
            queue.delivered,
        ];
        sums.iter_mut().zip(own).for_each(|(sum, own)| *sum += own);
    }
    sums
}

/// Reads the feed of `range` in small pages, as a router does.
fn feed(shard: &Shard, range: HashRange, after: Positions) -> Result<Vec<ChangeRecord>, Unreadable> {
    filtered_feed(shard, range, after, &ChangeFilter::default())
}

fn filtered_feed(
    shard: &Shard,
    range: HashRange,
    mut after: Positions,
    filter: &ChangeFilter,
) -> Result<Vec<ChangeRecord>, Unreadable> {
    let (header, mut ranges, mut records) = (shard.header(), vec![range], Vec::new());
    while let Some(wanted) = ranges.pop() {
        let (range, rules) =
            Rules::load(&shard.view, &header).unwrap().for_read(wanted, after.lowest(wanted));
        let (filter, through) = (filter.clone(), Positions::uniform(u64::MAX));
        let query = Query { range, filter, after: after.clone(), through, limit: 2, limit_bytes: usize::MAX };
        let end = header.end_of(shard.index);
        query.check(&header, &rules, end)?;
        let reserved = read_reserve(&shard.view, &header, &rules, &query, end).unwrap();
        let page = reserved.unwrap_or_else(|| read_page(&shard.view, &rules, &query, end).unwrap());
        after.advance(range, page.position);
        ranges.extend((range.last < wanted.last).then(|| HashRange { first: range.last + 1, ..wanted }));
        ranges.extend(page.more.then_some(range));
        records.extend(page.records);
    }
    Ok(records)
}

/// The positions of each id's changes.
fn by_id(records: Vec<ChangeRecord>) -> BTreeMap<String, Vec<u64>> {
    let mut ids = BTreeMap::<_, Vec<_>>::new();
    records.into_iter().for_each(|record| ids.entry(record.id).or_default().push(record.position));
    ids
}

#[derive(Debug)]
struct Case {
    merge: bool,
    log: Vec<wire::Command>,
    /// The copy starts after this many commands, and takes a page after those with these numbers.
    begins_at: usize,
    pages_at: BTreeSet<usize>,
    changes_bytes_max: u64,
    /// How far the second source's log is ahead.
    offset: u64,
}

fn cases() -> impl Strategy<Value = Case> {
    let (pages_at, bytes_max) =
        (prop::collection::btree_set(0..40_usize, 0..12), prop_oneof![Just(300), Just(u64::MAX)]);
    (any::<bool>(), log_strategy(40), 0..20_usize, pages_at, bytes_max, prop_oneof![Just(0), Just(1000)])
        .prop_map(|(merge, log, begins_at, pages_at, changes_bytes_max, offset)| Case {
            merge,
            log,
            begins_at,
            pages_at,
            changes_bytes_max,
            offset,
        })
}

fn check(case: Case) -> Result<(), TestCaseError> {
    let (from, to) = if case.merge {
        (vec![LOW, HIGH], vec![HashRange::ALL])
    } else {
        (vec![HashRange::ALL], vec![LOW, HIGH])
    };
    let shard = |(hashes, nth)| (hashes, source(100 + nth * case.offset, case.changes_bytes_max));
    let mut sources: Vec<_> = from.into_iter().zip(0..).map(shard).collect();
    let mut targets: Vec<_> = to.into_iter().map(|hashes| (hashes, target())).collect();
    let mut late = Vec::new();
    for (number, command) in case.log.iter().enumerate() {
        write(&mut sources, command);
        if number >= case.begins_at && case.pages_at.contains(&number) {
            begin(&mut sources);
            for (nth, to) in targets.iter_mut().enumerate() {
                late.extend(sources.iter().map(|from| (nth, copy(from, to).0)));
            }
        }
    }
    begin(&mut sources);
    // The targets catch up. Then duplicates of earlier pages arrive, with the current cursor as their end.
    for (nth, to) in targets.iter_mut().enumerate() {
        sources.iter().for_each(|from| while !copy(from, to).1 {});
        for (_, page) in late.iter().filter(|(target, _)| *target == nth) {
            let next = target::cursor(&to.1.view, page.source).unwrap();
            to.1.apply(task(RESHARD, Task::Copy(wire::CopyPage { next, ..page.clone() })));
        }
    }
    switch(&mut sources, &mut targets);

    let kinds = [keys::DOCUMENT, keys::EXPIRY, keys::ROW, keys::CHANGE, keys::SUBSCRIPTION];
    prop_assert_eq!(records(&targets, &kinds), records(&sources, &kinds));
    prop_assert_eq!(counters(&targets), counters(&sources));
    for to in targets.chunks(1) {
        let remembered = records(to, &[keys::IDEMPOTENCY]);
        prop_assert!(records(&sources, &[keys::IDEMPOTENCY]).keys().all(|key| remembered.contains_key(key)));
    }
    for (hashes, from) in &sources {
        let (header, end) = (from.header(), from.header().end_of(from.index));
        for (own, to) in &mut targets {
            let range = own.intersect(*hashes).unwrap();
            let oldest = Positions::uniform(header.changes_trimmed);
            prop_assert_eq!(feed(to, range, oldest.clone()), feed(from, range, oldest));
            if let Some(trimmed) = header.changes_trimmed.checked_sub(1) {
                prop_assert!(feed(to, range, Positions::uniform(trimmed)).is_err());
            }
            prop_assert!(
                to.header().position(to.index + 1, 0) > end && to.header().time_ms >= header.time_ms
            );
        }
    }
    // One token for all hashes, as a watcher has it.
    let token: Positions =
        sources.iter().map(|(hashes, from)| (*hashes, from.header().changes_trimmed)).collect();
    let all = |shards: &[(HashRange, Shard)]| {
        by_id(
            shards.iter().flat_map(|(hashes, shard)| feed(shard, *hashes, token.clone()).unwrap()).collect(),
        )
    };
    prop_assert_eq!(all(&targets), all(&sources));
    Ok(())
}

proptest! {
    #[test]
    fn targets_equal_their_sources(case in cases()) {
        check(case)?;
    }
}

#[test]
fn planted_defects_are_caught() {
    for defect in [Defect::InstallOldPage, Defect::ReuseVersions, Defect::ForgetKeys] {
        PLANTED.set(Some(defect));
        let config = Config { max_shrink_iters: 0, failure_persistence: None, ..Config::default() };
        let result = TestRunner::new(config).run(&cases(), check);
        PLANTED.set(None);
        assert!(result.is_err(), "{defect:?}");
    }
}

fn write_one(shard: &mut Shard, id: &str, body: &str) -> wire::CommandReply {
    shard.apply(command(1, vec![unit(vec![put(id, body)])]))
}

fn id_in(hashes: HashRange) -> String {
    (0..).map(|number: u32| number.to_string()).find(|id| hashes.contains(hash_id(id))).unwrap()
}

fn two_ids_in_each_half() -> Vec<String> {
    let two_ids = |hashes: HashRange| {
        (0..100_u32).map(|number| number.to_string()).filter(move |id| hashes.contains(hash_id(id))).take(2)
    };
    two_ids(LOW).chain(two_ids(HIGH)).collect()
}

#[test]
fn a_copy_of_many_pages_follows_writes_behind_and_ahead_of_its_cursor() {
    let (mut sources, mut targets) =
        ([(HashRange::ALL, source(0, 1 << 20))], [(LOW, target()), (HIGH, target())]);
    let body = |round: usize| format!(r#"{{"x":"{round}","pad":"{}"}}"#, "p".repeat(20_000));
    (0..100).for_each(|id| drop(write_one(&mut sources[0].1, &id.to_string(), &body(0))));
    begin(&mut sources);
    for round in 1..30 {
        (0..3).for_each(|nth| {
            drop(write_one(&mut sources[0].1, &((round * 7 + nth * 31) % 110).to_string(), &body(round)))
        });
        let pages = targets.each_mut().map(|to| copy(&sources[0], to));
        assert!(round > 1 || pages.iter().all(|(_, caught_up)| !caught_up));
    }
    switch(&mut sources, &mut targets);
    let kinds = [keys::DOCUMENT, keys::ROW, keys::CHANGE, keys::SUBSCRIPTION];
    assert!(records(&targets, &kinds) == records(&sources, &kinds));
}

#[test]
fn a_sealed_shard_changes_only_after_an_abort_and_ignores_late_tasks() {
    let mut shard = source(0, u64::MAX);
    shard.apply(task(RESHARD, Task::Begin(u64::MAX)));
    write_one(&mut shard, "a", "{}");
    shard.apply(task(RESHARD, Task::Seal(true)));
    let before = dump(&shard.view);
    let reply = shard.apply(command(9999, vec![unit(vec![put("b", "{}")])]));
    assert_eq!((reply.sealed, reply.ignored), (true, Some(wire::command_reply::Ignored::Reshard(RESHARD))));
    shard.apply(task(RESHARD - 1, Task::Abort(true)));
    assert_eq!(dump(&shard.view), before);

    shard.apply(task(RESHARD, Task::Abort(true)));
    shard.apply(task(RESHARD, Task::Begin(u64::MAX)));
    shard.apply(task(RESHARD, Task::Seal(true)));
    assert!(!write_one(&mut shard, "b", "{}").sealed);
    assert_eq!(shard.header().journal_bytes, 0);
    assert!(dump(&shard.view).iter().all(|(key, _)| key[0] != keys::JOURNAL));
}

#[test]
fn a_shard_is_not_sealed_while_a_transaction_needs_it() {
    let seals = |defect| {
        let (mut shard, txn) = (source(0, u64::MAX), wire::Txn { nonce: 1, expires_ms: 100 });
        shard.apply(task(RESHARD, Task::Begin(u64::MAX)));
        shard.apply(command(
            1,
            vec![wire::Unit { ops: vec![put("a", "{}")], ..step_unit(txn, Kind::Prepare(5)) }],
        ));
        PLANTED.set(defect);
        shard.apply(task(RESHARD, Task::Seal(true)));
        PLANTED.set(None);
        let early = shard.header().is_closed();
        shard.apply(command(1, vec![step_unit(txn, Kind::Resolve(wire::Resolve::default()))]));
        shard.apply(task(RESHARD, Task::Seal(true)));
        (early, shard.header().is_closed())
    };
    assert_eq!(seals(None), (false, true));
    assert_eq!(seals(Some(Defect::ReleaseReserved)), (true, true));
}

#[test]
fn a_full_journal_or_a_seek_ends_the_copy_but_not_the_writes() {
    let mut full = source(0, u64::MAX);
    full.apply(task(RESHARD, Task::Begin(1)));
    write_one(&mut full, "a", "{}");
    let mut rewound = source(0, u64::MAX);
    rewound.apply(task(RESHARD, Task::Begin(u64::MAX)));
    rewound.apply(subscription(5));
    for (mut shard, phase) in [(full, Phase::Overflowed), (rewound, Phase::Rewound)] {
        let bytes = shard.header().journal_bytes;
        shard.apply(task(RESHARD, Task::Seal(true)));
        assert!(!write_one(&mut shard, "b", "{}").sealed);
        assert_eq!((shard.header().phase(), shard.header().journal_bytes), (phase, bytes));
    }
}

#[test]
fn a_split_expires_no_position_of_a_quiet_collection() {
    let mut sources = [(HashRange::ALL, source(0, 2000))];
    let [(_, shard)] = &mut sources;
    let upgrade = wire::Command { format: borough_proto::cluster::format::V6, ..Default::default() };
    shard.apply(upgrade.clone());
    let start = shard.header().end_of(shard.index);
    (0..100).for_each(|_| drop(write_one(shard, "busy", "{}")));
    let mut targets = [(LOW, target()), (HIGH, target())];
    targets.iter_mut().for_each(|(_, to)| drop(to.apply(upgrade.clone())));
    begin(&mut sources);
    switch(&mut sources, &mut targets);
    for (_, to) in &targets {
        let rules = Rules::load(&to.view, &to.header()).unwrap();
        let resumes = |collection: u32| {
            let filter = ChangeFilter { collection: Some(collection), ..Default::default() };
            crate::changes::oldest(&to.header(), &rules, &filter).unwrap().0 <= start
        };
        assert_eq!([1, 2].map(resumes), [false, true]);
    }
}

/// Trimming by position alone would take the whole history of the source with the lower positions first.
#[test]
fn a_merge_of_full_feeds_expires_no_token() {
    let mut sources = [(LOW, source(0, 2000)), (HIGH, source(5000, 2000))];
    for (hashes, shard) in &mut sources {
        (0..100).for_each(|_| drop(write_one(shard, &id_in(*hashes), "{}")));
    }
    let token: Positions =
        sources.iter().map(|(hashes, shard)| (*hashes, shard.header().changes_trimmed)).collect();
    let mut targets = [(HashRange::ALL, target())];
    begin(&mut sources);
    switch(&mut sources, &mut targets);
    let [(_, merged)] = &mut targets;
    (0..10).for_each(|_| drop(write_one(merged, "new", "{}")));
    assert!(feed(merged, HashRange::ALL, token.clone()).is_ok());

    (0..200).for_each(|_| drop(write_one(merged, "new", "{}")));
    assert!(feed(merged, HashRange::ALL, token).is_err());
    assert!(merged.header().changes_bytes < 2500);
    assert_eq!(Rules::load(&merged.view, &merged.header()).unwrap().history, None);
}

#[test]
fn an_id_is_large_only_with_more_than_half_of_the_bytes() {
    let large = |items: &[(&str, usize)]| {
        let (mut shard, body) = (Shard::default(), format!(r#"{{"a":"{}"}}"#, "a".repeat(200_000)));
        for &(id, count) in items {
            (0..count).for_each(|sort| {
                drop(shard.op(1, wire::Op { sort: Some(sort.to_string()), ..put(id, &body) }))
            });
        }
        source::large_id(&shard.view, shard.header().document_bytes, || true).unwrap()
    };
    assert_eq!(large(&[("a", 2), ("big", 10), ("c", 3)]).as_deref(), Some("big"));
    assert_eq!(large(&[("a", 7), ("b", 8), ("c", 7)]), None);
    assert_eq!(large(&[]), None);
}

#[test]
fn a_target_keeps_closed_what_its_sources_have_closed() {
    use crate::maintenance::closed::tests::closed_ids;
    use crate::tests::close;
    let mut sources = [(LOW, source(0, u64::MAX)), (HIGH, source(0, u64::MAX))];
    sources[0].1.apply(close(4, 5));
    begin(&mut sources);
    sources[1].1.apply(close(6, 8));
    let mut targets = [(HashRange::ALL, target())];
    switch(&mut sources, &mut targets);
    assert_eq!(closed_ids(&targets[0].1), [4, 6, 7]);
}

#[test]
fn pages_are_large_on_request_and_in_a_shard_above_the_usual_limit() {
    let (mut shard, body) = (Shard::default(), format!(r#"{{"a":"{}"}}"#, "a".repeat(10_000)));
    (0..100).for_each(|id| drop(shard.op(1, put(&id.to_string(), &body))));
    let records_in_a_page = |gib: u64, bytes: usize| {
        let header = Header { document_bytes: gib << 30, ..shard.header() };
        let reader =
            source::Reader { own: HashRange::ALL, wanted: HashRange::ALL, header, applied: shard.index };
        reader.page(&shard.view, Bytes::new(), bytes).unwrap().0.records.len()
    };
    assert_eq!([4, 16].map(|gib| records_in_a_page(gib, 0)), [7, 53]);
    assert_eq!([4, 16].map(|gib| records_in_a_page(gib, 128 << 10)), [14, 53]);
}
