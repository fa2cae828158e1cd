//! Zones and `placement.leader-zones`.

use super::*;

const APPLIED: u64 = 10_000;

/// A settled cluster whose nodes, from 1, are in these zones.
fn zoned(zones: &[&str]) -> wire::Catalog {
    let mut catalog = cluster(zones.len() as u64, 6);
    for (node, zone) in catalog.map.as_mut().unwrap().nodes.iter_mut().zip(zones) {
        node.zone = (*zone).to_owned();
    }
    run(&mut catalog, &Vec::from_iter(1..=zones.len() as u64));
    catalog
}

/// All nodes are up and caught up, and `leader` leads every group. `change` may alter the report of node 1.
fn led_by(
    catalog: &wire::Catalog,
    leader: u64,
    listed: &[&str],
    change: fn(&mut wire::NodeReport),
) -> Observed {
    let map = catalog.map.as_ref().unwrap();
    let listed = listed.iter().map(|&zone| zone.to_owned()).collect();
    let mut observed = observed(&[], &[]).with_leader_zones(listed);
    for node in map.nodes.iter().map(|info| info.id) {
        let replicas = groups(catalog).zip(groups_of(map)).filter_map(|(info, group)| {
            Some(wire::ReplicaReport {
                shard: info.id,
                meta: group == GroupId::META,
                replica: info.replicas.iter().find(|replica| replica.node == node)?.id,
                leader: node == leader,
                term: 2,
                applied_index: APPLIED,
                ..Default::default()
            })
        });
        let replicas = replicas.collect();
        let mut report = wire::NodeReport { node, replicas, disk_free_bytes: 1 << 40, ..Default::default() };
        if node == 1 {
            change(&mut report);
        }
        observed.report(report);
    }
    observed.tick(map);
    observed
}

/// The node that each transfer goes to.
fn targets(catalog: &wire::Catalog, observed: &Observed) -> Vec<u64> {
    let map = catalog.map.as_ref().unwrap();
    let target = |step| {
        let Step::Transfer { group, to, .. } = step else { panic!("{step:?}") };
        let (info, _) = groups(catalog).zip(groups_of(map)).find(|(_, of)| *of == group).unwrap();
        info.replicas.iter().find(|replica| replica.id == to.get()).unwrap().node
    };
    leaders(map, observed).into_iter().map(target).collect()
}

fn lag(report: &mut wire::NodeReport) {
    report.replicas.iter_mut().for_each(|replica| replica.applied_index = 1);
}

#[test]
fn leaders_move_to_the_first_zone_and_stay() {
    let catalog = zoned(&["a", "b", "c"]);
    for leader in [2, 3] {
        assert_eq!(targets(&catalog, &led_by(&catalog, leader, &["a", "b"], |_| {})), [1; 6]);
    }
    let changes: [fn(&mut wire::NodeReport); 2] = [|_| {}, lag];
    for change in changes {
        assert!(targets(&catalog, &led_by(&catalog, 1, &["a", "b"], change)).is_empty());
    }
}

#[test]
fn a_dead_lagging_draining_slow_or_full_node_gets_no_leaders() {
    let catalog = zoned(&["a", "b", "c"]);
    let troubles: [fn(&mut wire::NodeReport); 6] = [
        lag,
        |report| report.replicas.iter_mut().for_each(|replica| replica.term = 1),
        |report| report.disk_full = true,
        |report| report.disk_slow = true,
        |report| report.leaving = true,
        |report| report.lost = report.replicas.iter().map(|replica| replica.replica).collect(),
    ];
    for (leader, expected) in [(3, vec![2; 6]), (2, Vec::new())] {
        for trouble in troubles {
            assert_eq!(targets(&catalog, &led_by(&catalog, leader, &["a", "b"], trouble)), expected);
        }
        let mut observed = led_by(&catalog, leader, &["a", "b"], |_| {});
        let mut draining = catalog.clone();
        draining.map.as_mut().unwrap().nodes[0].set_state(NodeState::Draining);
        assert_eq!(targets(&draining, &observed), expected);
        observed.lose(NodeId(1));
        assert_eq!(targets(&catalog, &observed), expected);
    }
    assert!(!targets(&catalog, &led_by(&catalog, 3, &["a"], lag)).contains(&1), "no other zone is listed");
    let unzoned = targets(&catalog, &led_by(&catalog, 3, &[], |report| report.disk_slow = true));
    assert!(!unzoned.contains(&1), "{unzoned:?}");
}

#[test]
fn a_full_leader_hands_over_to_the_next_zone() {
    let catalog = zoned(&["a", "b", "c"]);
    let map = catalog.map.as_ref().unwrap();
    let observed = led_by(&catalog, 1, &["a", "c"], |report| report.disk_full = true);
    let to_third = groups(&catalog).zip(groups_of(map)).map(|(info, group)| {
        let to = ReplicaId(info.replicas.iter().find(|replica| replica.node == 3).unwrap().id);
        Step::Transfer { group, epoch: info.epoch, to }
    });
    assert_eq!(full_disks::transfers(map, &observed), to_third.collect::<Vec<_>>());
}

#[test]
fn the_meta_group_follows_the_shards() {
    let catalog = zoned(&["a", "b", "c"]);
    let mut observed = led_by(&catalog, 1, &["a"], |_| {});
    for node in [1, 3] {
        let mut report = observed.latest(NodeId(node)).unwrap().clone();
        report.replicas.iter_mut().filter(|replica| replica.meta).for_each(|meta| meta.leader = node == 3);
        observed.report(report);
    }
    assert_eq!(targets(&catalog, &observed), [1]);
}

#[test]
fn a_misspelt_zone_leaves_the_leaders_spread() {
    let catalog = zoned(&["a", "b", "c"]);
    let usual = targets(&catalog, &led_by(&catalog, 3, &[], |_| {}));
    assert_eq!(usual.len(), 4);
    assert_eq!(targets(&catalog, &led_by(&catalog, 3, &["A"], |_| {})), usual);
}

#[test]
fn replicas_return_to_three_zones_after_a_long_outage() {
    for listed in [Vec::new(), vec!["a".to_owned()]] {
        let mut catalog = zoned(&["a", "a", "b", "b", "c", "c"]);
        for (up, zones) in [(&[3, 4, 5, 6][..], 2), (&[1, 2, 3, 4, 5, 6][..], 3)] {
            for round in 0.. {
                assert!(round < 1000, "the plan does not come to rest");
                let observed = seen(&catalog, up).with_leader_zones(listed.clone());
                let steps = decided(&catalog, &observed, ALL);
                let changes: Vec<_> = steps.into_iter().filter_map(recorded).collect();
                if changes.is_empty() {
                    break;
                }
                for change in changes {
                    commit(&mut catalog, change);
                }
            }
            for info in groups(&catalog) {
                let held: BTreeSet<u64> =
                    info.replicas.iter().map(|replica| replica.node.div_ceil(2)).collect();
                assert_eq!(held.len(), zones, "{info:?}");
            }
        }
    }
}

/// Here the plan that follows each shard's first move is longer than the rest of the first plan.
#[test]
fn a_repair_is_not_replanned_for_ever_when_shards_have_a_choice_of_zones() {
    let mut catalog = zoned(&["a", "b", "a", "b", "a"]);
    let placement = [[1, 3, 4], [1, 3, 4], [2, 3, 5], [1, 2, 5], [3, 4, 5], [2, 3, 5]];
    for (info, nodes) in catalog.map.as_mut().unwrap().shards.iter_mut().zip(placement) {
        for (replica, node) in info.replicas.iter_mut().zip(nodes) {
            replica.node = node;
        }
    }
    run(&mut catalog, &[1, 2, 3, 4]);
    assert_eq!(counts(&catalog)[&5], 0);
    assert!(catalog.operations.iter().all(|operation| !is_open(operation)));
}
