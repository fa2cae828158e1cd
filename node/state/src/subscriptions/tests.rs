//! Random work on a subscription, compared with a list of its unacknowledged events.

mod backups;
mod jobs;
mod window;

use borough_proto::cluster::format;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::subscription::{TYPES, event_number};
use proptest::prelude::*;

use super::*;
use crate::tests::{MemoryView, Shard, apply_group, command, delete, dump, put, ttl, unit};

const ID: u64 = 7;
const DEAD: u32 = 2;
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY_MS: u64 = 2;

/// An event that the model expects in the queue.
#[derive(Debug, Clone)]
struct Pending {
    event: u64,
    record: wire::ChangeRecord,
    lease: wire::Lease,
    until_ms: u64,
}

#[derive(Default)]
struct World {
    shard: Shard,
    log: Vec<(u64, wire::Command)>,
    now_ms: u64,
    format: u32,
    all: Vec<Pending>,
    pending: Vec<Pending>,
    granted: Vec<wire::Lease>,
    missing: u64,
}

fn task(task: Task) -> wire::Command {
    let task = wire::SubscriptionTask { subscription: ID, task: Some(task) };
    wire::Command { subscription_task: Some(Box::new(task)), ..Default::default() }
}

/// A peek without remembered entries or locked jobs.
pub(crate) fn peek_afresh(
    view: &impl View,
    queue: &Queue,
    pull: &wire::Pull,
    now_ms: u64,
) -> Result<Selection, StoreError> {
    peek(&mut crate::Memory::default(), view, queue, pull, now_ms, &LockedJobs::default())
}

fn pull(max: u32) -> wire::Pull {
    wire::Pull { max, bytes_max: u64::MAX, lease_ms: 10 }
}

impl World {
    fn new() -> Self {
        let mut world = Self { now_ms: 1, ..Self::default() };
        let settings = wire::ChangeSettings { version: 1, collections: [(1, 1), (DEAD, 1)].into() };
        let limits = wire::ChangeLimits { bytes_max: u64::MAX, held_bytes_max: u64::MAX, factor: 0 };
        world.change(wire::ChangeTask {
            settings: Some(settings),
            limits: Some(limits),
            ..Default::default()
        });
        world.run(Task::Define(wire::SubscriptionInfo {
            id: ID,
            revision: ID,
            collection: 1,
            kinds: TYPES.map(|(_, kind)| kind.into()).into(),
            max_attempts: MAX_ATTEMPTS,
            dead_letters: DEAD,
            retry_delay_ms: RETRY_DELAY_MS,
            ..Default::default()
        }));
        world
    }

    fn apply(&mut self, command: wire::Command) -> wire::CommandReply {
        let command = wire::Command { stamp_ms: self.now_ms, format: self.format, ..command };
        self.log.push((self.shard.index + 1, command.clone()));
        self.shard.apply(command)
    }

    fn run(&mut self, work: Task) -> wire::LeaseOutcome {
        *self.apply(task(work)).units.remove(0).leases.unwrap()
    }

    fn change(&mut self, task: wire::ChangeTask) {
        self.apply(wire::Command { change_task: Some(Box::new(task)), ..Default::default() });
    }

    fn trim(&mut self) {
        self.change(wire::ChangeTask { trim_before_ms: Some(self.now_ms), ..Default::default() });
    }

    fn queue(&self) -> Arc<Queue> {
        Queues::load(&self.shard.view).unwrap().0[&ID].clone()
    }

    fn write(&mut self, ops: Vec<wire::Op>) {
        let before = self.shard.header().changes_last;
        self.apply(command(0, vec![unit(ops)]));
        for record in changes::scan(&self.shard.view, before, u64::MAX).map(Result::unwrap) {
            for event in record.events().map(|event| event_number(&record, event.kind)) {
                let new = Pending { event, record: record.clone(), lease: Default::default(), until_ms: 0 };
                self.all.push(new.clone());
                self.pending.push(new);
            }
        }
    }

    /// The oldest event of the id, unless any of its events is leased.
    fn free_head(&self, id: &str) -> Option<&Pending> {
        let mut own = self.pending.iter().filter(|other| other.record.id == id);
        own.clone().all(|other| other.until_ms <= self.now_ms).then(|| own.next())?
    }

    fn pull(&mut self, max: u32) {
        let next_attempt = |pending: &Pending| {
            let head = self.free_head(&pending.record.id)?;
            let failures = head.lease.attempt;
            let due = failures == 0 || head.until_ms + (RETRY_DELAY_MS << (failures - 1)) <= self.now_ms;
            let attempt = if head.event == pending.event { failures + 1 } else { 1 };
            (due && failures < MAX_ATTEMPTS && self.missing == 0)
                .then(|| (pending.event, attempt, pending.record.clone()))
        };
        let expected: Vec<_> =
            self.pending.iter().take(WINDOW).filter_map(next_attempt).take(max as usize).collect();
        let outcome = self.run(Task::Pull(pull(max)));
        let records = records(&self.shard.view, ID, &outcome.leases).unwrap();
        let found: Vec<_> = outcome
            .leases
            .iter()
            .zip(records)
            .map(|(lease, record)| (lease.event, lease.attempt, record))
            .collect();
        assert_eq!((outcome.leases.len(), found), (expected.len(), expected));
        for lease in outcome.leases {
            for behind in
                self.pending.iter_mut().filter(|other| lease.attempt > 1 && other.lease.hash == lease.hash)
            {
                behind.lease = wire::Lease::default();
            }
            let pending = self.pending.iter_mut().find(|pending| pending.event == lease.event).unwrap();
            (pending.lease, pending.until_ms) = (lease, self.now_ms + 10);
            self.granted.push(lease);
        }
    }

    fn update(&mut self, lease: wire::Lease, extend_ms: Option<u64>) {
        let held =
            self.pending.iter().position(|pending| pending.lease == lease && pending.until_ms > self.now_ms);
        assert_eq!(
            self.run(Task::Update(wire::UpdateLeases {
                leases: vec![lease],
                extend_ms,
                ..Default::default()
            }))
            .accepted,
            [held.is_some()]
        );
        match (held, extend_ms) {
            (Some(held), Some(extend_ms)) => self.pending[held].until_ms = self.now_ms + extend_ms,
            (Some(held), None) => drop(self.pending.remove(held)),
            (None, _) => {}
        }
    }

    fn move_dead_letters(&mut self) {
        let is_exhausted = |pending: &&Pending| {
            self.free_head(&pending.record.id).is_some_and(|head| head.event == pending.event)
                && pending.lease.attempt >= MAX_ATTEMPTS
        };
        let expected: Vec<_> = self.pending.iter().filter(is_exhausted).cloned().collect();
        let found = peek_afresh(&self.shard.view, &self.queue(), &pull(0), self.now_ms).unwrap().exhausted;
        assert!(found.iter().map(Entry::last_lease).eq(expected.iter().map(|pending| pending.lease)));
        for Pending { event, lease, record, .. } in expected {
            let sort = event.to_string();
            let key = keys::document_key(DEAD, &record.id, Some(&sort));
            let item = wire::dead_letters::Item {
                lease: Some(lease),
                id: record.id,
                sort,
                document: "{}".into(),
                omit_key: false,
            };
            let letters =
                wire::DeadLetters { collection: DEAD, ttl_ms: None, items: vec![item.clone(), item] };
            assert_eq!(self.run(Task::DeadLetters(letters)).accepted, [true]);
            assert!(self.shard.view.get(&key).unwrap().is_some());
            self.pending.retain(|pending| pending.event != event);
            for behind in self.pending.iter_mut().filter(|pending| hash_id(&pending.record.id) == lease.hash)
            {
                behind.lease = wire::Lease::default();
            }
        }
    }

    /// With `trim`, retention removes the records while the seek is under way.
    fn seek(&mut self, time_ms: Option<u64>, trim: bool) {
        let mut info = self.queue().info.clone();
        info.revision += 1;
        (info.resume_revision, self.missing) = (info.revision, 0);
        if let Some(time_ms) = time_ms {
            (info.seek_revision, info.seek_ms) = (info.revision, time_ms);
            let trimmed = self.shard.header().changes_trimmed;
            let exists = |old: &&Pending| {
                old.record.position > trimmed || self.pending.iter().any(|other| other.event == old.event)
            };
            self.pending = self
                .all
                .iter()
                .filter(exists)
                .filter(|old| old.record.stamp_ms >= time_ms)
                .cloned()
                .collect();
        }
        self.run(Task::Define(info));
        if trim {
            self.write(vec![put("during", "{}")]);
            self.trim();
        }
        while self.queue().is_seeking() {
            assert_eq!(self.run(Task::Pull(pull(1))).leases, []);
            self.run(Task::Seek(true));
        }
    }

    fn step(&mut self, kind: u8, n: u8) {
        let id = ["a", "b", "c"][usize::from(n % 3)];
        let recent = self.granted.iter().rev().nth(usize::from(n % 4)).copied().unwrap_or_default();
        match kind {
            0..12 => self.write(vec![put(id, &format!("{{\"n\":{n}}}"))]),
            12..17 => self.write(vec![ttl(put(id, "{}"), 3)]),
            // Rolled back unless "c" exists.
            17..22 => self.write(vec![put(id, "{}"), delete("c")]),
            22..47 => self.pull(u32::from(n % 4) + 1),
            47..57 => self.update(recent, None),
            57..67 => self.update(recent, Some(u64::from(n % 3) * 7)),
            67..85 => self.now_ms += u64::from(n % 16),
            85..91 => self.move_dead_letters(),
            91..95 => self.trim(),
            95 if !self.pending.is_empty() => {
                self.run(Task::Drop(wire::DropEvents { bytes_max: self.queue().bytes - 1, before_ms: 0 }));
                self.pending.remove(0);
                self.missing += 1;
            }
            96 => self.seek(Some((self.now_ms + 5).saturating_sub(u64::from(n / 4))), n.is_multiple_of(2)),
            _ => self.seek(None, false),
        }
        self.check();
        self.check_window(n);
    }

    fn check(&self) {
        let queue = self.queue();
        let stored = |kind| self.shard.view.scan(keys::prefixed(&[keys::SUBSCRIPTION, kind]), false);
        let entries: Vec<_> =
            stored(ENTRY).map(|stored| queue.decode_entry(stored.unwrap().1).unwrap()).collect();
        assert!(entries.iter().map(|entry| entry.event).eq(self.pending.iter().map(|pending| pending.event)));
        let sum = |of: fn(&Entry) -> u64| entries.iter().map(of).sum::<u64>();
        assert_eq!(
            [queue.events, queue.bytes, queue.delivered, stored(COPY).count() as u64, queue.missing],
            [
                sum(|_| 1),
                sum(|entry| entry.bytes),
                sum(|entry| (entry.lease != 0).into()),
                sum(|entry| entry.copied.into()),
                self.missing
            ]
        );
        assert_eq!([queue.listed, stored(BY_TIME).count() as u64], [sum(|entry| entry.listed.into()); 2]);
        let oldest = entries.iter().map(|entry| entry.stamp_ms).min();
        assert_eq!(oldest_ms(&self.shard.view, &queue).unwrap(), oldest);
        let on_disk: usize =
            stored(ENTRY).chain(stored(COPY)).flatten().map(|(key, value)| key.len() + value.len()).sum();
        assert!(on_disk as u64 <= queue.bytes);
    }

    fn remove(mut self) {
        while Queues::load(&self.shard.view).unwrap().get(ID).is_some() {
            self.run(Task::Remove(true));
            self.write(vec![put("a", "{}")]);
        }
        assert_eq!(self.shard.view.scan(keys::prefixed(&[keys::SUBSCRIPTION]), false).count(), 0);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_queue_follows_its_model_however_entries_are_batched(
        steps in prop::collection::vec((0..100_u8, any::<u8>()), 1..200),
        batch in 1..30_usize,
        format in prop::sample::select(&[0, format::V3][..]),
    ) {
        let mut world = World { format, ..World::new() };
        steps.into_iter().for_each(|(kind, n)| world.step(kind, n));
        let replica = MemoryView::default();
        for entries in world.log.chunks(batch) {
            apply_group(&replica, &|batch| replica.write(batch), entries);
        }
        prop_assert_eq!(dump(&replica), dump(&world.shard.view));
        world.remove();
    }
}

#[test]
fn a_long_backlog_is_handled_a_window_at_a_time() {
    let mut world = World::new();
    for batch in 0..21 {
        world.write((0..100).map(|n| put(&format!("{batch}-{n}"), "{}")).collect());
    }
    assert_eq!([600; 3].map(|max| world.run(Task::Pull(pull(max))).leases.len()), [600, 400, 0]);
    for (time_ms, events) in [(u64::MAX, 0), (0, 2100)] {
        world.seek(Some(time_ms), false);
        world.check();
        assert_eq!(world.queue().events, events);
    }
    world.remove();
}

#[test]
fn a_resent_pull_gets_the_same_leases_and_its_session_stores_no_body() {
    let mut world = World::new();
    world.write(vec![put("a", &format!("{{\"text\":\"{}\"}}", "x".repeat(5000))), put("b", "{}")]);
    let session = Some(wire::Session { id: 1, sequence: 1, acknowledged: 0 });
    let resent = wire::Command { session, ..task(Task::Pull(pull(1))) };
    let [first, again] = [resent.clone(), resent].map(|command| world.apply(command).units.remove(0).leases);
    assert_eq!((first, world.queue().delivered), (again, 1));
    assert!(
        dump(&world.shard.view)
            .iter()
            .all(|(key, value)| !keys::is_memory_of_requests(key) || value.len() < 100)
    );
}

#[test]
fn an_event_has_the_images_that_its_collection_had_at_the_time() {
    use wire::Images::{After, Both, None};
    let mut world = World { format: format::V3, ..World::new() };
    // A backup has the documents recorded in any case.
    world.start_backup();
    for (version, images) in (2..).zip([After, Both, None]) {
        let settings = wire::ChangeSettings { version, collections: [(1, images.into())].into() };
        world.change(wire::ChangeTask { settings: Some(settings), ..Default::default() });
        world.write(vec![put("a", "{}")]);
    }
    for now in [None, Both] {
        let changes = Some(wire::ChangeSettings { version: 9, collections: [(1, now.into())].into() });
        let map = wire::ClusterMap { changes, ..Default::default() }.try_into().unwrap();
        let shown = world.pending.iter().map(|pending| {
            let mut out = bytes::BytesMut::new();
            borough_proto::data::subscription::write_event(
                &mut out,
                &map,
                &pending.record,
                pending.event,
                Both,
            );
            let event: serde_json::Value = serde_json::from_slice(&out).unwrap();
            ["document", "previous"].map(|image| event["data"][image].is_object())
        });
        assert_eq!(shown.collect::<Vec<_>>(), [[true, false], [true, true], [false, false]]);
    }
}

#[test]
fn old_events_are_dropped_only_without_workers() {
    let mut world = World::new();
    for (now_ms, pulls, before_ms, missing) in [(10, true, 10, 0), (20, true, 15, 0), (30, false, 25, 2)] {
        world.now_ms = now_ms;
        world.write(vec![put(&now_ms.to_string(), "{}")]);
        world.pull(pulls.into());
        world.run(Task::Drop(wire::DropEvents { bytes_max: u64::MAX, before_ms }));
        assert_eq!(world.queue().missing, missing);
    }
}
