//! The health conditions of operations that wait, and the state of the shards that a split has just made.

use borough_proto::health::conditions::{Condition, Kind};
use tokio::time::advance;

use super::queue::{LARGE, control, end_all, failure, listed, reporting, running, spread, start_all};
use super::*;
use crate::stalls::{self, WAIT_MAX};
use crate::status;

/// What the meta leader notes and raises in one round.
fn raised(cluster: &Cluster, observed: &mut Observed) -> Vec<Condition> {
    let all = listed(cluster, observed, 2).into_iter();
    let held =
        all.filter_map(|due| if let Turn::Held(why) = due.turn { Some((due.shard, why)) } else { None });
    observed.stalls.note_held(held.collect());
    let operations = status::document(&cluster.0, observed).operations;
    observed.stalls.note_operations(&operations);
    stalls::conditions(&cluster.0, observed, &operations)
}

/// The only condition, which appears once the wait has lasted.
async fn lasting(cluster: &Cluster, observed: &mut Observed) -> Condition {
    assert_eq!(raised(cluster, observed), []);
    advance(WAIT_MAX).await;
    let [found] = raised(cluster, observed).try_into().unwrap();
    assert!(found.is(Kind::OPERATION_WAITING), "{found:?}");
    found
}

/// Shard 0 is being split, as operation 1.
fn splitting() -> (Cluster, Observed) {
    let mut cluster = spread(3, 6);
    let observed = reporting(&cluster, |shard| if shard == 0 { LARGE } else { 0 });
    assert_eq!(start_all(&mut cluster, &observed, 2), [0]);
    (cluster, observed)
}

#[tokio::test(start_paused = true)]
async fn a_split_is_a_condition_only_while_it_waits_or_is_paused() {
    let (mut cluster, mut observed) = splitting();
    raised(&cluster, &mut observed);
    advance(WAIT_MAX).await;
    assert_eq!(raised(&cluster, &mut observed), []);

    observed.waits(1, 0, Some("shard 0: no leader".to_owned()));
    let found = lasting(&cluster, &mut observed).await;
    assert_eq!(
        (&*found.subject, &*found.message),
        ("operation 1", "split 1 makes no progress: shard 0: no leader")
    );
    observed.waits(1, 0, None);
    assert_eq!(raised(&cluster, &mut observed), []);

    control(&mut cluster, 1, wire::Control::Pause);
    assert!(lasting(&cluster, &mut observed).await.remedy.contains("`borough cluster resume 1`"));
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_loses_ground_is_a_condition() {
    let (cluster, mut observed) = splitting();
    for (entries, is_raised) in [(500, false), (400, false), (900, true), (300, false)] {
        advance(WAIT_MAX).await;
        observed.note_copy_lag(1, (0, 6), entries);
        let found = raised(&cluster, &mut observed);
        assert_eq!(
            found.iter().any(|it| it.remedy.starts_with("write less")),
            is_raised,
            "{entries}: {found:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn splits_that_cannot_start_are_one_condition_and_a_failure_is_one_at_once() {
    let cluster = spread(3, 6);
    let mut observed = reporting(&cluster, |_| LARGE);
    observed.lose(NodeId(3));
    let found = lasting(&cluster, &mut observed).await;
    assert_eq!(
        found.message,
        "the split or merge of shard 0 (and of 5 more) is due, but waits: its node 3 is not up"
    );

    let (mut cluster, mut observed) = splitting();
    end_all(&mut cluster, &failure());
    let [found] = raised(&cluster, &mut observed).try_into().unwrap();
    assert!(found.message.ends_with("operation 1 has failed: a test"), "{found:?}");
}

#[tokio::test(start_paused = true)]
async fn an_operation_of_any_kind_is_a_condition_once_it_has_waited_without_progress() {
    let catalog = spread(3, 6).0;
    for kind in ["rebalance", "drain", "repair", "index", "merge", "replicas", "engine", "purge", "time"] {
        let mut observed = observing(wire::NodeReport::default());
        let waits = Some("node 3 is silent".to_owned());
        let operation =
            OperationStatus { id: "7".to_owned(), kind: kind.to_owned(), waits, ..Default::default() };
        for (bytes_done, expected) in [(0, 0), (0, 1), (5, usize::from(kind == "merge")), (5, 1)] {
            let operations = [OperationStatus { bytes_done, ..operation.clone() }];
            observed.stalls.note_operations(&operations);
            assert_eq!(stalls::conditions(&catalog, &observed, &operations).len(), expected, "{kind}");
            advance(WAIT_MAX).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_may_wait_until_a_replaced_shard_is_deleted() {
    let (cluster, mut observed) = splitting();
    raised(&cluster, &mut observed);
    let waits = Some("it was replaced".to_owned());
    let purge =
        [OperationStatus { id: "2".to_owned(), kind: "purge".to_owned(), waits, ..Default::default() }];
    for expected in [0, 0, 1] {
        observed.stalls.note_operations(&purge);
        assert_eq!(stalls::conditions(&cluster.0, &observed, &purge).len(), expected);
        advance(PlacementConfig::default().keep_replaced).await;
    }
}

#[tokio::test(start_paused = true)]
async fn moves_that_wait_for_their_turn_are_no_condition() {
    let (catalog, mut observed) = (spread(3, 6).0, observing(wire::NodeReport::default()));
    let operation = |id: &str, kind: &str, waits: Option<&str>| OperationStatus {
        id: id.to_owned(),
        kind: kind.to_owned(),
        waits: waits.map(str::to_owned),
        ..Default::default()
    };
    let operations =
        [operation("1", "rebalance", Some("other moves are under way")), operation("2", "repair", None)];
    for _ in 0..2 {
        advance(WAIT_MAX).await;
        observed.stalls.note_operations(&operations);
    }
    assert_eq!(stalls::conditions(&catalog, &observed, &operations), []);
}

#[tokio::test(start_paused = true)]
async fn new_shards_are_unavailable_only_after_an_election_that_nobody_won() {
    // The nodes may not have reported the targets at all.
    for is_reported in [true, false] {
        let (mut cluster, _) = splitting();
        let split = running(&cluster).remove(0);
        let mut observed = Observed::new(Duration::from_secs(3), Duration::from_secs(60));
        let mut pass_seconds = async |cluster: &Cluster, seconds: u32| {
            for _ in 0..seconds {
                advance(Duration::from_secs(1)).await;
                observed.tick(cluster.map().wire());
                for node in 1..=3 {
                    let targets = split.targets.iter().filter(|_| is_reported);
                    let replicas =
                        targets.map(|info| wire::ReplicaReport { shard: info.id, ..Default::default() });
                    observed.report(wire::NodeReport {
                        node,
                        replicas: replicas.collect(),
                        ..Default::default()
                    });
                }
            }
            let shards = status::document(&cluster.0, &observed).shards;
            shards.iter().any(|shard| shard.id == split.targets[0].id && shard.state == "unavailable")
        };
        pass_seconds(&cluster, 10).await;
        end_all(&mut cluster, &Action::Commit(true));
        for (seconds, is_unavailable) in [(0, false), (2, false), (2, true)] {
            assert_eq!(pass_seconds(&cluster, seconds).await, is_unavailable, "{is_reported}, {seconds} s");
        }
    }
}
