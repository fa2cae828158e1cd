//! Shares of limits, of load and of slots.

use super::*;

/// Clients that have a row each.
pub fn clients(count: usize) -> Vec<Client> {
    let mut rows = BTreeSet::new();
    std::iter::repeat_with(|| Client(rand::random()))
        .filter(|client| rows.insert(client.row()))
        .take(count)
        .collect()
}

/// The percentage that each client loses after a period in which it sent this much.
fn shed(sent: &[u32], percent: u32) -> Vec<u32> {
    let (start, clients) = (Instant::now(), clients(sent.len()));
    let offered = Offered::new(start);
    clients.iter().zip(sent).for_each(|(&client, &weight)| offered.record(client, weight, start));
    offered.record(clients[0], 0, start + PERIOD);
    clients.iter().map(|&client| offered.shed_percent(client, percent)).collect()
}

#[test]
fn the_heaviest_client_is_shed_first() {
    assert_eq!(shed(&[1000], 30), [30]);
    assert_eq!(shed(&[100, 300, 600], 0), [0, 0, 0]);
    assert_eq!(shed(&[100, 300, 600], 30), [0, 0, 50]);
    assert_eq!(shed(&[100, 300, 600], 60), [0, 50, 75]);
    assert_eq!(shed(&[100, 3000], 95), [0, 97], "a small client is spared even then");
    assert_eq!(shed(&[1; 2000], 40), [40; 2000], "equal clients share the loss");
}

#[test]
fn without_a_period_all_are_shed_alike_and_a_new_client_counts_at_once() {
    let (start, clients) = (Instant::now(), clients(2));
    let offered = Offered::new(start);
    offered.record(clients[0], 100, start);
    assert_eq!(offered.shed_percent(clients[0], 20), 20);
    offered.record(clients[1], 1, start + PERIOD);
    assert_eq!(offered.shed_percent(clients[1], 20), 0);
    offered.record(clients[1], 799, start + PERIOD);
    assert_eq!(offered.shed_percent(clients[1], 20), 90);
}

#[test]
fn a_burst_of_the_only_client_is_shed_no_more_than_asked() {
    let (start, client) = (Instant::now(), Client(1));
    let offered = Offered::new(start);
    offered.record(client, 5, start);
    offered.record(client, 1000, start + PERIOD);
    assert_eq!(offered.shed_percent(client, 20), 20);
}

#[test]
fn a_client_that_waits_for_its_requests_stays_heavy_for_a_while() {
    let (start, clients) = (Instant::now(), clients(2));
    let offered = Offered::new(start);
    offered.record(clients[0], 1000, start);
    let light_loses = |period| {
        offered.record(clients[1], 10, start + PERIOD * period);
        offered.shed_percent(clients[1], 50)
    };
    let losses: Vec<_> = (1..=30).map(light_loses).collect();
    assert_eq!((&losses[..4], losses.last()), (&[0; 4][..], Some(&50)));
}

#[test]
fn a_node_is_relieved_of_the_clients_that_load_it() {
    let (start, clients, offered) = (Instant::now(), clients(2), OfferedToNodes::default());
    for now in [start, start + PERIOD] {
        for (node, client, weight) in [(1, 0, 300), (1, 1, 10), (2, 1, 5000)] {
            offered.record(NodeId(node), clients[client], weight, now);
        }
    }
    let shed = |node| [0, 1].map(|client| offered.shed_percent(NodeId(node), clients[client], 50));
    assert_eq!([shed(1), shed(2), shed(3)], [[52, 0], [0, 50], [50, 50]]);
    offered.record(NodeId(3), clients[0], 1, start + NODE_IDLE * 2);
    assert_eq!(offered.0.load().len(), 1, "idle nodes are forgotten");
}

#[test]
fn only_light_clients_pass_a_limit_and_only_by_its_headroom() {
    assert!(allows(160, 160, || 160));
    assert!(!allows(160, 161, || 11));
    assert!(allows(160, 180, || 10));
    assert!(!allows(160, 181, || 1));
}

#[test]
fn slots_move_until_the_shares_are_equal() {
    let (slots, stop) = (Slots::new(7), CancellationToken::new());
    let fill = |client| std::iter::from_fn(|| Some(slots.take(Client(client), &stop)?.0)).collect::<Vec<_>>();
    let held = |own: &[Slot]| own.iter().filter(|slot| !slot.ended.is_cancelled()).count();
    let first = fill(1);
    assert_eq!(held(&first), 7);
    let (second, third) = (fill(2), fill(3));
    assert_eq!([held(&first), held(&second), held(&third), slots.taken()], [3, 2, 2, 7]);
    assert_eq!(held(&first[..3]), 3, "the newest go first");
    drop(first);
    assert_eq!(slots.taken(), 4);
    stop.cancel();
    assert_eq!(held(&second), 0);
    drop((second, third));
    let holders = slots.holders.lock();
    assert!(holders.taken == 0 && holders.slots.is_empty() && holders.by_count.is_empty());
}
