//! What a time repair does to documents, idempotency keys, sessions and transactions.

use borough_proto::cluster::format;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;

use super::*;
use crate::txn::{state_of, step_unit};
use crate::{SweepLimits, keys, sweep_due};

const HOUR: u64 = 3_600_000;
const NOW: u64 = 1_800_000_000_000;
const WRONG: u64 = NOW + 365 * 24 * HOUR;
const OPERATION: u64 = 7;

fn step(kind: Kind, expires_ms: u64, ops: Vec<wire::Op>) -> wire::Command {
    let unit = wire::Unit { ops, ..step_unit(wire::Txn { nonce: 1, expires_ms }, kind) };
    wire::Command { format: format::V5, ..command(0, vec![unit]) }
}

/// The entry that repairs a shard at `time_ms`, with the TTLs of up to an hour.
pub fn repair_step(time_ms: u64) -> wire::Command {
    let repair = wire::RepairTime { operation: OPERATION, time_ms, ttl_max_ms: HOUR, keep_expired: false };
    step(Kind::RepairTime(repair), 0, Vec::new())
}

impl Shard {
    fn repair_once(&mut self) -> bool {
        state_of(&self.apply(repair_step(NOW)).units[0]) == State::Committed
    }

    /// Returns the number of steps.
    fn repair(&mut self) -> usize {
        (1..100).find(|_| self.repair_once()).unwrap()
    }

    fn deadline(&self, id: &str) -> Option<u64> {
        let key = wire::DocumentKey { collection: 1, id: id.to_owned(), sort: None };
        crate::read(&self.view, &key, self.header().time_ms).unwrap()?.expires_ms
    }

    fn sweep_at(&mut self, now_ms: u64) {
        while let Some(sweep) =
            sweep_due(&self.view, &self.header(), now_ms, SweepLimits::new(u64::MAX), None, false, &[])
                .unwrap()
        {
            self.apply(wire::Command { sweep: Some(sweep), ..command(now_ms, Vec::new()) });
        }
    }
}

#[test]
fn expired_documents_stay_gone_and_only_short_ttls_move() {
    let mut shard = Shard::default();
    for number in 0..2500 {
        shard.op(NOW, ttl(put(&format!("expired{number}"), "{}"), HOUR));
    }
    shard.op(NOW, ttl(put("archive", "{}"), 400 * 24 * HOUR));
    for number in 0..5000 {
        shard.op(WRONG, ttl(put(&format!("code{number}"), "{}"), 60_000));
    }
    let version = shard.op(WRONG, check("code0")).version;
    while !shard.header().repairing {
        assert_eq!(shard.header().time_ms, WRONG);
        assert!(!shard.repair_once());
    }
    assert_eq!((shard.header().time_ms, shard.header().documents), (NOW, 5001));
    // Its deadline is among those that move.
    shard.op(NOW, ttl(put("new", "{}"), WRONG - NOW + 1000));
    assert!(shard.repair() > 1, "the steps are bounded");
    let deadlines = ["expired0", "archive", "code0", "code4999", "new"].map(|id| shard.deadline(id));
    let moved = Some(NOW + 60_000);
    assert_eq!(deadlines, [None, Some(NOW + 400 * 24 * HOUR), moved, moved, Some(WRONG + 1000)]);
    assert_eq!(shard.op(NOW, check("code0")).version, version);
    shard.sweep_at(NOW + 60_000);
    assert_eq!(shard.header().documents, 2);
    // A late copy of a step does nothing.
    assert!(shard.repair_once() && shard.header().time_ms == NOW + 60_000);
}

#[test]
fn a_deadline_moves_once_if_its_document_is_patched_during_the_repair() {
    let mut shard = Shard::default();
    let all = Vec::from_iter((0..5000).map(|number| format!("code{number}")));
    for id in &all {
        shard.op(WRONG, ttl(put(id, "{}"), 60_000));
    }
    assert!(!shard.repair_once() && !shard.repair_once());
    // The repair has reached one of them.
    let ending_at = |time_ms| all.iter().find(|id| shard.deadline(id) == Some(time_ms)).unwrap();
    let ids = [NOW + 60_000, WRONG + 60_000].map(ending_at);
    for id in ids {
        assert!(shard.op(NOW, merge(id, r#"{"n":1}"#)).succeeded());
    }
    shard.repair();
    assert_eq!(ids.map(|id| shard.deadline(id)), [Some(NOW + 60_000); 2]);
}

#[test]
fn a_standby_keeps_its_documents_as_they_are_and_nothing_happens_below_format_5() {
    let mut shard = Shard::default();
    shard.op(NOW, ttl(put("kept", "{}"), HOUR));
    shard.op(WRONG, ttl(put("other", "{}"), 1000));
    shard.apply(wire::Command { format: format::V4, ..repair_step(NOW) });
    assert_eq!((shard.header().time_ms, shard.header().documents), (WRONG, 2));
    let repair =
        wire::RepairTime { operation: OPERATION, time_ms: NOW, ttl_max_ms: HOUR, keep_expired: true };
    shard.apply(step(Kind::RepairTime(repair), 0, Vec::new()));
    shard.repair();
    assert_eq!(["kept", "other"].map(|id| shard.deadline(id)), [Some(NOW + HOUR), Some(WRONG + 1000)]);
}

#[test]
fn keys_and_sessions_are_kept_and_then_age_again() {
    let mut shard = Shard::default();
    let idempotency = Some(wire::Idempotency { key: "k".to_owned(), ..Default::default() });
    let keyed = |stamp_ms| {
        let unit = wire::Unit { idempotency: idempotency.clone(), ..unit(vec![put("a", "{}")]) };
        command(stamp_ms, vec![unit])
    };
    let session = Some(wire::Session { id: 1, sequence: 1, acknowledged: 0 });
    shard.apply(wire::Command { session, ..keyed(WRONG) });
    let stale_sweep = wire::Sweep { keys_before_ms: WRONG - HOUR, ..Default::default() };
    shard.repair();
    let stale =
        wire::Command { sweep: Some(stale_sweep), known_repair: Some(0), ..command(WRONG, Vec::new()) };
    assert!(matches!(shard.apply(stale).ignored, Some(wire::command_reply::Ignored::Repair(_))));
    assert_eq!(shard.header().time_ms, NOW);
    shard.sweep_at(NOW + 23 * HOUR);
    assert!(shard.apply(keyed(NOW)).units[0].replayed);
    shard.sweep_at(NOW + 25 * HOUR);
    let header = shard.header();
    assert_eq!((header.idempotency_records, header.idempotency_bytes, header.sessions), (0, 0, 0));
}

#[test]
fn a_transaction_that_was_aborted_cannot_commit_once_the_time_is_back() {
    let (mut shard, expires_ms) = (Shard::default(), NOW + 120_000);
    shard.apply(step(Kind::Inquire(wire::Participant::default()), expires_ms, Vec::new()));
    let forget = vec![wire::Txn { nonce: 1, expires_ms }];
    shard.apply(wire::Command { forget, ..command(WRONG, Vec::new()) });
    shard.apply(step(Kind::Inquire(wire::Participant::default()), WRONG + 120_000, Vec::new()));
    shard.repair();
    assert_eq!(shard.view.scan(keys::prefixed(&[keys::DECISION]), false).count(), 0);
    let commit = |known_repair| {
        let commit = wire::Commit { replies: vec![wire::OpReply::default()], ..Default::default() };
        wire::Command { known_repair, ..step(Kind::Commit(commit), expires_ms, vec![put("a", "{}")]) }
    };
    assert!(shard.apply(commit(Some(0))).sealed && shard.read("a", NOW).is_none());
    assert_eq!(state_of(&shard.apply(commit(Some(OPERATION))).units[0]), State::Committed);
}

#[test]
fn a_prepared_write_is_corrected_when_it_is_resolved() {
    let mut shard = Shard::default();
    shard.op(WRONG - 10, put("other", "{}"));
    shard.apply(step(
        Kind::Prepare(0),
        WRONG,
        vec![ttl(put("expired", "{}"), 5), ttl(put("code", "{}"), 1010)],
    ));
    let resolve = wire::Resolve { commit: true, entry: shard.index };
    shard.op(WRONG, put("other", "{}"));
    assert!((0..5).all(|_| !shard.repair_once()));
    shard.apply(step(Kind::Resolve(resolve), WRONG, Vec::new()));
    assert_eq!(shard.repair(), 1);
    assert_eq!(["expired", "code"].map(|id| shard.deadline(id)), [None, Some(NOW + 1000)]);
}

proptest! {
    /// Random writes, sessions and sweeps run before, between and after the steps.
    #[test]
    fn replicas_agree_and_no_future_time_is_left(log in log_strategy(60), at in any::<Index>(), size in 1..8_usize) {
        let (before, after) = log.split_at(at.index(log.len() + 1));
        let ahead = |command: &wire::Command| wire::Command { stamp_ms: command.stamp_ms + WRONG, ..command.clone() };
        let mut all: Vec<_> = before.iter().map(ahead).collect();
        all.push(repair_step(1));
        all.extend(after.iter().flat_map(|command| [command.clone(), repair_step(1)]));
        // A short log ends before the repair: one step sweeps, one sets the time back, and one corrects the records.
        all.extend([1; 3].map(repair_step));
        let (entries, views) = (numbered(&all), [MemoryView::default(), MemoryView::default()]);
        for (view, size) in views.iter().zip([usize::MAX, size]) {
            let mut memory = Memory::default();
            for batch in entries.chunks(size) {
                apply_next(view, &|batch| view.write(batch), &mut memory, batch);
            }
        }
        let (view, header) = (&views[0], load_header(&views[0]).unwrap());
        prop_assert_eq!(dump(view), dump(&views[1]));
        prop_assert!(header.repaired() == OPERATION && header.time_ms < NOW);
        for (key, value) in dump(view) {
            let time_ms = match key[0] {
                keys::EXPIRY | keys::IDEMPOTENCY_AGE | keys::IDEMPOTENCY_BODY => keys::parse_number(&key[1..]).unwrap(),
                keys::SESSION => crate::dedup::sessions::decode_session(value).unwrap().last_ms,
                _ => 0,
            };
            prop_assert!(time_ms < NOW, "{:?}", key);
        }
    }
}
