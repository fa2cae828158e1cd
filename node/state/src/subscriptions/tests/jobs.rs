//! Delayed jobs: what replaces and cancels them, and that backups and replicas agree on them.

mod restored;

use borough_node_storage::store::{Engine as _, MemoryEngine, SpaceId};
use borough_proto::rest::http_api::format_time;

use super::*;
use crate::revive::Seed;
use crate::tests::{check, merge};
use crate::txn::step_unit;

fn job(id: &str, due_ms: u64) -> wire::Op {
    put(id, &format!(r#"{{"runAt":"{}"}}"#, format_time(due_ms)))
}

impl World {
    fn with_jobs(kinds: &[wire::ChangeKind]) -> Self {
        Self::with_jobs_at(format::V4, kinds)
    }

    fn with_jobs_at(format: u32, kinds: &[wire::ChangeKind]) -> Self {
        let mut world = Self { format, ..Self::new() };
        world.redefine(|info| {
            info.not_before = Some("runAt".to_owned());
            info.kinds = kinds.iter().map(|&kind| kind.into()).collect();
        });
        world
    }

    fn redefine(&mut self, edit: impl FnOnce(&mut wire::SubscriptionInfo)) {
        let mut info = self.queue().info.clone();
        info.revision += 1;
        edit(&mut info);
        self.run(Task::Define(info));
    }

    fn set(&mut self, op: wire::Op) {
        self.apply(command(0, vec![unit(vec![op])]));
    }

    /// What a leader and a worker do at `now_ms`. Leases last 10 ms.
    fn take_at(&mut self, now_ms: u64) -> Vec<wire::Lease> {
        self.now_ms = now_ms;
        let cancelled = peek_afresh(&self.shard.view, &self.queue(), &pull(1000), now_ms).unwrap().cancelled;
        self.run(Task::Release(wire::ReleaseJobs { cancelled }));
        let leases = self.run(Task::Pull(pull(1000))).leases;
        self.check_jobs();
        leases
    }

    /// The ids that a worker gets and acknowledges at `now_ms`.
    fn work_at(&mut self, now_ms: u64) -> Vec<String> {
        let leases = self.take_at(now_ms);
        let found = records(&self.shard.view, ID, &leases).unwrap();
        assert!(self.end(&leases, None).iter().all(|&accepted| accepted));
        found.into_iter().map(|record| record.id).collect()
    }

    /// Acknowledges the leases, or gives them back with a delay.
    fn end(&mut self, leases: &[wire::Lease], delay_ms: Option<u64>) -> Vec<bool> {
        let update = wire::UpdateLeases {
            leases: leases.to_vec(),
            extend_ms: delay_ms.map(|_| 0),
            delay_ms,
            unstarted: false,
        };
        self.run(Task::Update(update)).accepted
    }

    fn give_back_unstarted(&mut self, leases: &[wire::Lease], delay_ms: Option<u64>) -> Vec<bool> {
        let update =
            wire::UpdateLeases { leases: leases.to_vec(), extend_ms: Some(0), delay_ms, unstarted: true };
        self.run(Task::Update(update)).accepted
    }

    /// Prepares a transaction, and returns its log index.
    fn prepare(&mut self, ops: Vec<wire::Op>) -> u64 {
        self.apply(command(0, vec![wire::Unit { ops, ..step_unit(TXN, wire::step::Kind::Prepare(0)) }]));
        self.shard.index
    }

    fn resolve(&mut self, entry: u64, commit: bool) {
        self.apply(command(
            0,
            vec![step_unit(TXN, wire::step::Kind::Resolve(wire::Resolve { commit, entry }))],
        ));
    }

    /// Fails every attempt of the jobs that are due. Returns their last leases.
    fn exhaust(&mut self) -> Vec<wire::Lease> {
        (0..MAX_ATTEMPTS).map(|_| self.take_at(self.now_ms + 100)).fold(Vec::new(), |_, last| last)
    }

    /// Returns how many dead letters were stored.
    fn store_dead_letters(&mut self, leases: &[wire::Lease]) -> usize {
        let item = |&lease: &wire::Lease| wire::dead_letters::Item {
            lease: Some(lease),
            id: "letter".to_owned(),
            sort: lease.event.to_string(),
            document: "{}".into(),
            omit_key: false,
        };
        let letters =
            wire::DeadLetters { collection: DEAD, ttl_ms: None, items: leases.iter().map(item).collect() };
        self.run(Task::DeadLetters(letters)).accepted.iter().filter(|&&stored| stored).count()
    }

    fn stored(&self, kind: u8) -> Vec<(Bytes, Bytes)> {
        self.shard.view.scan(keys::prefixed(&[keys::SUBSCRIPTION, kind]), false).map(Result::unwrap).collect()
    }

    /// The counters are exact, and each job has exactly one link.
    fn check_jobs(&self) {
        let (queue, waiting) = (self.queue(), self.stored(WAITING));
        let mut queued = self.stored(ENTRY);
        assert_eq!([queue.events, queue.waiting], [queued.len() as u64, waiting.len() as u64]);
        assert!(waiting.iter().all(|(key, _)| parse_key(key).unwrap().2 >= queue.due_from_ms));
        assert_eq!(queue.bytes == 0, queued.is_empty() && waiting.is_empty());
        queued.retain(|(_, stored)| queue.decode_entry(stored.clone()).unwrap().job.is_some());
        assert_eq!(queue.queued_jobs, queued.len() as u64);
        let mut links: Vec<_> = self.stored(JOB).into_iter().map(|(_, job)| job).collect();
        links.sort();
        assert_eq!(links, queued.into_iter().chain(waiting).map(|(key, _)| key).collect::<Vec<_>>());
    }

    fn random_step(&mut self, kind: u8, n: u8) {
        let id = ["a", "b", "c"][usize::from(n % 3)];
        let recent: Vec<_> = self.granted.iter().rev().skip(usize::from(n % 2)).take(1).copied().collect();
        match kind {
            0..25 => self.set(job(id, self.now_ms + u64::from(n / 8))),
            25..30 => self.set(ttl(job(id, self.now_ms + 5), u64::from(n / 16))),
            30..38 => self.set(merge(id, r#"{"seen":true}"#)),
            38..44 => self.set(delete(id)),
            44..70 => {
                let leases = self.take_at(self.now_ms + u64::from(n % 8));
                self.granted.extend(leases);
            }
            70..74 if self.format >= format::V4 => {
                self.give_back_unstarted(&recent, (n > 128).then_some(5));
            }
            70..78 => drop(self.end(&recent, None)),
            78..88 => drop(self.end(&recent, Some(u64::from(n % 16)))),
            88..93 => self.sweep(),
            93..97 => self.trim(),
            _ => self.seek_to(self.now_ms.saturating_sub(u64::from(n))),
        }
        self.check_jobs();
        self.check_window(n);
    }

    fn seek_to(&mut self, time_ms: u64) {
        self.redefine(|info| (info.seek_revision, info.seek_ms) = (info.revision, time_ms));
        while self.queue().is_seeking() {
            self.run(Task::Seek(true));
        }
    }

    /// The key, time and document of each waiting job, and of each queued one that can still be delivered.
    fn jobs(&self) -> Vec<(Bytes, u64, Option<Bytes>)> {
        let (queue, mut jobs) = (self.queue(), Vec::new());
        for (key, stored) in self.stored(ENTRY) {
            let entry = queue.decode_entry(stored).unwrap();
            let record = record_of(&self.shard.view, &queue, entry.event, entry.hash).unwrap().unwrap();
            jobs.extend((!entry.cancelled).then_some((key, entry.stamp_ms, record.after)));
        }
        for (key, stored) in self.stored(WAITING) {
            let record: wire::ChangeRecord = changes::decode(stored).unwrap();
            jobs.push((key, record.due_ms, record.after));
        }
        jobs
    }
}

const CREATED: &[wire::ChangeKind] = &[wire::ChangeKind::Created];
const WRITES: &[wire::ChangeKind] =
    &[wire::ChangeKind::Created, wire::ChangeKind::Replaced, wire::ChangeKind::Merged];
const NONE: [&str; 0] = [];
const TXN: wire::Txn = wire::Txn { nonce: 1, expires_ms: u64::MAX };

#[test]
fn a_revival_gives_jobs_the_new_versions_of_their_documents() {
    const FLOOR: u64 = 1 << 50;
    let mut world = World::with_jobs(WRITES);
    world.set(job("queued", 5));
    world.set(job("waiting", 1000));
    assert_eq!(world.take_at(10).len(), 1);

    let engine = MemoryEngine::new();
    let space = engine.open_space(SpaceId { replica: borough_proto::ReplicaId(1), generation: 0 }).unwrap();
    let mut seed = Seed::new(&*space).unwrap();
    for (index, command) in &world.log {
        seed.replay(*index, command).unwrap();
    }
    seed.finish(&wire::ClusterMap::default(), world.shard.index + 1, 0, FLOOR).unwrap();

    let [_, waiting_bytes] = [COPY, WAITING].map(|kind| {
        let stored =
            space.scan(keys::prefixed(&[keys::SUBSCRIPTION, kind]), false).next().unwrap().unwrap().1;
        let record: wire::ChangeRecord = changes::decode(stored.clone()).unwrap();
        let document = wire::DocumentKey { collection: 1, id: record.id.clone(), sort: None };
        assert!(record.version > FLOOR, "{record:?}");
        assert_eq!(record.version, crate::read(&*space, &document, 0).unwrap().unwrap().version);
        stored.len()
    });
    let grown = (waiting_bytes - world.stored(WAITING)[0].1.len()) as u64;
    assert_eq!(Queues::load(&*space).unwrap().get(ID).unwrap().bytes, world.queue().bytes + grown);
}

#[test]
fn a_job_waits_without_ageing_and_keeps_its_event() {
    let mut world = World::with_jobs(WRITES);
    world.set(job("late", 90_000_000));
    let written = changes::scan(&world.shard.view, 0, u64::MAX).next().unwrap().unwrap();
    [job("soon", 100), put("missing", "{}")].into_iter().for_each(|op| world.set(op));
    assert_eq!(
        (world.work_at(99), world.work_at(100)),
        (vec!["missing".to_owned()], vec!["soon".to_owned()])
    );
    world.now_ms = 89_000_000;
    world.trim();
    world.run(Task::Drop(wire::DropEvents { bytes_max: 0, before_ms: u64::MAX }));
    assert_eq!(oldest_ms(&world.shard.view, &world.queue()).unwrap(), None);
    let leases = world.take_at(90_000_000);
    assert_eq!(oldest_ms(&world.shard.view, &world.queue()).unwrap(), Some(90_000_000));
    let record = records(&world.shard.view, ID, &leases).unwrap().remove(0);
    assert_eq!(
        (record.change_position(), record.stamp_ms, record.after),
        (written.position, 1, written.after)
    );
}

#[test]
fn any_write_replaces_a_job_and_any_removal_cancels_it() {
    for kinds in [CREATED, WRITES] {
        let mut world = World::with_jobs(kinds);
        ["later", "sooner", "deleted", "queued"].into_iter().for_each(|id| world.set(job(id, 50)));
        world.set(job("later", 70));
        world.set(merge("sooner", r#"{"runAt":null}"#));
        world.set(delete("deleted"));
        world.set(ttl(job("swept", 50), 5));
        assert_eq!(world.work_at(10), ["sooner"]);
        world.sweep();
        world.set(ttl(job("expired", 50), 5));
        assert_eq!(world.queue().waiting, 3);
        world.now_ms = 50;
        world.run(Task::Release(wire::ReleaseJobs::default()));
        assert_eq!(world.queue().events, 1);
        world.set(job("queued", 80));
        assert_eq!(world.work_at(69), NONE);
        assert_eq!(world.work_at(80), ["later", "queued"]);
        // Now that it has no job, only a listed type starts one.
        world.set(job("later", 80));
        assert_eq!(world.work_at(80).len(), usize::from(kinds == WRITES));
        assert_eq!(world.queue().bytes, 0);
    }
}

#[test]
fn a_leased_job_keeps_its_lease_but_is_not_retried_once_replaced() {
    let mut world = World::with_jobs(WRITES);
    ["done", "failed", "deleted"].into_iter().for_each(|id| world.set(job(id, 5)));
    let mut leases = world.take_at(5);
    [job("done", 0), job("failed", 0), delete("deleted")].into_iter().for_each(|op| world.set(op));
    assert_eq!(world.work_at(6), NONE);
    leases.retain(|lease| lease.hash == hash_id("done"));
    assert_eq!(world.end(&leases, None), [true]);
    assert_eq!(world.work_at(6), ["done"]);
    let leases = world.take_at(15);
    assert!(
        matches!(leases[..], [wire::Lease { attempt: 1, hash, .. }] if hash == hash_id("failed")),
        "{leases:?}"
    );
    assert_eq!(world.queue().events, 1);
}

#[test]
fn a_workers_own_write_leaves_its_job_alone_and_delays_keep_the_attempts() {
    let mut world = World::with_jobs(CREATED);
    world.seek_to(0);
    world.set(job("a", 5));
    for attempt in 1..=MAX_ATTEMPTS {
        let now_ms = u64::from(attempt) * 100;
        assert!(attempt == 1 || world.take_at(now_ms - 1).is_empty());
        let leases = world.take_at(now_ms);
        assert_eq!(leases.iter().map(|lease| lease.attempt).collect::<Vec<_>>(), [attempt]);
        world.set(merge("a", r#"{"state":"running"}"#));
        assert_eq!((world.end(&leases, Some(100)), world.end(&leases, None)), (vec![true], vec![false]));
        world.set(merge("a", r#"{"state":"failed"}"#));
        assert_eq!(world.queue().waiting, u64::from(attempt < MAX_ATTEMPTS));
    }
    assert_eq!(
        peek_afresh(&world.shard.view, &world.queue(), &pull(1), world.now_ms).unwrap().exhausted.len(),
        1
    );
}

#[test]
fn a_delayed_retry_of_a_plain_event_holds_back_only_its_id() {
    let mut world = World { format: format::V3, ..World::new() };
    ["a", "a"].into_iter().for_each(|id| world.set(put(id, "{}")));
    let leases = world.run(Task::Pull(pull(1))).leases;
    world.end(&leases, Some(100));
    world.set(put("b", "{}"));
    assert_eq!(world.work_at(100), ["b"]);
    assert_eq!(world.work_at(101), ["a", "a"]);
}

#[test]
fn a_seek_spares_waiting_jobs_and_replays_only_last_changes() {
    let mut world = World::with_jobs(WRITES);
    [job("done", 1), job("waiting", 1), job("waiting", 100), job("gone", 1), delete("gone")]
        .into_iter()
        .for_each(|op| world.set(op));
    assert_eq!(world.work_at(1), ["done"]);
    world.seek_to(0);
    assert_eq!(world.work_at(2), ["done"]);
    world.seek_to(u64::MAX);
    assert_eq!(world.work_at(100), ["waiting"]);
}

#[test]
fn jobs_outlast_their_option_and_need_no_images() {
    let mut world = World::with_jobs(WRITES);
    let settings = wire::ChangeSettings { version: 2, collections: [(1, wire::Images::None.into())].into() };
    world.change(wire::ChangeTask { settings: Some(settings), ..Default::default() });
    ["kept", "rewritten", "deleted"].into_iter().for_each(|id| world.set(job(id, 50)));
    world.redefine(|info| info.not_before = None);
    [job("rewritten", 60), delete("deleted")].into_iter().for_each(|op| world.set(op));
    assert_eq!(world.work_at(49), ["rewritten"]);
    assert_eq!(world.work_at(100), ["kept"]);
}

#[test]
fn many_or_large_jobs_move_in_bounded_steps() {
    let large = format!(r#"{{"text":"{}"}}"#, "x".repeat((1 << 20) - 20));
    for (count, body, step) in [(2100, "{}", WINDOW as u64), (9, large.as_str(), 4)] {
        let mut world = World::with_jobs(WRITES);
        (0..count).for_each(|n: u64| world.set(put(&n.to_string(), body)));
        world.run(Task::Release(wire::ReleaseJobs::default()));
        assert_eq!((world.queue().events, world.queue().waiting), (step, count - step));
        assert!(world.queue().has_due_jobs(world.now_ms));
        world.remove();
    }
}

#[test]
fn a_job_waits_for_the_transaction_that_writes_its_document() {
    for commit in [true, false] {
        let mut world = World::with_jobs(WRITES);
        world.set(job("retried", 1));
        assert_eq!(world.take_at(1).len(), 1);
        [job("deleted", 2), job("postponed", 3), job("checked", 4)].into_iter().for_each(|op| world.set(op));
        let entry = world.prepare(vec![
            delete("retried"),
            delete("deleted"),
            job("postponed", 500),
            check("checked"),
        ]);
        assert_eq!(world.work_at(100), ["checked"]);
        let locked = LockedJobs::new(&crate::txn::Table::load(&world.shard.view).unwrap(), &world.queue());
        let (queue, memory) = (world.queue(), &mut world.shard.memory);
        let found = peek(memory, &world.shard.view, &queue, &pull(10), 100, &locked).unwrap();
        assert!(found.ready.is_empty() && found.retry_at_ms.is_some(), "{found:?}");
        world.resolve(entry, commit);
        if commit {
            assert_eq!(world.work_at(499), NONE);
            assert_eq!(world.work_at(500), ["postponed"]);
        } else {
            assert_eq!(world.work_at(100), ["retried", "deleted", "postponed"]);
        }
    }
}

#[test]
fn the_job_of_an_expired_document_is_not_delivered_before_the_sweep() {
    for (format, expected) in [(format::V3, 4), (format::V4, 1)] {
        let mut world = World::with_jobs_at(format, CREATED);
        [ttl(job("retried", 1), 50), ttl(job("renewed", 1), 50), job("shortened", 1)]
            .into_iter()
            .for_each(|op| world.set(op));
        assert_eq!(world.take_at(1).len(), 3);
        [ttl(job("renewed", 1), 500), ttl(job("shortened", 1), 50), ttl(job("queued", 1), 50)]
            .into_iter()
            .for_each(|op| world.set(op));
        world.run(Task::Release(wire::ReleaseJobs::default()));
        let done = world.work_at(51);
        assert!(done.len() == expected && done.contains(&"renewed".to_owned()), "{done:?}");
        assert_eq!(world.queue().bytes, 0);
    }
}

#[test]
fn a_cancelled_job_becomes_no_dead_letter() {
    let mut world = World::with_jobs(WRITES);
    [job("failed", 1), job("deleted", 1), ttl(job("expired", 1), 400)]
        .into_iter()
        .for_each(|op| world.set(op));
    let leases = world.exhaust();
    world.now_ms = 500;
    let entry = world.prepare(vec![delete("deleted")]);
    assert_eq!((leases.len(), world.store_dead_letters(&leases), world.queue().events), (3, 1, 1));
    world.resolve(entry, true);
    assert_eq!(world.queue().bytes, 0);
}

#[test]
fn overdue_jobs_of_one_request_are_queued_in_the_order_of_their_times() {
    // The large ones exceed a step.
    for padding in [0, 1_000_000] {
        let mut world = World::with_jobs(WRITES);
        world.now_ms = 1000;
        let text = "x".repeat(padding);
        let ops = [5, 2, 7, 1, 6, 3, 4].map(|n: u64| {
            put(&n.to_string(), &format!(r#"{{"runAt":"{}","text":"{text}"}}"#, format_time(n)))
        });
        world.apply(command(0, vec![unit(ops.into())]));
        assert_eq!(world.work_at(1000), ["1", "2", "3", "4", "5", "6", "7"]);
    }
}

#[test]
fn other_spellings_wait_even_if_they_were_queued_at_format_3() {
    const DUE_MS: u64 = 1_930_118_400_000;
    for format in [format::V3, format::V4] {
        let mut world = World::with_jobs_at(format, WRITES);
        for (id, time) in [("a", "1930118400000"), ("b", r#""2031-03-01 09:00+01""#), ("c", r#""soon""#)] {
            world.set(put(id, &format!(r#"{{"runAt":{time}}}"#)));
        }
        world.run(Task::Release(wire::ReleaseJobs::default()));
        assert_eq!(world.queue().events, if format == format::V3 { 3 } else { 1 });
        world.format = format::V4;
        assert_eq!(world.work_at(2), ["c"]);
        assert_eq!(world.work_at(DUE_MS - 1), NONE);
        assert_eq!(world.take_at(DUE_MS).iter().map(|lease| lease.attempt).collect::<Vec<_>>(), [1, 1]);
    }
}

#[test]
fn a_restore_below_format_4_stores_what_older_replicas_store() {
    let mut world = World::with_jobs(WRITES);
    world.set(job("a", 50));
    let cursor = Bytes::from_static(backup::FIRST_CURSOR);
    let change = backup::page(&world.shard.view, &(0..=u64::MAX), cursor, usize::MAX).unwrap().0.remove(0);
    for (format, expected) in [(format::V3, None), (format::V4, Some(50))] {
        let mut target = World { format, ..World::restoring() };
        target.install(vec![wire::CopyRecord {
            backlog: Some(Box::new(change.clone())),
            ..Default::default()
        }]);
        let record: wire::ChangeRecord = changes::decode(target.stored(WAITING).remove(0).1).unwrap();
        assert_eq!(record.scheduled_ms, expected);
    }
}

#[test]
fn values_that_are_no_times_are_counted_for_a_day() {
    const DAY_MS: u64 = 86_400_000;
    let mut world = World::with_jobs(WRITES);
    for (id, time) in [("a", r#""soon""#), ("b", "60"), ("c", "null"), ("d", "1e8")] {
        world.set(put(id, &format!(r#"{{"runAt":{time}}}"#)));
    }
    assert_eq!(world.work_at(1).len(), 3);
    assert_eq!([DAY_MS, DAY_MS + 1].map(|now_ms| world.queue().unreadable_times(now_ms)), [2, 0]);
    world.now_ms = DAY_MS + 1;
    world.set(put("a", r#"{"runAt":true}"#));
    assert_eq!(world.queue().unreadable_times(world.now_ms), 1);
    world.redefine(|info| info.not_before = Some("at".to_owned()));
    assert_eq!(world.queue().unreadable_times(world.now_ms), 0);
}

#[test]
fn a_write_with_an_unreadable_time_is_refused_unless_it_leaves_an_old_one_and_starts_no_job() {
    let mut world = World::with_jobs(&[wire::ChangeKind::Created]);
    world.set(put("old", r#"{"runAt":"soon"}"#));
    world.format = format::V8;
    for (op, is_refused) in [
        (put("a", r#"{"runAt":"2099-03-01 09:00 CET"}"#), true),
        (put("a", r#"{"runAt":"2031-02-30T09:00:00Z"}"#), true),
        (put("a", r#"{"runAt":60}"#), true),
        (put("a", r#"{"runAt":"209903010900"}"#), true),
        (put("a", r#"{"runAt":20990301090000}"#), true),
        (put("a", r#"{"runAt":2099030109000}"#), false),
        (put("a", r#"{"runAt":253402300799}"#), false),
        (delete("a"), false),
        (job("a", 50), false),
        (merge("a", r#"{"runAt":"03/01/2031"}"#), true),
        (put("b", r#"{"runAt":null}"#), false),
        (put("c", "{}"), false),
        (merge("old", r#"{"done":true}"#), false),
        (merge("old", r#"{"runAt":"later"}"#), true),
        (delete("old"), false),
    ] {
        let reply = world.apply(command(0, vec![unit(vec![op.clone()])])).units.remove(0).ops.remove(0);
        let hint = is_refused.then(|| Box::new(wire::Hint::unreadable_time("", "runAt")));
        assert_eq!((reply.succeeded(), reply.hint), (!is_refused, hint), "{op:?}");
    }
    assert_eq!(world.work_at(49).len(), 2);
    assert_eq!(world.work_at(50), ["a"]);

    world.redefine(|info| info.not_before = Some("when.at".to_owned()));
    for (op, is_refused) in [
        (put("d", r#"{"when":"2099-01-01T00:00:00Z"}"#), true),
        (put("d", r#"{"when":[{"at":"2099-01-01T00:00:00Z"}]}"#), true),
        (put("d", r#"{"when":null}"#), false),
        (merge("d", r#"{"when":"2099-01-01T00:00:00Z"}"#), true),
        (put("e", r#"{"when":{"at":null}}"#), false),
    ] {
        let reply = world.apply(command(0, vec![unit(vec![op.clone()])])).units.remove(0).ops.remove(0);
        assert_eq!(reply.succeeded(), !is_refused, "{op:?}");
    }
}

#[test]
fn an_unstarted_event_keeps_its_attempts_and_skips_the_retry_delay() {
    for mut world in [World::with_jobs(WRITES), World { format: format::V4, ..World::new() }] {
        world.seek_to(0);
        world.set(job("a", 1));
        for attempt in 1..=MAX_ATTEMPTS {
            let now_ms = u64::from(attempt) * 100;
            for delay_ms in [None, Some(5)] {
                let leases = world.take_at(now_ms);
                assert_eq!(leases.iter().map(|lease| lease.attempt).collect::<Vec<_>>(), [attempt]);
                assert_eq!(world.give_back_unstarted(&[leases[0]; 2], delay_ms), [true, false]);
            }
            assert_eq!(world.take_at(now_ms + 4), []);
            // This lease runs out.
            assert_eq!(world.take_at(now_ms + 5)[0].attempt, attempt);
        }
        assert_eq!(
            peek_afresh(&world.shard.view, &world.queue(), &pull(1), 1000).unwrap().exhausted.len(),
            1
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn replicas_and_restores_have_the_same_jobs(
        steps in prop::array::uniform2(prop::collection::vec((0..100_u8, any::<u8>()), 0..80)),
        kinds in prop::sample::select(&[CREATED, WRITES][..]),
        batch in 1..30_usize,
        format in format::V3..=format::V4,
    ) {
        let ([before, during], mut world) = (steps, World::with_jobs_at(format, kinds));
        before.into_iter().for_each(|(kind, n)| world.random_step(kind, n));
        let (start, mut during) = (world.start_backup(), during.into_iter());
        let (mut copied, mut cursor) = (Vec::new(), Some(Bytes::from_static(backup::FIRST_CURSOR)));
        while let Some(from) = cursor {
            prop_assert!(backup::is_cursor(&from));
            let page;
            (page, cursor) = backup::page(&world.shard.view, &(0..=u64::MAX), from, 1).unwrap();
            copied.extend(page);
            during.by_ref().take(10).for_each(|(kind, n)| world.random_step(kind, n));
        }
        during.for_each(|(kind, n)| world.random_step(kind, n));
        copied.extend(world.backlog_changes(start, world.position()));

        let mut target = World { format, ..World::restoring() };
        for change in copied {
            target.install(vec![wire::CopyRecord { backlog: Some(Box::new(change)), ..Default::default() }]);
        }
        target.check_jobs();
        prop_assert_eq!(target.jobs(), world.jobs());

        let replica = MemoryView::default();
        for entries in world.log.chunks(batch) {
            apply_group(&replica, &|batch| replica.write(batch), entries);
        }
        prop_assert_eq!(dump(&replica), dump(&world.shard.view));
        world.remove();
    }
}

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

impl World {
    /// Takes one step of a repair at the current time, and returns whether it is finished.
    fn repair_time(&mut self) -> bool {
        self.apply(crate::tests::time_repair::repair_step(self.now_ms));
        self.check_jobs();
        !self.shard.header().repairing
    }
}

#[test]
fn after_a_time_repair_jobs_wait_for_their_times_and_delays_keep_what_they_have_left() {
    let mut world = World::with_jobs_at(format::V5, &[wire::ChangeKind::Created]);
    world.set(job("far", 2 * YEAR_MS));
    world.now_ms = YEAR_MS;
    for id in ["leased", "extended", "retried"] {
        world.set(job(id, 1));
    }
    let leases = world.take_at(YEAR_MS);
    let lease = |id: &str| Vec::from_iter(leases.iter().copied().filter(|lease| lease.hash == hash_id(id)));
    world.end(&lease("retried"), Some(300));
    world.set(job("queued early", 5000));
    world.run(Task::Release(wire::ReleaseJobs::default()));
    world.set(job("still waiting", 6000));
    world.set(put("at once", "{}"));

    world.now_ms = 1000;
    assert!(!world.repair_time());
    let update = wire::UpdateLeases { leases: lease("extended"), extend_ms: Some(200), ..Default::default() };
    world.run(Task::Update(update));
    assert!(world.repair_time());
    assert_eq!(oldest_ms(&world.shard.view, &world.queue()).unwrap(), Some(1000));
    for (due_ms, id) in [(1000, "at once"), (1012, "leased"), (1202, "extended"), (1300, "retried")]
        .into_iter()
        .chain([(5000, "queued early"), (6000, "still waiting"), (2 * YEAR_MS, "far")])
    {
        assert!(due_ms == 1000 || world.work_at(due_ms - 1).is_empty(), "{id} is early");
        assert_eq!(world.work_at(due_ms), [id]);
    }
    world.now_ms = 1001;
    world.trim();
    assert_eq!(world.shard.header().changes_bytes, 0, "change records age again");
}

proptest! {
    #[test]
    fn a_time_repair_beside_random_work_leaves_no_job_behind(steps in prop::collection::vec((0..100_u8, any::<u8>()), 3..90)) {
        let mut world = World::with_jobs_at(format::V5, &[wire::ChangeKind::Created]);
        world.redefine(|info| info.max_attempts = 0);
        let (before, rest) = steps.split_at(steps.len() * 2 / 3);
        world.now_ms = YEAR_MS;
        before.iter().for_each(|&(kind, n)| world.random_step(kind, n));
        world.now_ms = 1000;
        world.repair_time();
        rest.iter().for_each(|&(kind, n)| world.random_step(kind, n));
        prop_assert!(world.repair_time());
        for (_, stored) in world.stored(ENTRY) {
            let entry = world.queue().decode_entry(stored).unwrap();
            prop_assert!(entry.stamp_ms.max(entry.until_ms).max(entry.retry_ms.unwrap_or(0)) < 10_000, "{:?}", entry);
        }
        let replica = MemoryView::default();
        for entries in world.log.chunks(7) {
            apply_group(&replica, &|batch| replica.write(batch), entries);
        }
        prop_assert_eq!(dump(&replica), dump(&world.shard.view));
    }
}
