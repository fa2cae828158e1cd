//! Nodes whose disks are full.

use std::iter::repeat;

use super::repairs::{held, replacing};
use super::*;
use crate::progress;

const FREE_MIN: u64 = 1000;
const PLENTY: u64 = 1 << 40;

/// Repeats the report of every node in `up`, with its replicas and the given free bytes.
fn say(observed: &mut Observed, map: &wire::ClusterMap, up: &[u64], free: impl Fn(u64) -> u64) {
    for &node in up {
        let mut report = observed.latest(NodeId(node)).unwrap().clone();
        report.disk_free_bytes = free(node);
        for (info, meta) in map.shards.iter().zip(repeat(false)).chain(map.meta.iter().zip(repeat(true))) {
            let own = info.replicas.iter().find(|replica| replica.node == node);
            let told = report.replicas.iter().any(|told| (told.meta, told.shard) == (meta, info.id));
            if let Some(own) = own.filter(|_| !told) {
                let own = wire::ReplicaReport { shard: info.id, replica: own.id, meta, ..Default::default() };
                report.replicas.push(own);
            }
        }
        report.replicas.iter_mut().for_each(|replica| replica.bytes = 10);
        observed.report(report);
    }
    observed.tick(map);
}

/// As [`seen`], with full disks on the nodes of `full`.
fn seen_full(catalog: &wire::Catalog, up: &[u64], full: &[u64]) -> Observed {
    let mut observed = seen(catalog, up).with_disk_free_bytes_min(FREE_MIN);
    let free = |node| if full.contains(&node) { FREE_MIN - 1 } else { PLENTY };
    say(&mut observed, catalog.map.as_ref().unwrap(), up, free);
    observed
}

/// Like [`run`], but full nodes refuse new replicas. Returns the highest number of concurrent moves.
fn run_full(catalog: &mut wire::Catalog, up: &[u64], full: &[u64]) -> usize {
    let mut most = 0;
    for _round in 0..1000 {
        let steps = decided(catalog, &seen_full(catalog, up, full), ALL);
        let refused = |step: &Step| match step {
            Step::Move { group, act: Act::Switch { .. }, .. } => {
                unfinished(catalog).get(&group.get()).is_some_and(|step| full.contains(&step.to))
            }
            _ => false,
        };
        let changes: Vec<_> = steps.into_iter().filter(|step| !refused(step)).filter_map(recorded).collect();
        if changes.is_empty() {
            return most;
        }
        for change in changes {
            commit(catalog, change);
        }
        let copying = |step: &&&wire::Move| step.step() == MoveStep::Copying && relocates(step);
        most = most.max(unfinished(catalog).values().filter(copying).count());
    }
    let last: Vec<_> = catalog.operations.iter().map(|operation| operation.moves.last()).collect();
    panic!("the plan does not come to rest: {last:?}");
}

#[test]
fn a_full_node_gets_nothing_and_a_dead_one_is_replaced_all_the_same() {
    let mut catalog = cluster(6, 12);
    run(&mut catalog, &[1, 2, 3, 4, 5, 6]);
    let before = counts(&catalog);
    let at_once = run_full(&mut catalog, &[1, 3, 4, 5, 6], &[6]);
    assert_eq!((held(&catalog, 2), counts(&catalog)[&6]), (0, before[&6]));
    assert_eq!(at_once, ALL.moves_max, "a node that is down is not spared");
    assert!(catalog.operations.iter().all(|operation| !is_open(operation)));
    assert!(catalog.map.as_ref().unwrap().shards.iter().all(|info| info.replicas.len() == 3));
}

#[test]
fn a_move_with_only_full_targets_waits_and_reports_why() {
    let mut catalog = cluster(4, 12);
    run(&mut catalog, &[1, 2, 3, 4]);
    let up = [1, 2, 4];
    run_full(&mut catalog, &up, &[4]);
    assert!(held(&catalog, 3) > 0);
    let repair = catalog.operations.last().unwrap();
    let mut observed = seen_full(&catalog, &up, &[4]);
    let outlook = next(&catalog, &observed, ALL).1.unwrap();
    observed.expects(outlook);
    let told = progress::status(&catalog, repair, &observed, true);
    let told = (told.kind.as_str(), told.state.as_str(), told.waits.as_deref());
    assert_eq!(told, ("repair", "running", Some("node 4 has no room on its disk for more")));
    let why = cannot_drain(&catalog, &observed, NodeId(1)).unwrap();
    assert!(why.ends_with("Not enough disk space on: 4."), "{why}");
    run_full(&mut catalog, &up, &[]);
    assert_eq!(held(&catalog, 3), 0);
    assert!(catalog.operations.iter().all(|operation| !is_open(operation)));
}

#[test]
fn full_nodes_give_to_one_that_joins() {
    let mut catalog = cluster(3, 32);
    run(&mut catalog, &[1, 2, 3]);
    let join = wire::JoinRequest { incarnation: "i4".to_owned(), ..Default::default() };
    commit(&mut catalog, Change::Join(join));
    run_full(&mut catalog, &[1, 2, 3, 4], &[1, 2, 3]);
    assert_eq!(counts(&catalog).into_values().collect::<Vec<_>>(), [24; 4]);
}

/// One of the full nodes has the fewest replicas, so the best plan would give it more.
#[test]
fn full_nodes_give_to_one_that_joins_though_another_lacks_more() {
    let mut catalog = cluster(3, 32);
    run(&mut catalog, &[1, 2, 3]);
    for (node, up) in [(4, &[1, 2, 3, 4][..]), (5, &[1, 2, 3, 4, 5])] {
        let join = wire::JoinRequest { incarnation: format!("i{node}"), ..Default::default() };
        commit(&mut catalog, Change::Join(join));
        run_full(&mut catalog, up, &[1, 2, 3, 4]);
    }
    assert_eq!(counts(&catalog).into_values().collect::<Vec<_>>(), [24, 24, 24, 0, 24]);
}

#[tokio::test(start_paused = true)]
async fn a_copy_to_a_node_that_stays_full_is_made_elsewhere() {
    let (mut catalog, shard, to) = replacing();
    let (map, up) = (catalog.map.clone().unwrap(), [1, 3, 4, 5]);
    let mut observed = seen_full(&catalog, &up, &[]);
    let takes_back = |observed: &Observed| {
        decided(&catalog, observed, ALL).into_iter().find(|step| {
            let back = matches!(step, Step::Move { act: Act::TakeBack, .. });
            back && matches!(step, Step::Move { group, .. } if *group == GroupId::from(shard))
        })
    };
    // Each time the disk fills, the copy fails and frees its space.
    for round in 0..6 {
        let free = if round % 2 == 0 { FREE_MIN - 1 } else { FREE_MIN + 30 };
        say(&mut observed, &map, &up, |node| if node == to { free } else { PLENTY });
        assert_eq!(takes_back(&observed), None, "round {round}");
        tokio::time::advance(Duration::from_secs(20)).await;
    }
    say(&mut observed, &map, &up, |node| if node == to { 0 } else { PLENTY });
    let back = takes_back(&observed).unwrap();
    commit(&mut catalog, recorded(back).unwrap());
    run_full(&mut catalog, &up, &[to]);
    assert_eq!(held(&catalog, 2), 0);
    assert!(all_voters(&catalog));
}

#[test]
fn a_copy_that_has_filled_a_disk_is_given_up_at_once_and_made_elsewhere() {
    let (mut catalog, shard, to) = replacing();
    let (map, up, group) = (catalog.map.clone().unwrap(), [1, 3, 4, 5], GroupId::from(shard));
    let learner = unfinished(&catalog)[&group.get()].learner;
    let mut observed = seen_full(&catalog, &up, &[]);
    let mut report = observed.latest(NodeId(to)).unwrap().clone();
    report.replicas.iter_mut().for_each(|replica| replica.copy_filled_disk = replica.replica == learner);
    observed.report(report);
    // The refused snapshot has freed its space, so no report has shown a full disk.
    say(&mut observed, &map, &up, |node| if node == to { FREE_MIN + 30 } else { PLENTY });
    let is_back =
        |step: &Step| matches!(step, Step::Move { act: Act::TakeBack, group: of, .. } if *of == group);
    let back = decided(&catalog, &observed, ALL).into_iter().find(is_back).unwrap();
    assert!(!observed.has_room(NodeId(to)));
    commit(&mut catalog, recorded(back).unwrap());
    run_full(&mut catalog, &up, &[to]);
    assert!(groups(&catalog).flat_map(|info| &info.replicas).all(|replica| replica.id != learner));
    assert_eq!(held(&catalog, 2), 0);
}

/// How many leaderships each node is to get now.
fn heirs(catalog: &wire::Catalog, observed: &Observed, allowed: Allowed) -> BTreeMap<u64, usize> {
    let mut heirs = BTreeMap::new();
    for step in decided(catalog, observed, allowed) {
        let Step::Transfer { to, .. } = step else { continue };
        let mut replicas = groups(catalog).flat_map(|info| &info.replicas);
        let heir = replicas.find(|replica| replica.id == to.get()).unwrap();
        *heirs.entry(heir.node).or_default() += 1;
    }
    heirs
}

/// Disables leader balancing, so that only urgent transfers remain.
const URGENT: Allowed = Allowed { leaders: false, ..ALL };

#[test]
fn others_lead_instead_of_a_full_node_where_they_can_commit() {
    let (mut catalog, up) = (cluster(3, 12), [1, 2, 3]);
    run(&mut catalog, &up);
    let mut observed = seen_full(&catalog, &up, &[1]);
    let mut first = observed.latest(NodeId(1)).unwrap().clone();
    assert_eq!(first.replicas.iter().filter(|replica| replica.leader).count(), 12);
    assert_eq!(heirs(&catalog, &observed, URGENT), BTreeMap::from([(2, 6), (3, 6)]));
    first.replicas.push(wire::ReplicaReport { meta: true, leader: true, ..Default::default() });
    observed.report(first);
    assert_eq!(heirs(&catalog, &observed, URGENT).into_values().sum::<usize>(), 13, "the catalog's, too");
    for full in [&[][..], &[1, 2], &[1, 2, 3]] {
        assert_eq!(heirs(&catalog, &seen_full(&catalog, &up, full), URGENT), BTreeMap::new(), "{full:?}");
    }
}

/// The nodes with space must form a quorum that is caught up, or no leader could commit a write soon.
#[test]
fn a_voter_that_lags_is_not_counted_on() {
    let (mut catalog, up) = (cluster(3, 12), [1, 2, 3]);
    run(&mut catalog, &up);
    let mut observed = observed(&up, &[]);
    let mut say = |node, applied_index| {
        let replicas = catalog.map.iter().flat_map(|map| &map.shards).map(|info| wire::ReplicaReport {
            shard: info.id,
            replica: info.replicas.iter().find(|replica| replica.node == node).unwrap().id,
            leader: node == 1,
            applied_index,
            ..Default::default()
        });
        let replicas = replicas.collect();
        // The node itself reports that it is full, because its limit may differ from the meta leader's.
        observed.report(wire::NodeReport { node, disk_full: node == 1, replicas, ..Default::default() });
        heirs(&catalog, &observed, URGENT)
    };
    say(1, 1000);
    say(2, 10);
    assert_eq!(say(3, 990), BTreeMap::new());
    assert_eq!(say(2, 980), BTreeMap::from([(2, 6), (3, 6)]));
}

/// A node's limit may be far above the one that the meta leader has.
#[test]
fn a_node_that_reported_a_full_disk_leads_again_with_twice_that_free_space() {
    let (mut catalog, up) = (cluster(3, 12), [1, 2, 3]);
    run(&mut catalog, &up);
    let map = catalog.map.clone().unwrap();
    let leaders: Vec<_> = (0..12).map(|shard| (shard, 2 + u64::from(shard % 2))).collect();
    let mut observed = observed(&up, &leaders).with_disk_free_bytes_min(FREE_MIN);
    let mut gets = |own_limit, free| {
        let mut report = observed.latest(NodeId(1)).unwrap().clone();
        report.disk_full = free < own_limit;
        observed.report(report);
        say(&mut observed, &map, &up, |node| if node == 1 { free } else { PLENTY });
        heirs(&catalog, &observed, ALL).values().sum::<usize>()
    };
    let limit = 50 * FREE_MIN;
    for (free, leaderships) in [(limit - 1, 0), (limit, 0), (2 * limit - 3, 0), (2 * limit - 2, 4)] {
        assert_eq!(gets(limit, free), leaderships, "{free} free");
    }
    // The node restarts with a lower limit.
    assert_eq!(gets(limit, limit - 1), 0);
    assert_eq!(gets(FREE_MIN, limit - 1), 4);
}

#[test]
fn a_node_that_was_full_leads_again_when_it_has_had_room() {
    let (mut catalog, up) = (cluster(3, 12), [1, 2, 3]);
    run(&mut catalog, &up);
    let leaders: Vec<_> = (0..12).map(|shard| (shard, 2 + u64::from(shard % 2))).collect();
    let mut observed = observed(&up, &leaders).with_disk_free_bytes_min(FREE_MIN);
    // Twice the limit and two replicas.
    for (free, gets) in [(FREE_MIN - 1, 0), (FREE_MIN, 0), (2 * FREE_MIN + 39, 0), (2 * FREE_MIN + 40, 4)] {
        let map = catalog.map.as_ref().unwrap();
        say(&mut observed, map, &up, |node| if node == 1 { free } else { PLENTY });
        let heirs = heirs(&catalog, &observed, ALL);
        assert_eq!(heirs.values().sum::<usize>(), gets, "{free} free: {heirs:?}");
        assert_eq!(heirs.get(&1).copied().unwrap_or_default(), gets, "{free} free: {heirs:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Some nodes are full, one is dead, one is draining and some have just joined. Full nodes get nothing,
    /// and planning converges.
    #[test]
    fn full_nodes_get_no_replicas_and_placement_converges(
        first in 2_u64..6, joins in 0_u64..4, zones in 1_u64..4, shards in 1_u32..24, full in any::<u8>(),
        dead in 0_u64..9, drained in 0_u64..9,
    ) {
        let mut catalog = cluster(first, shards);
        let zone = |node: u64| format!("z{}", node % zones);
        for node in catalog.map.as_mut().unwrap().nodes.iter_mut() {
            node.zone = zone(node.id);
        }
        run(&mut catalog, &(1..=first).collect::<Vec<_>>());
        for node in first + 1..=first + joins {
            let (incarnation, zone) = (format!("i{node}"), zone(node));
            commit(&mut catalog, Change::Join(wire::JoinRequest { incarnation, zone, ..Default::default() }));
        }
        let up: Vec<u64> = (1..=first + joins).filter(|&node| node != dead).collect();
        let full: Vec<u64> = up.iter().copied().filter(|node| full >> (node % 8) & 1 == 1).collect();
        if up.contains(&drained) && cannot_drain(&catalog, &seen_full(&catalog, &up, &full), NodeId(drained)).is_none() {
            drain(&mut catalog, drained, false);
        }
        let held = |catalog: &wire::Catalog| full.iter().map(|&node| held(catalog, node)).collect::<Vec<_>>();
        let before = held(&catalog);
        run_full(&mut catalog, &up, &full);
        let after = held(&catalog);
        prop_assert!(after.iter().zip(&before).all(|(after, before)| after <= before), "{:?} {:?}", before, after);
        prop_assert!(all_voters(&catalog));
        let open = up.iter().filter(|node| !full.contains(node) && **node != drained).count();
        for info in &catalog.map.as_ref().unwrap().shards {
            let alive = info.replicas.iter().filter(|replica| up.contains(&replica.node)).count();
            prop_assert!(alive >= open.min(3), "{:?}", info);
        }
    }
}
