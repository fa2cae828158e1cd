//! What the writes of a restore in place do to subscriptions and delayed jobs.

use wire::ChangeKind::{Created, Deleted, Expired, Merged, Replaced};

use super::*;

const ALL: &[wire::ChangeKind] = &[Created, Replaced, Merged, Deleted, Expired];

fn marked(op: wire::Op, edit: impl FnOnce(&mut wire::Restored)) -> wire::Op {
    let mut restored = Box::<wire::Restored>::default();
    edit(&mut restored);
    let options = wire::OpOptions { restored: Some(restored), ..Default::default() };
    wire::Op { options: Some(Box::new(options)), ..op }
}

fn restore(op: wire::Op) -> wire::Op {
    marked(op, |_| {})
}

impl World {
    fn with_types(format: u32, kinds: &[wire::ChangeKind]) -> Self {
        let mut world = Self { format, ..Self::new() };
        world.redefine(|info| info.kinds = kinds.iter().map(|&kind| kind.into()).collect());
        world
    }

    /// The id of each event that a worker gets and acknowledges, with a star if its change is marked.
    fn drain(&mut self) -> Vec<String> {
        let leases = self.run(Task::Pull(pull(1000))).leases;
        let found = records(&self.shard.view, ID, &leases).unwrap();
        self.end(&leases, None);
        found.iter().map(|record| record.id.clone() + record.restored.as_ref().map_or("", |_| "*")).collect()
    }
}

#[test]
fn a_limited_subscription_gets_no_events_of_a_restore_even_after_a_seek() {
    let cases: [(u32, &[wire::ChangeKind], &[&str]); 4] = [
        (format::V8, ALL, &["plain", "a*", "a*", "all*", "prepared*"]),
        (format::V8, CREATED, &["plain", "all*"]),
        (format::V8, &[Created, Replaced, Merged, Deleted], &["plain", "all*"]),
        (format::V7, CREATED, &["plain", "a", "all", "prepared"]),
    ];
    for (format, kinds, expected) in cases {
        let mut world = World::with_types(format, kinds);
        let start = world.start_backup();
        world.set(put("plain", "{}"));
        world.set(restore(put("a", "{}")));
        world.set(restore(delete("a")));
        world.set(marked(put("all", "{}"), |mark| mark.all_subscriptions = true));
        let entry = world.prepare(vec![restore(put("prepared", "{}"))]);
        world.resolve(entry, true);
        let recorded = changes::scan(&world.shard.view, start, u64::MAX).map(Result::unwrap);
        let backed_up = recorded.filter_map(|record| backup::change_of(&record).unwrap()?.record);
        let marks = Vec::from_iter(expected.iter().map(|id| id.ends_with('*')));
        assert_eq!(Vec::from_iter(backed_up.map(|record| record.restored.is_some())), marks);
        assert_eq!(world.drain(), expected);
        world.seek_to(0);
        assert_eq!(world.drain(), expected);
    }
}

#[test]
fn a_restore_hides_no_expiry() {
    let mut world = World::with_types(format::V8, &[Created, Expired]);
    world.set(restore(ttl(put("a", "{}"), 5)));
    world.now_ms = 10;
    world.set(restore(ttl(put("a", "{}"), 5)));
    assert_eq!(world.queue().events, 1);
    world.now_ms = 20;
    world.sweep();
    assert_eq!(world.queue().events, 2);
}

#[test]
fn a_full_backlog_refuses_only_a_restore_that_adds_to_it() {
    let mut world = World::with_types(format::V8, CREATED);
    world.redefine(|info| info.refuse_when_full = true);
    let queues = Queues::load(&world.shard.view).unwrap();
    let refuses = |op: wire::Op| queues.refusing([&op].into_iter(), 0).is_some();
    assert!(refuses(put("a", "{}")) && !refuses(restore(put("a", "{}"))));
    assert!(refuses(marked(put("a", "{}"), |mark| mark.all_subscriptions = true)));
}

#[test]
fn a_restore_queues_only_the_jobs_that_never_ran() {
    for kinds in [CREATED, WRITES] {
        let mut world = World::with_jobs_at(format::V8, kinds);
        world.set(job("ran", 5));
        world.set(job("repeated", 5));
        assert_eq!(world.work_at(5).len(), 2);
        ["moved", "cancelled", "mistaken"].into_iter().for_each(|id| world.set(job(id, 50)));
        [job("moved", 9000), job("repeated", 9000), delete("cancelled"), delete("ran")]
            .into_iter()
            .for_each(|op| world.set(op));

        world.now_ms = 100;
        world.set(restore(job("ran", 5)));
        world.set(restore(job("moved", 50)));
        world.set(restore(delete("mistaken")));
        world.set(marked(job("cancelled", 60), |mark| mark.queue_jobs = vec![ID]));
        world.set(marked(job("repeated", 5), |mark| mark.cancel_jobs = vec![ID]));
        assert_eq!(world.work_at(100), ["moved", "cancelled"]);
        assert_eq!(world.work_at(9000), NONE);

        world.seek_to(100);
        assert_eq!(world.work_at(9001), ["cancelled"]);
        world.set(marked(job("new", 5), |mark| mark.all_subscriptions = true));
        assert_eq!(world.work_at(9002), ["new"]);
    }
}

#[test]
fn no_later_attempt_of_a_job_gets_the_undone_document() {
    let mut world = World::with_jobs_at(format::V8, CREATED);
    world.set(job("failed", 1));
    assert_eq!(world.take_at(1).len(), 1);
    world.now_ms = 11;
    world.set(restore(job("failed", 500)));
    ["succeeds", "fails"].into_iter().for_each(|id| world.set(job(id, 11)));
    let mut leases = world.take_at(11);
    leases.retain(|lease| lease.hash == hash_id("succeeds"));
    ["succeeds", "fails"].into_iter().for_each(|id| world.set(restore(job(id, 500))));
    assert_eq!(world.end(&leases, None), [true]);
    assert_eq!(world.work_at(499), NONE);

    let leases = world.take_at(500);
    let found = records(&world.shard.view, ID, &leases).unwrap();
    let mut ids = Vec::from_iter(found.iter().map(|record| record.id.as_str()));
    ids.sort_unstable();
    assert_eq!(ids, ["failed", "fails"]);
    let body = format!(r#"{{"runAt":"{}"}}"#, format_time(500));
    assert!(found.iter().all(|record| record.after.as_deref() == Some(body.as_bytes())), "{found:?}");
}
