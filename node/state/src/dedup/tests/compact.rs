//! The shortcuts of format 8: one record for a write and its claim, periods, the filter of recent keys, and new ids.

use borough_node_storage::fault::defect::{Defect, PLANTED};
use borough_proto::data::idempotency::RANDOM_PREFIX;
use proptest::sample::Index;
use proptest::test_runner::TestRng;

use super::*;
use crate::Memory;
use crate::tests::time_repair::repair_step;

const DAY_MS: u64 = 24 * HOUR_MS;
/// No record outlasts its day by more.
const LATE_MS: u64 = 40_000;
const ROOMY: u64 = 1 << 30;

/// A key as a client makes it at `time_ms`. Every third is spelled as a UUID.
fn timed(time_ms: u64, number: u64) -> String {
    let hyphen = if number.is_multiple_of(3) { "-" } else { "" };
    format!("{RANDOM_PREFIX}{:08x}{hyphen}{:04x}{number:08}", time_ms >> 16, time_ms & 0xffff)
}

fn send_new(shard: &mut Shard, now_ms: u64, unit: wire::Unit) -> wire::UnitReply {
    shard.apply(wire::Command { format: format::CURRENT, ..command(now_ms, vec![unit]) }).units.remove(0)
}

fn stored(shard: &Shard, prefix: u8) -> usize {
    dump(&shard.view).iter().filter(|(key, _)| key[0] == prefix).count()
}

#[derive(Debug, Clone)]
enum Step {
    /// By a sender whose clock is this far ahead.
    Create(i64),
    Edit {
        ahead_ms: i64,
        omits_document: bool,
    },
    Retry(Index),
    Wait(u64),
    Restart,
    Upgrade,
    Split(Index),
    Merge(Index),
    Restore(u32),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let ahead = || prop_oneof![3 => Just(0), 2 => -25_000..25_000_i64, 1 => -90_000_000..90_000_000_i64];
    let step = prop_oneof![
        4 => ahead().prop_map(Step::Create),
        3 => (ahead(), any::<bool>()).prop_map(|(ahead_ms, omits_document)| Step::Edit { ahead_ms, omits_document }),
        6 => any::<Index>().prop_map(Step::Retry),
        2 => prop_oneof![4 => 0..6000_u64, 1 => 0..DAY_MS, 1 => DAY_MS - 20_000..DAY_MS].prop_map(Step::Wait),
        1 => Just(Step::Restart),
        2 => Just(Step::Upgrade),
        1 => any::<Index>().prop_map(Step::Split),
        1 => any::<Index>().prop_map(Step::Merge),
        1 => (1..4_u32).prop_map(Step::Restore),
    ];
    prop::collection::vec(step, 1..40)
}

enum Request {
    Create(String),
    Edit(wire::Unit),
}

impl Cluster {
    fn key(&mut self, ahead_ms: i64) -> String {
        timed(self.now_ms.saturating_add_signed(ahead_ms), self.next())
    }

    /// Returns the document's id and version.
    fn run(&mut self, request: &Request) -> (String, u64) {
        let key = match request {
            Request::Create(key) => key,
            Request::Edit(unit) => return (String::new(), self.send(unit.clone()).unwrap().ops[0].version),
        };
        // As a router does it.
        let home = self.shards.iter().find(|(hashes, _)| hashes.contains(hash_id(key))).unwrap().0;
        let attempt = self.next();
        let mut ids = (0..).map(|number| format!("{attempt}-{number}"));
        let mut id = ids.find(|id| home.contains(hash_id(id))).unwrap();
        let mut reply = self.send(creation(key, &id)).unwrap();
        if reply.ops[0].status() == OpStatus::Checked {
            id = String::from_utf8(self.send(claim(key, &id)).unwrap().note.unwrap().into()).unwrap();
            reply = self.send(keyed(0, key, put(&id, "{}"))).unwrap();
        }
        (id, reply.ops[0].version)
    }
}

fn check(steps: Vec<Step>) -> Result<(), TestCaseError> {
    let mut cluster = Cluster::new(format::V7, KeyLimits::protecting(ROOMY));
    cluster.shard("a").op(START_MS, put("a", "{}"));
    let mut done = Vec::new();
    for step in steps {
        let mut request = None;
        match step {
            Step::Create(ahead_ms) => request = Some(Request::Create(cluster.key(ahead_ms))),
            Step::Edit { ahead_ms, omits_document } => {
                let options = Some(Box::new(wire::OpOptions { omits_document, ..Default::default() }));
                let edit = wire::Op { options, ..merge("a", "{}") };
                request = Some(Request::Edit(keyed(0, &cluster.key(ahead_ms), edit)));
            }
            Step::Retry(which) if !done.is_empty() => {
                let (_, request, first) = which.get(&done);
                prop_assert_eq!(&cluster.run(request), first);
            }
            Step::Retry(_) => {}
            Step::Wait(ms) => {
                cluster.now_ms += ms;
                done.retain(|(at_ms, ..)| at_ms + DAY_MS >= cluster.now_ms);
            }
            Step::Restart => {
                cluster.shards.iter_mut().for_each(|(_, shard)| shard.memory = Memory::default())
            }
            Step::Upgrade => cluster.format = format::CURRENT,
            Step::Split(which) => cluster.split(which),
            Step::Merge(which) => cluster.merge(which),
            Step::Restore(count) => cluster.restore(count),
        }
        if let Some(request) = request {
            let first = cluster.run(&request);
            prop_assert_ne!(first.1, 0, "the write has failed");
            done.push((cluster.now_ms, request, first));
        }
    }
    for (_, shard) in &mut cluster.shards {
        assert_exact(shard);
        sweep(shard, cluster.limits, cluster.now_ms + DAY_MS + LATE_MS);
        prop_assert_eq!([keys::IDEMPOTENCY, keys::IDEMPOTENCY_AGE].map(|kind| stored(shard, kind)), [0, 0]);
    }
    Ok(())
}

proptest! {
    #![proptest_config(Config::with_cases(256))]

    #[test]
    fn a_retry_gets_its_first_result_for_a_day_across_upgrades_restarts_splits_and_restores(steps in steps()) {
        check(steps)?;
    }
}

#[test]
fn that_fails_with_a_defect_in_any_shortcut() {
    use Defect::{ChosenIdUnchecked, CopyWithoutClaim, ExpireByKeyTime, FilterStartsEmpty};
    for defect in [CopyWithoutClaim, ExpireByKeyTime, FilterStartsEmpty, ChosenIdUnchecked] {
        let config =
            Config { cases: 2000, max_shrink_iters: 0, failure_persistence: None, ..Config::default() };
        let mut runner =
            TestRunner::new_with_rng(config.clone(), TestRng::deterministic_rng(config.rng_algorithm));
        PLANTED.set(Some(defect));
        let result = runner.run(&steps(), check);
        PLANTED.set(None);
        assert!(result.is_err(), "{defect:?}");
    }
}

/// Counts the lookups of idempotency records and documents.
struct Counting<'a>(&'a Shard, std::cell::Cell<usize>);

impl View for Counting<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.1.update(|count| count + usize::from([keys::IDEMPOTENCY, keys::DOCUMENT].contains(&key[0])));
        self.0.view.get(key)
    }

    fn scan(&self, range: crate::KeyRange, reverse: bool) -> crate::Scan<'_> {
        self.0.view.scan(range, reverse)
    }
}

#[test]
fn a_new_key_with_the_time_costs_one_record_and_no_lookup() {
    for (key_ms, lookups, ages) in [(START_MS, 0, 2), (START_MS - HOUR_MS, 20, 10)] {
        let shard = Shard::default();
        let view = Counting(&shard, 0.into());
        let units = (0..10).map(|number| creation(&timed(key_ms, number), &number.to_string())).collect();
        let mut apply = crate::begin(&view, shard.header());
        apply.apply(1, &wire::Command { format: format::CURRENT, ..command(START_MS, units) }).unwrap();
        shard.view.write(apply.finish().batch);
        let found = [view.1.get(), stored(&shard, keys::IDEMPOTENCY), stored(&shard, keys::IDEMPOTENCY_AGE)];
        assert_eq!(found, [lookups, 10, ages]);
    }
}

#[test]
fn a_resend_leaves_a_generated_id_alone_even_after_its_key_was_evicted() {
    let mut shard = Shard::default();
    let session = Some(wire::Session { id: 1, sequence: 1, acknowledged: 0 });
    let units = vec![creation(&timed(START_MS, 1), "a")];
    let create = wire::Command { format: format::CURRENT, session, ..command(START_MS, units) };
    shard.apply(create.clone());
    sweep(&mut shard, KeyLimits::evicting(0), START_MS);
    assert_eq!(shard.header().idempotency_records, 0);
    assert!(shard.apply(create).units[0].replayed);
    assert_eq!(shard.header().documents, 1);
}

#[test]
fn a_sweep_gets_through_a_period_that_is_larger_than_its_step() {
    let (mut shard, limits) = (Shard::default(), KeyLimits::protecting(ROOMY));
    // The second half arrives too late for the period, and so is passed over.
    for (now_ms, numbers) in [(START_MS, 0..12_000), (START_MS + HOUR_MS, 12_000..24_000)] {
        let units = numbers.map(|number| keyed(0, &timed(START_MS, 1 + 3 * number), put("a", "{}")));
        for units in Vec::from_iter(units).chunks(1000) {
            shard.apply(wire::Command { format: format::CURRENT, ..command(now_ms, units.to_vec()) });
        }
    }
    let again = keyed(0, &timed(START_MS, 1 + 3 * 23_999), put("a", "{}"));
    for (age_ms, records) in [(DAY_MS, 24_000), (DAY_MS + LATE_MS, 12_000)] {
        sweep(&mut shard, limits, START_MS + age_ms);
        assert_eq!(shard.header().idempotency_records, records);
        assert!(send_new(&mut shard, START_MS + age_ms, again.clone()).replayed);
    }
    assert_eq!(stored(&shard, keys::IDEMPOTENCY_AGE), 12_000);
}

#[test]
fn a_period_too_full_for_a_filter_still_knows_its_keys() {
    let mut shard = Shard::default();
    shard.op(START_MS, put("a", &padded(200_000)));
    let edit = |number| keyed(0, &timed(START_MS, number), merge("a", "{}"));
    assert_eq!([1, 2, 4].map(|number| send_new(&mut shard, START_MS, edit(number)).replayed), [false; 3]);
    shard.memory = Memory::default();
    assert_eq!([4, 5].map(|number| send_new(&mut shard, START_MS, edit(number)).replayed), [true, false]);
}

#[test]
fn a_limit_evicts_only_as_much_of_a_period_as_it_must() {
    let (mut shard, limits) = (Shard::default(), KeyLimits::evicting(ROOM));
    let write = |number: u64| keyed(0, &timed(START_MS, 1 + 3 * number), put("a", "{}"));
    for number in 0..100 {
        send_new(&mut shard, START_MS, write(number));
        sweep(&mut shard, limits, START_MS);
    }
    assert!((ROOM - 200..=ROOM).contains(&shard.header().idempotency_bytes));
    assert_eq!(shard.header().keys_evicted_ms, START_MS);
    assert_eq!([99, 0].map(|number| send_new(&mut shard, START_MS, write(number)).replayed), [true, false]);
    assert_exact(&shard);
}

#[test]
fn a_time_repair_reaches_the_records_of_a_future_period() {
    let (mut shard, limits, wrong_ms) =
        (Shard::default(), KeyLimits::protecting(ROOMY), START_MS + 90 * DAY_MS);
    let write = |key_ms| keyed(0, &timed(key_ms, 1), put("a", "{}"));
    for now_ms in [START_MS, wrong_ms] {
        send_new(&mut shard, now_ms, write(now_ms));
    }
    (0..5).for_each(|_| drop(shard.apply(repair_step(START_MS))));
    assert_eq!(
        [START_MS, wrong_ms].map(|key_ms| send_new(&mut shard, START_MS, write(key_ms)).replayed),
        [true; 2]
    );
    assert_exact(&shard);
    sweep(&mut shard, limits, START_MS + DAY_MS + LATE_MS);
    assert_eq!(shard.header().idempotency_records, 0);
}

#[test]
fn an_edit_that_omits_its_document_leaves_no_copy_of_it() {
    let mut shard = Shard::default();
    shard.op(START_MS, put("a", &padded(100_000)));
    let options = Some(Box::new(wire::OpOptions { omits_document: true, ..Default::default() }));
    let units = vec![keyed(0, "k", wire::Op { options, ..merge("a", r#"{"n":1}"#) })];
    let session = Some(wire::Session { id: 1, sequence: 1, acknowledged: 0 });
    let reply = shard.apply(wire::Command { format: format::CURRENT, session, ..command(START_MS, units) });
    assert_eq!((reply.units[0].ops[0].status(), reply.units[0].ops[0].document.len()), (OpStatus::Merged, 0));
    assert!(dump(&shard.view).iter().all(|(key, value)| key[0] == keys::DOCUMENT || value.len() < 200));
}
