//! Checks that the runtime meets Raft's requirements and that no receiver misses a change.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::rt::testing::Suite;
use openraft::rt::{Watch, WatchReceiver, WatchSender};
use tokio_util::task::TaskTracker;

use super::{Runtime, Watched};

#[test]
fn passes_openrafts_runtime_suite() {
    Suite::<Runtime>::test_all();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_receiver_misses_a_change() {
    const CHANGES: u64 = 20_000;
    let (sender, receiver) = Watched::channel(0u64);
    let tasks = TaskTracker::new();
    let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..4 {
        let (mut receiver, report) = (receiver.clone(), report.clone());
        tasks.spawn(async move {
            while receiver.changed().await.is_ok() {
                report.send(*receiver.borrow_and_update()).expect("the test waits for it");
            }
        });
    }
    // Each value is sent while some receivers are waiting and others are about to. A missed wakeup would
    // hang.
    for value in 1..=CHANGES {
        sender.send(value).expect("there are receivers");
        for _ in 0..4 {
            let seen = tokio::time::timeout(Duration::from_secs(60), reports.recv()).await;
            assert_eq!(seen.expect("nobody has missed it"), Some(value));
        }
    }
    drop(sender);
    tasks.close();
    tasks.wait().await;
    assert_eq!(receiver.shared.waiting.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_cancelled_wait_is_not_counted() {
    let (sender, mut receiver) = Watched::channel(1);
    let cancelled = tokio::time::timeout(Duration::from_millis(5), receiver.changed()).await;
    assert!(cancelled.is_err());
    assert_eq!(receiver.shared.waiting.load(Ordering::SeqCst), 0);
    assert!(sender.send_if_modified(|value| {
        *value = 2;
        true
    }));
    receiver.changed().await.expect("the change was announced");
    assert_eq!(*receiver.borrow_watched(), 2);
}

#[tokio::test]
async fn silent_changes_are_visible_and_closing_is_reported_last() {
    let (sender, mut receiver) = Watched::channel(1);
    assert!(!sender.send_if_modified(|value| {
        *value = 2;
        false
    }));
    assert_eq!(*receiver.borrow_watched(), 2);
    sender.send(3).expect("there is a receiver");
    let second = sender.clone();
    drop(sender);
    drop(second);
    receiver.changed().await.expect("the last change comes before the end");
    receiver.changed().await.expect_err("nobody can send any more");
}

#[test]
fn sending_without_a_receiver_fails() {
    let (sender, receiver) = Watched::channel(1);
    drop(receiver);
    assert_eq!(sender.send(2).expect_err("nobody receives").0, 2);
    let receiver = sender.subscribe();
    sender.send(3).expect("somebody does again");
    assert_eq!(*receiver.borrow_watched(), 3);
}
