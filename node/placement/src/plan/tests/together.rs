//! When leaders are kept on one node, and on which.

use tokio::time::Instant;

use super::*;

const IDLE: [f64; 3] = [0.1, 0.1, 0.1];
/// Neither saturated, nor little enough for one node.
const MODERATE: [f64; 3] = [0.5, 0.3, 0.3];
const SATURATED: [f64; 3] = [0.9, 0.3, 0.3];
const MINUTE: Duration = Duration::from_secs(60);

fn settled(nodes: u64) -> wire::Catalog {
    let mut catalog = cluster(nodes, 4);
    run(&mut catalog, &Vec::from_iter(1..=nodes));
    catalog
}

/// The nodes that lead shards 0 to 3, and how busy nodes 1 to 3 are.
fn loaded(led_by: [u64; 4], busy: [f64; 3]) -> Observed {
    let mut observed = observed(&[1, 2, 3], &Vec::from_iter((0_u32..).zip(led_by)));
    for (node, busy) in (1_u64..).zip(busy) {
        let mut report = observed.latest(NodeId(node)).unwrap().clone();
        report.busy = busy;
        for replica in &mut report.replicas {
            replica.mean_requests_per_second = 1000.0;
        }
        observed.report(report);
    }
    observed
}

/// The node that each transfer goes to.
fn targets(catalog: &wire::Catalog, observed: &Observed) -> Vec<u64> {
    let target = |step| {
        let Step::Transfer { to, .. } = step else { panic!("{step:?}") };
        groups(catalog).flat_map(|info| &info.replicas).find(|replica| replica.id == to.get()).unwrap().node
    };
    leaders(catalog.map.as_ref().unwrap(), observed).into_iter().map(target).collect()
}

#[test]
fn leaders_gather_on_the_node_that_has_most_unless_it_leaves() {
    let mut catalog = settled(3);
    let together = |led_by| {
        let mut observed = loaded(led_by, IDLE);
        observed.keeps_leaders_together = true;
        observed
    };
    assert_eq!(targets(&catalog, &together([1, 2, 2, 3])), [2, 2]);
    assert!(targets(&catalog, &together([2; 4])).is_empty());
    assert_eq!(targets(&catalog, &loaded([2; 4], IDLE)).len(), 2, "otherwise they spread");
    let map = catalog.map.as_ref().unwrap();
    assert_eq!(crate::progress::rebalance_plan(&catalog, map, &together([2; 4])).transfers, 0);

    drain(&mut catalog, 2, false);
    assert_eq!(targets(&catalog, &together([2; 4])), [1; 4]);
}

#[test]
fn leaders_spread_when_their_node_is_busy_and_gather_only_after_a_calm() {
    let (catalog, start, mut gathering) = (settled(3), Instant::now(), Gathering::default());
    let (one, several) = ([1; 4], [1, 1, 2, 3]);
    for (minute, led_by, busy, expected) in [
        (0, one, MODERATE, true),
        // An election has taken some away.
        (1, several, MODERATE, true),
        // Spreading would only add work.
        (2, one, [0.9; 3], true),
        (3, one, SATURATED, false),
        (60, several, MODERATE, false),
        (69, several, IDLE, false),
        (70, several, IDLE, true),
        (71, one, MODERATE, true),
    ] {
        let (map, now) = (catalog.map.as_ref().unwrap(), start + MINUTE * minute);
        assert_eq!(gathering.is_wanted(map, &loaded(led_by, busy), now), expected, "at minute {minute}");
    }
}

#[test]
fn leaders_stay_spread_under_load_with_more_nodes_than_replicas_and_with_leader_zones() {
    let at_first = |nodes, observed: Observed| {
        Gathering::default().is_wanted(settled(nodes).map.as_ref().unwrap(), &observed, Instant::now())
    };
    let spread = |busy| loaded([1, 1, 2, 3], busy);
    assert!(at_first(3, spread(IDLE)));
    assert!(!at_first(3, spread(MODERATE)));
    assert!(!at_first(4, spread(IDLE)));
    assert!(!at_first(3, spread(IDLE).with_leader_zones(vec!["a".to_owned()])));
}
