//! The records that shards write for each course of a job.

use borough_proto::cluster::key::hash_id;
use borough_proto::wire::{BacklogChange, QueuedEvent};

use super::*;

const ID: u64 = 7;
const DUE_MS: u64 = 500;

/// The records of one document. Each step is a log entry.
fn fate_after(before: &[&str], after: &[&str]) -> (bool, bool) {
    let mut jobs = Jobs::default();
    jobs.follow_subscription(ID, Some(ID));
    jobs.follow_document("a", Some("s"));
    // The event and due time of the job's key, the position of its write, and the key that a worker holds.
    let (mut job, mut written, mut held) = (None, 0, None);
    for (index, step) in (1_u64..).zip(before.iter().chain(&["start"]).chain(after)) {
        let position = index << SLOT_BITS;
        let origin = Some(Box::new(ChangeOrigin { position: position + 1, ..Default::default() }));
        let (id, sort) = ("a".to_owned(), Some("s".to_owned()));
        let next = match *step {
            "start" => {
                jobs.start();
                continue;
            }
            "write" => Some((position, DUE_MS)),
            "release" => Some((position, 0)),
            "retry" => Some((position, DUE_MS + 1)),
            _ => None,
        };
        if matches!(*step, "write" | "delete") {
            jobs.add(&CopyRecord {
                id: id.clone(),
                sort: sort.clone(),
                version: position,
                ..Default::default()
            });
            written = position;
        }
        let record = ChangeRecord { id, sort, position: written, due_ms: DUE_MS, ..Default::default() };
        let removed = if *step == "acknowledge" { held } else { job };
        for (key, record) in [(removed, None), (next, Some(record))] {
            let Some((event, due_ms)) = key else { continue };
            let events = vec![QueuedEvent { subscription: ID, event }];
            let backlog = Some(Box::new(BacklogChange { hash: hash_id("a"), events, record, due_ms }));
            jobs.add(&CopyRecord { backlog, origin: origin.clone(), ..Default::default() });
        }
        job = if removed == job { next } else { job };
        held = if *step == "release" { job } else { held };
    }
    jobs.finish();
    let fate = jobs.fate(ID, "a", Some("s"));
    assert_eq!(jobs.fate(ID, "a", Some("other")), Fate::default());
    (fate.owed_ms().is_some(), fate.is_pending)
}

#[test]
fn a_job_is_owed_until_one_has_run() {
    // The steps before and after the start, whether the job is owed, and whether there is one now.
    let cases: [(&[&str], &[&str], bool, bool); 11] = [
        (&["write"], &["delete"], true, false),
        (&["write"], &["write"], true, true),
        (&["write", "release"], &["delete"], true, false),
        (&["write"], &["release", "write", "delete"], true, false),
        (&["write"], &["release", "retry", "delete"], true, false),
        (&["write"], &["release", "acknowledge", "delete"], false, false),
        (&["write"], &["release", "delete", "acknowledge"], false, false),
        (&["write"], &["release", "write", "acknowledge"], false, true),
        (&["write"], &["write", "release", "acknowledge"], false, false),
        (&["write", "release", "acknowledge"], &["delete"], false, false),
        (&["write", "release", "acknowledge"], &["write"], false, true),
    ];
    for (before, after, is_owed, is_pending) in cases {
        assert_eq!(fate_after(before, after), (is_owed, is_pending), "{before:?}, then {after:?}");
    }
}
