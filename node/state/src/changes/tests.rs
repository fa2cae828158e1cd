//! Change records over random logs: replay, paging, retention and holds.

use std::collections::BTreeMap;

use borough_proto::cluster::format;
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::wire::hold_change::Action;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{ChangeFilter, ChangeTask, Images};
use proptest::prelude::*;

use super::*;
use crate::Header;
use crate::tests::{
    MemoryView, Shard, apply_group, command, delete, dump, log_strategy, merge, put, ttl, unit,
};
use crate::txn::step_unit;

fn task(stamp_ms: u64, task: ChangeTask) -> wire::Command {
    wire::Command { stamp_ms, change_task: Some(Box::new(task)), ..Default::default() }
}

fn settings(version: u64, collections: &[u32], images: Images) -> wire::Command {
    let collections = collections.iter().map(|&id| (id, images.into())).collect();
    task(
        0,
        ChangeTask { settings: Some(wire::ChangeSettings { version, collections }), ..Default::default() },
    )
}

fn limits(bytes_max: u64, held_bytes_max: u64) -> wire::Command {
    task(
        0,
        ChangeTask {
            limits: Some(wire::ChangeLimits { bytes_max, held_bytes_max, factor: 0 }),
            ..Default::default()
        },
    )
}

fn hold(action: Action, position: u64) -> wire::Command {
    let (name, record_all) = ("backup".to_owned(), action == Action::Create);
    let hold = wire::HoldChange { name, action: action.into(), ttl_ms: 10_000, position, record_all };
    task(0, ChangeTask { hold: Some(hold), ..Default::default() })
}

fn shard_after(log: impl IntoIterator<Item = wire::Command>) -> Shard {
    let mut shard = Shard::default();
    log.into_iter().for_each(|command| drop(shard.apply(command)));
    shard
}

/// What a leader does at `time_ms`.
fn trim(shard: &mut Shard, time_ms: u64, before_ms: u64) {
    while is_trim_due(
        &shard.view,
        Header { time_ms, ..shard.header() },
        Rules::load(&shard.view, &shard.header()).unwrap(),
        before_ms,
    )
    .unwrap()
    {
        shard.apply(task(time_ms, ChangeTask { trim_before_ms: Some(before_ms), ..Default::default() }));
    }
}

fn end(shard: &Shard) -> u64 {
    shard.header().end_of(shard.index)
}

fn query(after: u64, limit: u32, filter: ChangeFilter) -> Query {
    let read = wire::ReadChanges { filter: Some(filter), limit, limit_bytes: u32::MAX, ..Default::default() };
    Query { after: Positions::uniform(after), ..Query::new(HashRange::ALL, read).unwrap() }
}

fn everything() -> ChangeFilter {
    ChangeFilter { all: true, ..Default::default() }
}

/// Reads pages to the end, and moves the query along.
fn follow(shard: &Shard, query: &mut Query) -> Result<Vec<ChangeRecord>, Unreadable> {
    let (rules, mut records) = (Rules::load(&shard.view, &shard.header()).unwrap(), Vec::new());
    loop {
        query.check(&shard.header(), &rules, end(shard))?;
        let reserved = read_reserve(&shard.view, &shard.header(), &rules, query, end(shard)).unwrap();
        let page = reserved.unwrap_or_else(|| read_page(&shard.view, &rules, query, end(shard)).unwrap());
        if let Some(last) = page.records.last().filter(|last| !last.ends_unit) {
            assert_eq!(page.records[0].unit, last.unit, "only a unit that fills the page is split");
        }
        records.extend(page.records);
        query.after.advance(query.range, page.position);
        if !page.more {
            return Ok(records);
        }
    }
}

fn read(shard: &Shard, collection: u32, after: u64) -> Result<Vec<ChangeRecord>, Unreadable> {
    follow(shard, &mut query(after, 100, ChangeFilter { collection: Some(collection), ..Default::default() }))
}

fn stored(shard: &Shard, prefix: u8) -> BTreeMap<Bytes, Bytes> {
    dump(&shard.view).into_iter().filter(|(key, _)| key[0] == prefix).collect()
}

fn step(nonce: u64, kind: Kind, ops: Vec<wire::Op>) -> wire::Unit {
    wire::Unit { ops, ..step_unit(wire::Txn { nonce, expires_ms: u64::MAX }, kind) }
}

/// `setup`, then a random log in which some units are prepared, and are committed or aborted a few entries later.
fn logs(setup: Vec<wire::Command>) -> impl Strategy<Value = Vec<wire::Command>> {
    (log_strategy(40), prop::collection::vec(0..10_u8, 40)).prop_map(move |(commands, choices)| {
        let (mut log, mut resolves) = (setup.clone(), Vec::new());
        for (mut next, choice) in commands.into_iter().zip(choices) {
            let entry = log.len() as u64 + 1;
            if let Some(taken) = next.units.pop_if(|_| choice < 3) {
                log.push(command(next.stamp_ms, vec![step(entry, Kind::Prepare(0), taken.ops)]));
                resolves.push(step(
                    entry,
                    Kind::Resolve(wire::Resolve { commit: choice > 0, entry }),
                    vec![],
                ));
            } else if choice > 5 {
                log.push(command(next.stamp_ms, std::mem::take(&mut resolves)));
            }
            log.push(next);
        }
        log
    })
}

fn recording(bytes_max: u64) -> Vec<wire::Command> {
    vec![limits(bytes_max, bytes_max.saturating_mul(2)), settings(1, &[1, 2], Images::Both)]
}

fn holding(bytes_max: u64) -> Vec<wire::Command> {
    [recording(bytes_max), vec![hold(Action::Create, 0)]].concat()
}

/// Applies a record to a copy, which must hold exactly what the record says it replaces.
fn replay(copy: &mut BTreeMap<Bytes, Bytes>, record: ChangeRecord) {
    let (key, kind) =
        (keys::document_key(record.collection, &record.id, record.sort.as_deref()), record.kind());
    let held = copy.remove(&key).map(|held| Record::decode(&held).unwrap());
    assert_eq!(record.before_version, held.as_ref().map_or(0, |held| held.version));
    assert_eq!(record.before, held.as_ref().map(|held| held.body.clone()));
    assert!(record.before_version < record.version && record.version <= record.position);
    assert!(held.is_some() || kind == ChangeKind::Created);
    if matches!(kind, ChangeKind::Created | ChangeKind::Expired) {
        assert!(held.is_none_or(|held| !held.is_visible(record.stamp_ms)));
    }
    assert_eq!(record.after.is_none(), kind.is_removal());
    let ChangeRecord { flags, version, expires_ms, after, .. } = record;
    copy.extend(after.map(|body| (key, Record { flags, version, expires_ms, body }.encode())));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn replaying_the_feed_gives_the_state_after_every_entry(log in logs(holding(u64::MAX)), limit in 1..4_u32) {
        let (mut shard, mut copy) = (Shard::default(), BTreeMap::new());
        let half = |index| Query { range: HashRange::slice(index, 2).unwrap(), ..query(0, limit, ChangeFilter::default()) };
        let mut halves = [half(0), half(1)];
        for command in log {
            shard.apply(command);
            for query in &mut halves {
                follow(&shard, query).unwrap().into_iter().for_each(|record| replay(&mut copy, record));
            }
            assert_eq!(copy, stored(&shard, keys::DOCUMENT));
        }
    }

    #[test]
    fn page_sizes_do_not_change_what_is_read(log in logs(holding(u64::MAX)), limit in 1..6_u32, middle in 3..20_u64) {
        let shard = shard_after(log);
        let start = shard.header().end_of(3);
        let whole = follow(&shard, &mut query(start, 1000, everything())).unwrap();
        assert_eq!(whole.len(), stored(&shard, keys::CHANGE).len());
        let through = Positions::uniform(shard.header().end_of(middle));
        let mut paged = Query { through, ..query(start, limit, everything()) };
        let mut records = follow(&shard, &mut paged).unwrap();
        assert!(records.iter().all(|record| record.position <= paged.through.at(0)));
        paged.through = Positions::uniform(u64::MAX);
        records.extend(follow(&shard, &mut paged).unwrap());
        assert_eq!(records, whole);
        for (key, value) in stored(&shard, keys::IDEMPOTENCY) {
            assert_eq!(whole.iter().rfind(|record| record.key == key).unwrap().after, Some(value));
        }
    }

    #[test]
    fn a_position_expires_exactly_when_a_later_record_is_gone(log in logs(recording(500)), before_ms in 0..600_u64) {
        let complete = shard_after(recording(u64::MAX).into_iter().chain(log[2..].iter().cloned()));
        let mut shard = shard_after(log);
        trim(&mut shard, 5000, before_ms);
        let read = |shard, after| follow(shard, &mut query(after, 100, ChangeFilter::default()));
        let (all, kept) = (read(&complete, 0).unwrap(), stored(&shard, keys::CHANGE).len());
        assert!(all[all.len() - kept..].iter().all(|record| record.stamp_ms >= before_ms));
        for after in all.iter().flat_map(|record| [record.position - 1, record.position]) {
            let later: Vec<_> = all.iter().filter(|record| record.position > after).cloned().collect();
            assert_eq!(read(&shard, after).ok(), (later.len() <= kept).then_some(later));
        }
    }

    #[test]
    fn an_abandoned_hold_costs_bounded_space_for_a_bounded_time(log in logs(holding(320))) {
        let mut shard = Shard::default();
        for command in &log {
            shard.apply(command.clone());
            let bytes: usize = stored(&shard, keys::CHANGE).iter().map(|(key, value)| key.len() + value.len()).sum();
            assert_eq!(shard.header().changes_bytes, bytes as u64);
            assert!(bytes <= 640 + 320 / 16, "{bytes}");
        }
        let (grouped, entries) = (MemoryView::default(), (1..).zip(log).collect::<Vec<_>>());
        for group in entries.chunks(7) {
            apply_group(&grouped, &|batch| grouped.write(batch), group);
        }
        assert_eq!(dump(&grouped), dump(&shard.view), "batching and restarts change no byte");
        trim(&mut shard, 10_000, 0);
        assert!(shard.header().changes_bytes <= 320 && holds(&shard.view).unwrap().is_empty());
        assert_eq!(Rules::load(&shard.view, &shard.header()).unwrap().all, None);
    }
}

#[test]
fn a_hold_keeps_records_until_it_moves_or_overflows() {
    let mut shard = shard_after([limits(100, 2000), hold(Action::Create, 0)]);
    let start = end(&shard);
    let count =
        |shard: &Shard, after| follow(shard, &mut query(after, 9, everything())).ok().map(|all| all.len());
    let versions: Vec<_> = (0..20).map(|_| shard.op(1, put("a", "{}")).version).collect();
    shard.apply(hold(Action::Create, 0));
    trim(&mut shard, 5000, 5000);
    assert_eq!(count(&shard, start), Some(20));
    assert_eq!(read(&shard, 1, start), Err(Unreadable::NotRecorded));
    shard.apply(hold(Action::Renew, versions[9]));
    shard.apply(hold(Action::Renew, versions[0]));
    trim(&mut shard, 5000, 0);
    assert_eq!((count(&shard, versions[8]), count(&shard, versions[9])), (None, Some(10)));
    (0..100).for_each(|_| drop(shard.op(1, put("a", "{}"))));
    assert_eq!(count(&shard, versions[9]), None);
    shard.apply(hold(Action::Renew, 0));
    trim(&mut shard, 5000, 0);
    shard.op(1, put("a", "{}"));
    assert!(stored(&shard, keys::CHANGE).is_empty() && stored(&shard, keys::HOLD).is_empty());
}

#[test]
fn a_pause_in_recording_expires_positions_and_a_change_of_images_does_not() {
    let mut shard = shard_after([settings(1, &[1], Images::None)]);
    let start = end(&shard);
    shard.op(1, put("a", "{}"));
    shard.apply(settings(3, &[1], Images::After));
    shard.apply(settings(2, &[], Images::None));
    shard.op(1, put("a", "{}"));
    let images = read(&shard, 1, start).unwrap().into_iter().map(|record| (record.before, record.after));
    assert_eq!(images.collect::<Vec<_>>(), [(None, None), (None, Some("{}".into()))]);
    shard.apply(settings(4, &[], Images::None));
    assert_eq!(read(&shard, 1, start), Err(Unreadable::NotRecorded));
    shard.op(7, put("a", "{}"));
    shard.apply(settings(5, &[1], Images::None));
    assert_eq!(read(&shard, 1, start), Err(Unreadable::Expired { oldest_ms: 7 }));
    assert_eq!(read(&shard, 1, end(&shard)), Ok(vec![]));
    assert!(
        read(&shard, 1, end(&shard) + 1).is_err(),
        "a replica never serves a position that it has not reached"
    );
}

#[test]
fn a_commit_records_net_changes_as_the_prepare_saw_them() {
    let mut shard = Shard::default();
    let existing = vec![ttl(put("a", "{}"), 10), put("b", "{}"), ttl(put("c", "{}"), 1), put("d", "{}")];
    shard.apply(command(1, vec![unit(existing)]));
    let ops =
        vec![merge("a", "{}"), delete("b"), put("b", "{}"), put("c", "{}"), merge("c", "{}"), delete("d")];
    shard.apply(command(
        5,
        vec![step(9, Kind::Prepare(0), [ops, vec![put("e", "{}"), delete("e")]].concat())],
    ));
    shard.apply(settings(1, &[1], Images::Both));
    let start = end(&shard);
    shard.apply(command(50, vec![step(9, Kind::Resolve(wire::Resolve { commit: true, entry: 2 }), vec![])]));
    let mut records = read(&shard, 1, start).unwrap();
    assert!(records.iter().all(|record| record.transaction == Some(9)));
    assert!(records.iter().map(|record| record.ends_unit).eq([false, false, false, true]));
    records.sort_by_key(|record| record.id.clone());
    let kinds: Vec<_> = records.iter().flat_map(ChangeRecord::events).map(|event| event.kind).collect();
    use ChangeKind::{Created, Deleted, Expired, Merged, Replaced};
    assert_eq!(kinds, [Merged, Replaced, Expired, Created, Deleted]);
}

#[test]
fn a_page_never_ends_between_records_of_one_position() {
    let mut shard = shard_after([hold(Action::Create, 0)]);
    let start = end(&shard);
    let idempotency = Some(wire::Idempotency { key: "k".to_owned(), ..Default::default() });
    shard.apply(command(1, vec![wire::Unit { idempotency, ..unit(vec![put("a", "{}")]) }]));
    for (planted, count) in [(Some(Defect::EndPageAnywhere), 1), (None, 2)] {
        defect::PLANTED.set(planted);
        assert_eq!(follow(&shard, &mut query(start, 1, everything())).unwrap().len(), count);
    }
}

#[test]
fn a_page_skips_a_bounded_amount_of_other_changes() {
    let mut shard = shard_after(recording(u64::MAX));
    let large = put("other", &format!(r#"{{"a":"{}"}}"#, "x".repeat(1_000_000)));
    (0..6).for_each(|_| drop(shard.op(1, large.clone())));
    shard.op(1, put("wanted", "{}"));
    let mut query =
        query(0, 100, ChangeFilter { partition: Some("wanted".to_owned()), ..Default::default() });
    let rules = Rules::load(&shard.view, &shard.header()).unwrap();
    let page = read_page(&shard.view, &rules, &query, end(&shard)).unwrap();
    assert!(page.more && page.records.is_empty());
    assert_eq!(follow(&shard, &mut query).unwrap().len(), 1);
}

fn upgrade() -> wire::Command {
    wire::Command { format: format::V3, ..Default::default() }
}

#[test]
fn a_busy_collection_does_not_trim_the_share_of_a_quiet_one() {
    const LIMIT: u64 = 20_000;
    let mut shard = shard_after([recording(LIMIT), vec![upgrade()]].concat());
    let (start, body) = (end(&shard), format!(r#"{{"a":"{}"}}"#, "x".repeat(400)));
    let quiet = |id: usize| wire::Op { collection: 2, ..put(&id.to_string(), "{}") };
    let round = |shard: &mut Shard, id: usize| {
        shard.apply(command(10, vec![unit(vec![quiet(id), quiet(id + 1000)])]));
        (0..10).for_each(|_| drop(shard.op(10, put("busy", &body))));
        let reserved = Rules::load(&shard.view, &shard.header()).unwrap().reserved_bytes();
        assert!(shard.header().changes_bytes + reserved <= LIMIT + LIMIT / 8);
    };
    (0..20).for_each(|id| round(&mut shard, id));
    assert!(read(&shard, 1, start).is_err());
    assert_eq!(read(&shard, 2, start).unwrap().len(), 40);
    assert!(
        follow(&shard, &mut query(start, 100, ChangeFilter::default())).is_err(),
        "it lacks the busy one"
    );
    let middle = end(&shard);
    (20..200).for_each(|id| round(&mut shard, id));
    assert!(read(&shard, 2, middle).is_err(), "a share has its limit too");
    trim(&mut shard, 1000, 500);
    assert!(stored(&shard, keys::RESERVED_CHANGE).is_empty() && stored(&shard, keys::CHANGE).is_empty());
}

#[test]
fn from_format_6_a_position_expires_only_with_a_record_of_its_own_collection() {
    for (format, resumes) in [(format::V5, false), (format::V6, true)] {
        let upgrade = wire::Command { format, ..Default::default() };
        let mut shard = shard_after([recording(u64::MAX), vec![upgrade]].concat());
        let start = end(&shard);
        shard.op(10, put("quiet", "{}"));
        let seen = end(&shard);
        shard.op(20, wire::Op { collection: 2, ..put("busy", "{}") });
        trim(&mut shard, 1000, 500);
        assert!(stored(&shard, keys::CHANGE).is_empty());
        shard.op(1000, put("late", "{}"));
        assert_eq!(read(&shard, 1, seen).ok().map(|records| records.len()), resumes.then_some(1));
        assert!(read(&shard, 1, start).is_err() && read(&shard, 2, seen).is_err());
        assert!(follow(&shard, &mut query(seen, 100, ChangeFilter::default())).is_err());
    }
}

proptest! {
    #[test]
    fn a_shared_limit_loses_no_record_silently(
        log in prop_oneof![Just(format::V3), Just(format::V6)].prop_flat_map(|format| {
            logs([recording(600), vec![wire::Command { format, ..Default::default() }]].concat())
        }),
        before_ms in 0..200_u64,
    ) {
        let mut shard = shard_after(log.clone());
        let whole = shard_after([limits(u64::MAX, u64::MAX)].into_iter().chain(log.into_iter().skip(1)));
        for before_ms in [0, before_ms] {
            trim(&mut shard, 0, before_ms);
            let rules = Rules::load(&shard.view, &shard.header()).unwrap();
            for collection in [1, 2] {
                let filter = ChangeFilter { collection: Some(collection), ..Default::default() };
                let (after, _) = oldest(&shard.header(), &rules, &filter).unwrap();
                let positions = |shard| read(shard, collection, after).unwrap().into_iter().map(|record| record.position);
                prop_assert!(positions(&shard).eq(positions(&whole)));
            }
            let reserved = stored(&shard, keys::RESERVED_CHANGE);
            let bytes = reserved.iter().map(|(key, value)| (keys::unscoped(key).len() + value.len()) as u64);
            prop_assert_eq!(bytes.sum::<u64>(), rules.reserved_bytes());
        }
    }
}

fn recording_in_format_6(bytes_max: u64) -> Vec<wire::Command> {
    [recording(bytes_max), vec![wire::Command { format: format::V6, ..Default::default() }]].concat()
}

/// The positions that the watcher of `id` gets, or `None` if its position has expired.
fn watch_id(shard: &Shard, id: &str, after: u64) -> Option<Vec<u64>> {
    let filter = ChangeFilter { partition: Some(id.to_owned()), ..Default::default() };
    let records = follow(shard, &mut query(after, 100, filter)).ok()?;
    Some(records.iter().map(|record| record.position).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_position_of_an_id_expires_only_with_a_record_of_that_id(
        log in logs(recording_in_format_6(600)),
        before_ms in 0..200_u64,
    ) {
        let mut shard = shard_after(log.clone());
        let whole = shard_after([limits(u64::MAX, u64::MAX)].into_iter().chain(log.into_iter().skip(1)));
        trim(&mut shard, 0, before_ms);
        for record in follow(&whole, &mut query(0, 100, ChangeFilter::default())).unwrap() {
            for after in [record.position - 1, record.position] {
                let later = watch_id(&whole, &record.id, after).unwrap();
                let is_kept = later.iter().all(|&position| position > shard.header().changes_trimmed);
                prop_assert_eq!(watch_id(&shard, &record.id, after), is_kept.then_some(later));
            }
        }
    }
}

#[test]
fn a_quiet_id_resumes_until_too_many_other_ids_have_lost_records() {
    let mut shard = shard_after(recording_in_format_6(u64::MAX));
    let start = end(&shard);
    shard.op(1, put("gone", "{}"));
    let created = end(&shard);
    shard.op(1, delete("gone"));
    (1..lost_ids::IDS_MAX).for_each(|id| drop(shard.op(1, put(&id.to_string(), "{}"))));
    trim(&mut shard, 1000, 500);
    assert_eq!(watch_id(&shard, "quiet", start), Some(vec![]));
    assert_eq!(watch_id(&shard, "gone", created), None);

    let later = end(&shard);
    shard.op(1000, put("one more", "{}"));
    trim(&mut shard, 2000, 1500);
    assert_eq!(watch_id(&shard, "quiet", start), None, "it may be the id that was forgotten");
    assert_eq!(watch_id(&shard, "gone", created), None);
    assert_eq!(watch_id(&shard, "quiet", later), Some(vec![]));
}

#[test]
fn writes_that_trim_keep_the_notes_small() {
    let mut shard = shard_after(recording_in_format_6(600));
    let start = end(&shard);
    (0..100).for_each(|_| drop(shard.op(1, put("busy", "{}"))));
    assert_eq!(["quiet", "busy"].map(|id| watch_id(&shard, id, start)), [Some(vec![]), None]);
    (0..500).for_each(|id| drop(shard.op(1, put(&id.to_string(), "{}"))));
    assert_eq!(watch_id(&shard, "0", start), None);
    let rules = Rules::load(&shard.view, &shard.header()).unwrap();
    assert!(rules.encoded_len() < 400, "{rules:?}");
}

#[test]
fn an_entry_trims_more_records_than_it_keeps_in_memory() {
    let (mut shard, large) = (Shard::default(), format!(r#"{{"x":"{}"}}"#, "x".repeat(600_000)));
    shard.apply(settings(1, &[1], Images::Both));
    shard.apply(limits(1 << 20, 1 << 20));
    shard.apply(command(1, (0..6).map(|id| unit(vec![put(&id.to_string(), &large)])).collect()));
    let kept = dump(&shard.view).into_iter().filter(|(key, _)| key[0] == keys::CHANGE);
    let sizes: Vec<_> = kept.map(|(key, value)| bytes_u64(key.len() + value.len())).collect();
    assert_eq!(sizes, [shard.header().changes_bytes]);
}
