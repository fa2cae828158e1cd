//! Through any series of splits and merges, a watcher's token expires only if the watcher has missed a change.

use borough_proto::cluster::format;

use super::*;
use crate::changes::record_key;

type Shards = Vec<(HashRange, Shard)>;

/// A source whose log is `ahead` of others' logs.
fn upgraded(ahead: u64) -> Shard {
    in_format(format::V6, source(ahead, 300))
}

/// Replaces `sources`, which may have been targets, with shards for these `ranges`.
pub(super) fn reshard(mut sources: Shards, ranges: &[HashRange]) -> Shards {
    for (_, shard) in &mut sources {
        shard.apply(task(RESHARD + 1, Task::Begin(u64::MAX)));
        shard.apply(task(RESHARD + 1, Task::Seal(true)));
    }
    let mut targets: Shards = ranges.iter().map(|&hashes| (hashes, target())).collect();
    switch(&mut sources, &mut targets);
    targets
}

fn trim_all(shard: &mut Shard) {
    trim(shard, u64::MAX);
}

pub(super) fn trim(shard: &mut Shard, before_ms: u64) {
    let task = wire::ChangeTask { trim_before_ms: Some(before_ms), ..Default::default() };
    shard.apply(wire::Command { change_task: Some(Box::new(task)), ..Default::default() });
}

pub(super) fn token(shards: &[(HashRange, Shard)]) -> Positions {
    shards.iter().map(|(hashes, shard)| (*hashes, shard.header().end_of(shard.index))).collect()
}

/// The keys of the records that a watcher gets, in their order as keys, or `None` if its token has expired.
pub(super) fn watch(
    shards: &[(HashRange, Shard)],
    filter: &ChangeFilter,
    after: &Positions,
) -> Option<Vec<Bytes>> {
    let wanted = filter.partition.as_deref().map_or(HashRange::ALL, HashRange::of_id);
    let mut found = Vec::new();
    for (hashes, shard) in shards {
        let Some(range) = hashes.intersect(wanted) else { continue };
        let records = filtered_feed(shard, range, after.clone(), filter).ok()?;
        found.extend(records.iter().map(|record| record_key(record.position, record.id_hash())));
    }
    found.sort();
    Some(found)
}

pub(super) fn of_collection(collection: u32) -> ChangeFilter {
    ChangeFilter { collection: Some(collection), ..Default::default() }
}

fn of_id(id: &str) -> ChangeFilter {
    ChangeFilter { partition: Some(id.to_owned()), ..Default::default() }
}

#[derive(Debug, Clone)]
enum Action {
    Write { collection: u32, id: usize, deletes: bool },
    Trim { shard: usize },
    Reshard,
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    // Collection 2 is quiet, so its records reach a reserve.
    let collection = prop_oneof![5 => Just(1_u32), 1 => Just(2_u32)];
    let write = (collection, 0..4_usize, prop::bool::weighted(0.2))
        .prop_map(|(collection, id, deletes)| Action::Write { collection, id, deletes });
    let trim = (0..2_usize).prop_map(|shard| Action::Trim { shard });
    prop::collection::vec(prop_oneof![10 => write, 1 => trim, 1 => Just(Action::Reshard)], 1..50)
}

struct Written {
    collection: u32,
    id: String,
    position: u64,
}

/// The second shard's log is `ahead` of the first one's.
fn check_tokens(format: u32, ahead: u64, actions: Vec<Action>) -> Result<(), TestCaseError> {
    let ids = two_ids_in_each_half();
    let filters: Vec<_> = ids.iter().map(|id| of_id(id)).chain([1, 2].map(of_collection)).collect();
    let mut shards = vec![(LOW, in_format(format, upgraded(0))), (HIGH, in_format(format, upgraded(ahead)))];
    let (mut tokens, mut written) = (vec![token(&shards)], Vec::<Written>::new());
    for action in actions {
        match action {
            Action::Write { collection, id, deletes } => {
                let id = &ids[id];
                let shard = owner(&mut shards, id);
                let (op, before) =
                    (if deletes { delete(id) } else { put(id, "{}") }, shard.header().changes_last);
                shard.op(1, wire::Op { collection, ..op });
                let position = shard.header().changes_last;
                written.extend((position > before).then(|| Written { collection, id: id.clone(), position }));
            }
            Action::Trim { shard } => shards.iter_mut().skip(shard).for_each(|(_, shard)| trim_all(shard)),
            Action::Reshard => {
                let watches =
                    || filters.iter().flat_map(|filter| tokens.iter().map(move |after| (filter, after)));
                let before: Vec<_> = watches().map(|(filter, after)| watch(&shards, filter, after)).collect();
                let ranges = if shards.len() == 1 { &[LOW, HIGH][..] } else { &[HashRange::ALL] };
                shards = reshard(shards, ranges);
                for ((filter, after), found) in watches().zip(before) {
                    if format == format::V7 && found.is_some() {
                        prop_assert_eq!(
                            watch(&shards, filter, after),
                            found,
                            "{:?} after {:?}",
                            filter,
                            after
                        );
                    }
                }
            }
        }
        for own in shards.chunks(1) {
            let reserved = records(own, &[keys::RESERVED_CHANGE]);
            let bytes = reserved.iter().map(|(key, value)| (keys::unscoped(key).len() + value.len()) as u64);
            prop_assert_eq!(bytes.sum::<u64>(), rules(&own[0].1).reserved_bytes());
        }
        tokens.push(token(&shards));
    }
    let log = records(&shards, &[keys::CHANGE]);
    for filter in filters {
        for after in &tokens {
            let mut unread: Vec<Bytes> = written
                .iter()
                .filter(|change| {
                    filter.collection == Some(change.collection)
                        || filter.partition.as_ref() == Some(&change.id)
                })
                .filter(|change| change.position > after.at(hash_id(&change.id)))
                .map(|change| record_key(change.position, hash_id(&change.id)))
                .collect();
            unread.sort();
            match watch(&shards, &filter, after) {
                Some(found) => prop_assert_eq!(found, unread, "{:?} after {:?}", filter, after),
                None => prop_assert!(
                    unread.iter().any(|key| !log.contains_key(key)),
                    "{:?} after {:?}",
                    filter,
                    after
                ),
            }
        }
    }
    shards.iter_mut().for_each(|(_, shard)| trim_all(shard));
    prop_assert!(records(&shards, &[keys::RESERVED_CHANGE]).is_empty());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_token_expires_only_with_a_change_that_its_watcher_has_missed(
        format in prop_oneof![Just(format::V6), Just(format::V7)],
        ahead in prop_oneof![Just(0_u64), Just(1000)],
        actions in actions(),
    ) {
        check_tokens(format, ahead, actions)?;
    }
}

#[test]
fn a_merge_hides_no_pause_in_recording() {
    let mut shards = vec![(LOW, upgraded(0)), (HIGH, upgraded(1000))];
    let before = token(&shards);
    for (version, recorded) in [(2, vec![1_u32]), (3, vec![1, 2])] {
        let collections = recorded.into_iter().map(|id| (id, Images::After.into())).collect();
        let task = wire::ChangeTask {
            settings: Some(wire::ChangeSettings { version, collections }),
            ..Default::default()
        };
        shards[1].1.apply(wire::Command { change_task: Some(Box::new(task)), ..Default::default() });
    }
    let after = token(&shards);
    let mut shards = reshard(shards, &[HashRange::ALL]);
    write_one(&mut shards[0].1, "busy", "{}");
    trim_all(&mut shards[0].1);
    assert_eq!([before, after].map(|token| watch(&shards, &of_collection(2), &token)), [None, Some(vec![])]);
}

#[test]
fn a_shard_forgets_the_losses_of_too_many_merges() {
    let slice = |index: u32| HashRange::slice(index, 20).unwrap();
    let (mut shards, mut resumes) = (vec![(LOW, upgraded(0))], Vec::new());
    let first = token(&shards);
    for index in 10..19 {
        shards.push((slice(index), upgraded(0)));
        shards = reshard(shards, &[HashRange { first: 0, last: slice(index).last }]);
        write_one(&mut shards[0].1, &id_in(LOW), "{}");
        trim_all(&mut shards[0].1);
        resumes.push(filtered_feed(&shards[0].1, LOW, first.clone(), &of_collection(2)).is_ok());
    }
    assert_eq!(resumes, [true, true, true, true, true, true, true, true, false]);
}
