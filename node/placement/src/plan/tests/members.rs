//! Membership of the meta group.

use super::*;

fn members(catalog: &wire::Catalog) -> Vec<u64> {
    let info = catalog.map.as_ref().unwrap().meta.as_ref().unwrap();
    let mut members: Vec<u64> = info.replicas.iter().map(|replica| replica.node).collect();
    members.sort_unstable();
    members
}

fn join(catalog: &mut wire::Catalog, node: u64, zone: &str) {
    let (incarnation, zone) = (format!("i{node}"), zone.to_owned());
    commit(catalog, Change::Join(wire::JoinRequest { incarnation, zone, ..Default::default() }));
}

/// Members in each of the zones a, b and c, where nodes 1 to 3 are in the first, 4 to 6 in the second.
fn spread(catalog: &wire::Catalog) -> [usize; 3] {
    let members = members(catalog);
    [1..=3, 4..=6, 7..=9].map(|zone| members.iter().filter(|&node| zone.contains(node)).count())
}

fn in_three_zones() -> wire::Catalog {
    let mut catalog = cluster(1, 4);
    for node in 1..=9 {
        join(&mut catalog, node, ["a", "b", "c"][(node - 1) as usize / 3]);
    }
    catalog
}

#[test]
fn a_zone_that_returns_is_in_the_catalogs_group_again() {
    let all: Vec<u64> = (1..=9).collect();
    let mut catalog = in_three_zones();
    run(&mut catalog, &all);
    let even = |catalog: &wire::Catalog| {
        let spread = spread(catalog);
        (spread.iter().sum::<usize>(), spread.into_iter().max(), spread.into_iter().min())
    };
    assert_eq!(even(&catalog), (5, Some(2), Some(1)));
    for away in [1..=3, 4..=6, 7..=9] {
        let left: Vec<u64> = all.iter().copied().filter(|node| !away.contains(node)).collect();
        run(&mut catalog, &left);
        assert_eq!(even(&catalog), (5, Some(3), Some(0)), "{away:?} is away");
        run(&mut catalog, &all);
        assert_eq!(even(&catalog), (5, Some(2), Some(1)), "{away:?} is back");
    }
}

#[test]
fn a_cluster_that_grows_into_other_zones_takes_its_catalog_there() {
    let mut catalog = cluster(1, 4);
    for node in 1..=3 {
        join(&mut catalog, node, "a");
    }
    run(&mut catalog, &[1, 2, 3]);
    for node in 4..=6 {
        join(&mut catalog, node, "b");
    }
    run(&mut catalog, &[1, 2, 3, 4, 5, 6]);
    for node in 7..=9 {
        join(&mut catalog, node, "c");
    }
    run(&mut catalog, &(1..=9).collect::<Vec<_>>());
    assert_eq!(spread(&catalog).into_iter().max(), Some(2), "{:?}", members(&catalog));
}

#[test]
fn a_dead_member_stays_unless_there_is_another_or_enough_are_alive() {
    let mut catalog = cluster(3, 4);
    run(&mut catalog, &[1, 2, 3]);
    run(&mut catalog, &[1, 2]);
    assert_eq!(members(&catalog), [1, 2, 3], "the first and the third go on should the second die");
    join(&mut catalog, 4, "");
    run(&mut catalog, &[1, 2, 4]);
    assert_eq!(members(&catalog), [1, 2, 4]);

    let mut catalog = cluster(5, 4);
    run(&mut catalog, &[1, 2, 3, 4, 5]);
    run(&mut catalog, &[1, 2, 3, 4]);
    assert_eq!(members(&catalog).len(), 3, "one of three may die, as of four");
    run(&mut catalog, &[1, 2, 3]);
    assert_eq!(members(&catalog), [1, 2, 3]);
}

#[test]
fn dead_members_are_replaced_before_draining_ones() {
    let mut catalog = cluster(3, 1);
    run(&mut catalog, &[1, 2, 3]);
    // Without shards it may leave, however few are left.
    catalog.map.as_mut().unwrap().shards[0].replicas.retain(|replica| replica.node == 3);
    let id = drain(&mut catalog, 1, false);
    let mut seen_members = vec![members(&catalog)];
    while state_of(&catalog, id) == OperationState::Running {
        assert!(!tick(&mut catalog, &[1, 3]).is_empty());
        seen_members.push(members(&catalog));
    }
    seen_members.dedup();
    assert_eq!(seen_members, [vec![1, 2, 3], vec![1, 3], vec![3]]);
}
