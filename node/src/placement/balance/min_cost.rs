//! Minimizes the cost of a placement: first its moves and then its bytes, while keeping it as even over zones
//! and nodes.
//!
//! A placement is a flow from each group through its zones to nodes. It has minimum cost exactly if there is
//! no negative-cost cycle of changes, each of which passes one replica from a node or zone to the next (Klein
//! 1967, "A primal method for minimal cost flows"). Such cycles are found with Bellman-Ford and cancelled.

/// Cost weights, in order of priority: a group's zone balance, node balance, and moves. Bytes come last.
const ZONE: i128 = 1 << 100;
const NODE: i128 = 1 << 80;
const MOVE: i128 = 1 << 60;
/// The work budget, a few hundredths of a second. Larger clusters get a good placement that may not be
/// optimal.
const STEPS_MAX: usize = 10_000_000;

/// One group's placement, with nodes given by number.
#[derive(Debug, Clone)]
pub(super) struct Placed {
    /// Bytes of a replica.
    pub size: u64,
    /// The nodes that held it before planning.
    pub start: Vec<usize>,
    /// The nodes that are planned to hold it.
    pub here: Vec<usize>,
    /// The zones of fixed replicas, on nodes that are not part of this problem.
    pub kept: Vec<usize>,
    /// The zones that must not lose their last replica.
    pub pinned: Vec<usize>,
}

/// An arc that moves one replica from vertex `from` to vertex `to`.
#[derive(Debug, Clone, Copy)]
struct Arc {
    from: usize,
    to: usize,
    cost: i128,
}

/// Numbers the vertices in this order: groups, each group's zones, nodes, and the sink.
struct Numbers {
    groups: usize,
    zones: usize,
    nodes: usize,
}

impl Numbers {
    fn zone(&self, group: usize, zone: usize) -> usize {
        self.groups + group * self.zones + zone
    }

    fn node(&self, node: usize) -> usize {
        self.groups * (1 + self.zones) + node
    }

    fn end(&self) -> usize {
        self.node(self.nodes)
    }

    fn group_of(&self, vertex: usize) -> Option<usize> {
        let zones = self.groups..self.node(0);
        zones.contains(&vertex).then(|| (vertex - self.groups) / self.zones)
    }

    fn node_of(&self, vertex: usize) -> Option<usize> {
        (self.node(0)..self.end()).contains(&vertex).then(|| vertex - self.node(0))
    }
}

/// Improves `placed` for as long as that lowers its cost. `zone_of` gives each node's zone.
pub(super) fn minimize(placed: &mut [Placed], zone_of: &[usize]) {
    let zones = zone_of.iter().max().map_or(0, |last| last + 1);
    let numbers = Numbers { groups: placed.len(), zones, nodes: zone_of.len() };
    let mut steps = 0;
    // Do not start unless the budget allows at least a few rounds.
    while placed.len() * zone_of.len() < STEPS_MAX / 8 {
        let arcs = arcs(placed, zone_of, &numbers);
        steps += arcs.len();
        let Some(cycle) = negative_cycle(numbers.end() + 1, &arcs, STEPS_MAX, &mut steps) else { return };
        for arc in cycle {
            if let (Some(group), Some(node)) = (numbers.group_of(arc.from), numbers.node_of(arc.to))
                && let Some(group) = placed.get_mut(group)
            {
                group.here.push(node);
            }
            if let (Some(node), Some(group)) = (numbers.node_of(arc.from), numbers.group_of(arc.to))
                && let Some(group) = placed.get_mut(group)
            {
                group.here.retain(|here| *here != node);
            }
        }
    }
}

/// The residual graph: every change by one replica, with its cost.
fn arcs(placed: &[Placed], zone_of: &[usize], numbers: &Numbers) -> Vec<Arc> {
    let mut arcs = Vec::with_capacity(placed.len() * (zone_of.len() + numbers.zones * 2) + zone_of.len() * 2);
    let mut push = |from: usize, to: usize, cost: i128| arcs.push(Arc { from, to, cost });
    let mut counts = vec![0_i128; zone_of.len()];
    for (at, group) in placed.iter().enumerate() {
        let mut held = vec![(0_i128, 0_i128); numbers.zones];
        for zone in group.here.iter().filter_map(|node| zone_of.get(*node)) {
            held.get_mut(*zone).into_iter().for_each(|(open, _)| *open += 1);
        }
        for zone in &group.kept {
            held.get_mut(*zone).into_iter().for_each(|(_, kept)| *kept += 1);
        }
        // With a single zone there is nothing to balance.
        let price = if numbers.zones > 1 { ZONE } else { 0 };
        for (zone, (open, kept)) in held.into_iter().enumerate() {
            push(at, numbers.zone(at, zone), (open + kept + 1) * price);
            if open > 0 && (open + kept > 1 || !group.pinned.contains(&zone)) {
                push(numbers.zone(at, zone), at, -(open + kept) * price);
            }
        }
        for (node, zone) in zone_of.iter().enumerate() {
            let new = if group.start.contains(&node) { 0 } else { MOVE + i128::from(group.size) };
            let zone = numbers.zone(at, *zone);
            if group.here.contains(&node) {
                push(numbers.node(node), zone, -new);
                counts.get_mut(node).into_iter().for_each(|count| *count += 1);
            } else {
                push(zone, numbers.node(node), new);
            }
        }
    }
    for (node, count) in counts.into_iter().enumerate() {
        push(numbers.node(node), numbers.end(), (count + 1) * NODE);
        if count > 0 {
            push(numbers.end(), numbers.node(node), -count * NODE);
        }
    }
    arcs
}

/// Finds a negative-cost cycle. Returns `None` if there is none or the budget is used up.
fn negative_cycle(vertices: usize, arcs: &[Arc], steps_max: usize, steps: &mut usize) -> Option<Vec<Arc>> {
    let mut distance = vec![0_i128; vertices];
    let mut predecessors: Vec<Option<Arc>> = vec![None; vertices];
    loop {
        *steps += arcs.len();
        if *steps > steps_max {
            return None;
        }
        let mut changed = false;
        for arc in arcs {
            let through = distance.get(arc.from)? + arc.cost;
            let known = distance.get_mut(arc.to)?;
            if through < *known {
                *known = through;
                *predecessors.get_mut(arc.to)? = Some(*arc);
                changed = true;
            }
        }
        if !changed {
            return None;
        }
        // Any cycle among the predecessor arcs has a negative cost.
        if let Some(cycle) = cycle(&predecessors) {
            return Some(cycle);
        }
    }
}

/// Finds a cycle among the predecessor arcs.
fn cycle(predecessors: &[Option<Arc>]) -> Option<Vec<Arc>> {
    let mut seen = vec![usize::MAX; predecessors.len()];
    for start in 0..predecessors.len() {
        let mut at = start;
        while seen.get(at) == Some(&usize::MAX) {
            *seen.get_mut(at)? = start;
            let Some(arc) = predecessors.get(at).copied().flatten() else { break };
            at = arc.from;
        }
        let arc = predecessors.get(at).copied().flatten();
        if seen.get(at) == Some(&start) && arc.is_some() {
            let first = at;
            let mut cycle = Vec::new();
            loop {
                let arc = predecessors.get(at).copied().flatten()?;
                cycle.push(arc);
                at = arc.from;
                if at == first {
                    return Some(cycle);
                }
            }
        }
    }
    None
}
