//! The size limit, age and seeks of a backlog through repeated merges and splits.

use borough_proto::cluster::format;

use super::*;
use crate::subscriptions::tests::peek_afresh;
use crate::subscriptions::{Queue, oldest_ms};

/// Events in each source. Together they are more than one step of a seek handles.
const EVENTS: u64 = 700;

fn at_format_3(mut shard: Shard) -> Shard {
    shard.apply(wire::Command { format: format::V3, ..Default::default() });
    shard
}

fn queue(shard: &Shard) -> Queue {
    Queue::clone(Queues::load(&shard.view).unwrap().get(3).unwrap())
}

/// One event at each time from 1 on in both halves. The positions of one half are all above those of the other.
fn halves() -> Vec<(HashRange, Shard)> {
    let half = |(hashes, first_entry)| {
        let (mut shard, id) = (at_format_3(source(first_entry, u64::MAX)), id_in(hashes));
        (1..=EVENTS).for_each(|time_ms| drop(shard.op(time_ms, put(&id, "{}"))));
        (hashes, shard)
    };
    [(LOW, 0), (HIGH, 5000)].map(half).into()
}

fn reshard(mut sources: Vec<(HashRange, Shard)>, ranges: &[HashRange]) -> Vec<(HashRange, Shard)> {
    for (_, shard) in &mut sources {
        // The tasks of these tests all have the same id.
        let header = Header { reshard: 0, ..shard.header() };
        let changes =
            vec![(Bytes::from_static(&keys::HEADER), Some(prost::Message::encode_to_vec(&header).into()))];
        shard.view.write(borough_node_storage::store::Batch { changes });
    }
    let mut targets: Vec<_> = ranges.iter().map(|&hashes| (hashes, at_format_3(target()))).collect();
    begin(&mut sources);
    switch(&mut sources, &mut targets);
    targets
}

fn merge(sources: Vec<(HashRange, Shard)>) -> Vec<(HashRange, Shard)> {
    reshard(sources, &[HashRange::ALL])
}

fn seek(shard: &mut Shard, seek_ms: u64) {
    let info = queue(shard).info;
    let revision = info.revision + 1;
    let info = wire::SubscriptionInfo { revision, seek_revision: revision, seek_ms, ..info };
    shard.apply(queue_task(QueueTask::Define(info)));
    while queue(shard).is_seeking() {
        shard.apply(queue_task(QueueTask::Seek(true)));
    }
}

#[test]
fn no_merge_or_split_fills_a_backlog_and_the_extra_room_ends_with_its_events() {
    let mut shards = halves();
    let limit = shards.iter().map(|(_, shard)| queue(shard).bytes + 1).max().unwrap();
    let bytes_max = |shard: &Shard| Queues::load(&shard.view).unwrap().bytes_max(&queue(shard), 2 * limit);
    // The last split leaves both backlogs in one shard.
    let almost_all = [HashRange { first: 0, last: 0 }, HashRange { first: 1, last: u64::MAX }];
    for ranges in [&[HashRange::ALL][..], &[LOW, HIGH], &[HashRange::ALL], &almost_all] {
        shards = reshard(shards, ranges);
        assert_eq!(shards.iter().map(|(_, shard)| queue(shard).events).sum::<u64>(), 2 * EVENTS);
        assert!(shards.iter().all(|(_, shard)| queue(shard).bytes < bytes_max(shard)), "{ranges:?}");
    }
    let shard = &mut shards[1].1;
    seek(shard, u64::MAX);
    assert_eq!(bytes_max(shard), limit);
}

#[test]
fn seeks_and_the_oldest_time_are_exact_after_merges() {
    let (_, shard) = &mut merge(reshard(merge(halves()), &[LOW, HIGH]))[0];
    let oldest = |shard: &Shard| {
        let found = peek_afresh(&shard.view, &queue(shard), &wire::Pull::default(), 0).unwrap().oldest_ms;
        assert_eq!(found, oldest_ms(&shard.view, &queue(shard)).unwrap());
        found
    };
    for time_ms in [20, 600, 1] {
        seek(shard, time_ms);
        assert_eq!((queue(shard).events, oldest(shard)), (2 * (EVENTS + 1 - time_ms), Some(time_ms)));
    }
    // Workers get the half with the lower positions first.
    for (max, expected) in [(300, 1), (500, 101)] {
        let pull = wire::Pull { max, bytes_max: u64::MAX, lease_ms: 50 };
        let leases = shard.apply(queue_task(QueueTask::Pull(pull))).units.remove(0).leases.unwrap().leases;
        shard.apply(queue_task(QueueTask::Update(wire::UpdateLeases { leases, ..Default::default() })));
        assert_eq!(oldest(shard), Some(expected));
    }
}

#[test]
fn delayed_jobs_can_be_cancelled_and_fall_due_after_merges_and_splits() {
    let half = |(hashes, first_entry)| {
        let mut shard = at_format_3(source(first_entry, u64::MAX));
        let info =
            wire::SubscriptionInfo { revision: 4, not_before: Some("at".to_owned()), ..queue(&shard).info };
        shard.apply(queue_task(QueueTask::Define(info)));
        shard.op(1, put(&id_in(hashes), r#"{"at":"1970-01-01T00:00:05Z"}"#));
        (hashes, shard)
    };
    let mut shards = reshard(merge([(LOW, 0), (HIGH, 5000)].map(half).into()), &[LOW, HIGH]);
    shards[0].1.op(2, crate::tests::delete(&id_in(LOW)));
    assert_eq!(queue(&shards[0].1).bytes, 0);
    for (stamp_ms, expected) in [(4999, (0, 1)), (5000, (1, 0))] {
        let shard = &mut shards[1].1;
        shard.apply(wire::Command { stamp_ms, ..queue_task(QueueTask::Release(Default::default())) });
        assert_eq!((queue(shard).events, queue(shard).waiting), expected);
    }
}

#[test]
fn a_wide_shard_leases_more_events_and_its_halves_keep_those_leases() {
    let with_factor = |shard: &mut Shard, factor| {
        let limits = Some(wire::ChangeLimits { bytes_max: u64::MAX, held_bytes_max: u64::MAX, factor });
        let task = wire::ChangeTask { limits, ..Default::default() };
        shard.apply(wire::Command { change_task: Some(Box::new(task)), ..Default::default() });
    };
    let pull = wire::Pull { max: 1000, bytes_max: u64::MAX, lease_ms: 50 };
    let lease = |shard: &mut Shard| {
        shard.apply(queue_task(QueueTask::Pull(pull))).units.remove(0).leases.unwrap().leases.len()
    };
    let filled = |factor| {
        let mut shard = at_format_3(source(0, u64::MAX));
        with_factor(&mut shard, factor);
        for id in (0_u32..).map(|n| n.to_string()).filter(|id| LOW.contains(hash_id(id))).take(2100) {
            shard.op(1, put(&id, "{}"));
        }
        let leased = [(); 3].map(|()| lease(&mut shard));
        (shard, leased)
    };
    assert_eq!(filled(0).1, [1000, 0, 0]);
    let (wide, leased) = filled(2);
    assert_eq!(leased, [1000, 1000, 0]);

    let (_, low) = &mut reshard(vec![(HashRange::ALL, wide)], &[LOW, HIGH])[0];
    assert_eq!(
        Rules::load(&low.view, &low.header()).unwrap().limit_factor(),
        2,
        "until its leader lowers it"
    );
    with_factor(low, 1);
    low.op(1, put(&id_in(LOW), "{}"));
    assert_eq!(peek_afresh(&low.view, &queue(low), &pull, 1).unwrap().leased, 2000);
}
