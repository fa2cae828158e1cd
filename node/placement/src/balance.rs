//! Decides which nodes hold the replicas of every group and which of them lead.
//!
//! The planner counts shards, not the widths of their hash ranges. Where some shards are twice as wide as
//! others, a node can lead more than its share of the ids until the wide shards are split.
//!
//! Planning is a pure function of the cluster's state. The order of nodes and groups does not affect the
//! plan, and planning again after a plan has been carried out gives an empty plan.
//!
//! Replicas are planned in two steps. First, each group's replicas are divided evenly among the zones. Where
//! that leaves a choice, as with three replicas in two zones, the choice balances the nodes. Second, each
//! zone spreads its replicas over its own nodes. The result is as even as possible and needs close to the
//! fewest moves and bytes. Leaders are spread last, over the replicas that exist after the moves.

mod flow;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use borough_proto::{GroupId, NodeId};

use flow::Solver;

/// What the planner knows of the cluster. Ids of nodes and of groups are unique.
#[derive(Debug, Clone, PartialEq)]
pub struct Cluster {
    /// The desired number of replicas per group. 0 counts as 1.
    pub replication_factor: usize,
    /// All nodes. A replica on a node that isn't among them counts as one on a leaving node.
    pub nodes: Vec<Node>,
    /// All groups.
    pub groups: Vec<Group>,
}

/// One node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Its failure domain, such as a rack or data centre. All nodes with an empty name form one zone.
    pub zone: String,
    /// Whether it may hold replicas.
    pub standing: Standing,
}

/// Whether a node may hold replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Holds replicas and may get more.
    Open,
    /// Keeps its replicas but gets no new ones, for example because it is temporarily silent.
    Closed,
    /// Every replica must leave it: draining or dead.
    Leaving,
}

/// One group.
#[derive(Debug, Clone, PartialEq)]
pub struct Group {
    /// Its id.
    pub id: GroupId,
    /// Size of one replica in bytes.
    pub bytes: u64,
    /// Operations per second.
    pub load: f64,
    /// The nodes that hold a voting replica, in order.
    pub replicas: Vec<NodeId>,
    /// The replica that leads, where there is one.
    pub leader: Option<NodeId>,
}

/// What to change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Replica changes, most urgent first: missing replicas, then those on leaving nodes, then the rest.
    pub moves: Vec<Move>,
    /// Leadership transfers, ordered by group. They assume that the moves have been made.
    pub transfers: Vec<Transfer>,
    /// Groups that get fewer replicas than wanted, or must keep one on a leaving node, because no open node can
    /// take one.
    pub short: Vec<GroupId>,
}

/// Moves, adds or removes one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The group.
    pub group: GroupId,
    /// The node that loses its replica, or `None` if a replica is only added.
    pub from: Option<NodeId>,
    /// The node that gets the replica, or `None` if a surplus replica is only removed.
    pub to: Option<NodeId>,
    /// Bytes to copy; 0 where no node gets a replica.
    pub bytes: u64,
}

/// One group changes its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// The group.
    pub group: GroupId,
    /// The current leader's node.
    pub from: NodeId,
    /// The new leader's node.
    pub to: NodeId,
}

/// Plans the placement of replicas, and then of leaders.
///
/// The goals, in order of priority:
/// 1. No node holds two replicas of a group, and no replica is removed before its replacement exists.
/// 2. Each group spans as many zones as possible.
/// 3. Every open node holds the same number of replicas.
/// 4. The fewest moves.
/// 5. The fewest bytes.
///
/// The moves are the fewest unless a group has a choice of zones. That choice is made before the choice of nodes,
/// and can cost a few more moves. The bytes are not always the fewest, but small groups move before large ones.
///
/// Surplus replicas are removed from leaving nodes first and closed nodes second, even if another choice would
/// save a move, because a silent node is the least reliable.
///
/// Leaders go to the first of `leader_zones` that can have them. Each group gets a replica in each of these zones, as
/// far as it has replicas, even if that leaves the nodes uneven.
pub fn plan(cluster: &Cluster, leader_zones: &[String]) -> Plan {
    let map = Map::preferring(cluster, leader_zones);
    let needs = map.needs(cluster);
    let targets = map.targets(&needs);

    let mut plan = Plan::default();
    let mut after = Vec::with_capacity(needs.len());
    let mut moves = Vec::new();
    for (need, targets) in needs.iter().zip(targets) {
        if need.short {
            plan.short.push(need.group.id);
        }
        map.pair(need, &targets, &mut moves);
        let stay = targets.iter().chain(&need.keep).filter_map(|at| map.id(*at));
        let mut now: Vec<NodeId> = stay.chain(need.stuck.iter().copied()).collect();
        now.sort_unstable();
        after.push(now);
    }
    moves.sort_by_key(|(urgency, of)| (*urgency, of.group, of.from, of.to));
    plan.moves = moves.into_iter().map(|(_, of)| of).collect();
    plan.transfers = map.leaders(needs.iter().map(|need| need.group).zip(after));
    plan
}

/// Plans leadership transfers without moving any replica.
///
/// Every open node leads the same number of groups, as far as replica placement allows, with the fewest
/// transfers. A leaving node leads a group only if that has no replica on an open node. A closed node keeps
/// the groups that it leads and gets no more. Groups without a leader are skipped.
///
/// Only the replicas that `may_lead` count, and of those only the ones in the first of `leader_zones` that has any.
pub fn spread_leaders(
    cluster: &Cluster,
    leader_zones: &[String],
    may_lead: impl Fn(GroupId, NodeId) -> bool,
) -> Vec<Transfer> {
    let able = |group: &Group| unique(group).into_iter().filter(|&node| may_lead(group.id, node)).collect();
    let map = Map::preferring(cluster, leader_zones);
    map.leaders(sorted(cluster).into_iter().map(|group| (group, able(group))))
}

/// A sentence that explains why the node cannot be removed. `None` if it can be, or does not exist.
pub fn cannot_leave(cluster: &Cluster, leaving: NodeId) -> Option<String> {
    let mut without = cluster.clone();
    without.nodes.iter_mut().find(|node| node.id == leaving)?.standing = Standing::Leaving;
    let map = Map::of(&without);
    if map.staying < map.factor {
        let left =
            map.places.iter().filter(|place| place.standing != Standing::Leaving).map(|place| place.id);
        return Some(format!(
            "Removing node {} would leave too few nodes: {} (ids: {}) for {} replicas of each group.",
            leaving.get(),
            map.staying,
            list(&left.collect::<Vec<_>>()),
            map.factor
        ));
    }
    let needs = map.needs(&without);
    let mut stuck =
        needs.iter().filter(|need| !need.stuck.is_empty() && need.group.replicas.contains(&leaving));
    let first = stuck.next()?;
    let more = match stuck.count() {
        0 => String::new(),
        more => format!(" The same applies to {more} more."),
    };
    let holders: Vec<NodeId> = unique(first.group).into_iter().filter(|&node| node != leaving).collect();
    Some(format!(
        "{} has a replica on node {} and no other node can take it: all eligible nodes already hold one (it is on {}).{more}",
        capitalized(&first.group.id.title()),
        leaving.get(),
        list(&holders)
    ))
}

/// The most nodes that a message lists.
const LISTED_MAX: usize = 12;

/// Formats node ids for a message.
pub fn list(nodes: &[NodeId]) -> String {
    let mut ids: Vec<String> = nodes.iter().take(LISTED_MAX).map(|node| node.get().to_string()).collect();
    if let more @ 1.. = nodes.len().saturating_sub(LISTED_MAX) {
        ids.push(format!("{more} more"));
    }
    if ids.is_empty() { "none".to_owned() } else { ids.join(", ") }
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

fn sorted(cluster: &Cluster) -> Vec<&Group> {
    let mut groups: Vec<&Group> = cluster.groups.iter().collect();
    groups.sort_by_key(|group| group.id);
    groups
}

/// The nodes that hold a replica, sorted by id and without duplicates.
fn unique(group: &Group) -> Vec<NodeId> {
    let mut nodes = group.replicas.clone();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

/// A node. The planner refers to nodes by their position in id order.
struct NodeEntry {
    id: NodeId,
    standing: Standing,
    zone: usize,
    /// Its index among the open nodes of its zone.
    index_in_zone: usize,
}

struct Zone {
    /// Open nodes.
    open: Vec<usize>,
}

struct Map {
    factor: usize,
    places: Vec<NodeEntry>,
    /// The zones that have a node that is not leaving.
    zones: Vec<Zone>,
    /// Nodes that aren't leaving.
    staying: usize,
    /// Open nodes.
    open: usize,
    /// Indexed by replica count: the per-zone limit for a group with no replicas on closed nodes.
    levels: Vec<usize>,
    /// The zones in which leaders belong, the best first.
    leader_zones: Vec<usize>,
}

/// One group's current and desired replicas.
struct Need<'a> {
    group: &'a Group,
    /// Replicas on open nodes.
    open: Vec<usize>,
    /// Replicas on closed nodes, except those removed as surplus.
    closed: Vec<usize>,
    /// The replicas in `closed` that stay.
    keep: Vec<usize>,
    /// Replicas that must leave their nodes, regardless of what happens on open nodes.
    leave: Vec<NodeId>,
    /// Replicas that must stay on leaving nodes.
    stuck: Vec<NodeId>,
    /// The final number of replicas on open and closed nodes.
    wanted: usize,
    /// The most replicas that one zone may hold.
    level: usize,
    /// The leader zones that must hold a replica.
    pinned: Vec<usize>,
    short: bool,
}

impl Need<'_> {
    fn open_wanted(&self) -> usize {
        self.wanted.saturating_sub(self.keep.len())
    }
}

impl Map {
    fn of(cluster: &Cluster) -> Map {
        Map::preferring(cluster, &[])
    }

    fn preferring(cluster: &Cluster, leader_zones: &[String]) -> Map {
        let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
        nodes.sort_by_key(|node| node.id);
        nodes.dedup_by_key(|node| node.id);
        let mut names: BTreeMap<&str, usize> = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.standing != Standing::Leaving) {
            names.insert(&node.zone, 0);
        }
        for (at, zone) in names.values_mut().enumerate() {
            *zone = at;
        }
        let mut zones: Vec<Zone> = names.iter().map(|_| Zone { open: Vec::new() }).collect();
        let mut places = Vec::with_capacity(nodes.len());
        for (at, node) in nodes.iter().enumerate() {
            let zone = names.get(node.zone.as_str()).copied().unwrap_or(usize::MAX);
            let mut index_in_zone = 0;
            if node.standing == Standing::Open
                && let Some(zone) = zones.get_mut(zone)
            {
                index_in_zone = zone.open.len();
                zone.open.push(at);
            }
            places.push(NodeEntry { id: node.id, standing: node.standing, zone, index_in_zone });
        }
        let factor = cluster.replication_factor.max(1);
        let staying = places.iter().filter(|place| place.standing != Standing::Leaving).count();
        let open = zones.iter().map(|zone| zone.open.len()).sum();
        let mut map =
            Map { factor, places, zones, staying, open, levels: Vec::new(), leader_zones: Vec::new() };
        for zone in leader_zones.iter().filter_map(|name| names.get(name.as_str())) {
            if !map.leader_zones.contains(zone) {
                map.leader_zones.push(*zone);
            }
        }
        map.levels = (0..=factor.min(open)).map(|wanted| map.level(wanted, &[])).collect();
        map
    }

    fn id(&self, at: usize) -> Option<NodeId> {
        self.places.get(at).map(|place| place.id)
    }

    fn find(&self, id: NodeId) -> Option<usize> {
        self.places.binary_search_by_key(&id, |place| place.id).ok()
    }

    fn zone_of(&self, at: usize) -> usize {
        self.places.get(at).map_or(usize::MAX, |place| place.zone)
    }

    fn in_zone(&self, nodes: &[usize], zone: usize) -> usize {
        nodes.iter().filter(|at| self.zone_of(**at) == zone).count()
    }

    /// Counts the nodes per zone, omitting zones without any.
    fn by_zone(&self, nodes: &[usize]) -> Vec<(usize, usize)> {
        let mut zones: Vec<(usize, usize)> = Vec::with_capacity(nodes.len());
        for at in nodes {
            let zone = self.zone_of(*at);
            match zones.iter_mut().find(|(of, _)| *of == zone) {
                Some((_, count)) => *count += 1,
                None => zones.push((zone, 1)),
            }
        }
        zones
    }

    /// How many replicas of a group the zone can hold, given the group's replicas on `closed` nodes.
    fn capacity(&self, zone: usize, closed: &[usize]) -> usize {
        self.zones.get(zone).map_or(0, |zone| zone.open.len()) + self.in_zone(closed, zone)
    }

    /// The lowest per-zone limit under which `wanted` replicas can be placed.
    fn level(&self, wanted: usize, closed: &[usize]) -> usize {
        if self.zones.len() < 2 {
            return wanted;
        }
        let places = |level: usize| -> usize {
            (0..self.zones.len()).map(|zone| self.capacity(zone, closed).min(level)).sum()
        };
        (0..wanted).find(|level| places(*level) >= wanted).unwrap_or(wanted)
    }

    /// Fewest and most replicas of the group in the zone.
    fn limits(&self, need: &Need, zone: usize) -> (usize, usize) {
        let capacity = self.capacity(zone, &need.closed);
        let fewest = need.level.saturating_sub(1).max(usize::from(need.pinned.contains(&zone)));
        (capacity.min(fewest), capacity.min(need.level))
    }

    fn needs<'a>(&self, cluster: &'a Cluster) -> Vec<Need<'a>> {
        sorted(cluster).into_iter().map(|group| self.need(group)).collect()
    }

    fn need<'a>(&self, group: &'a Group) -> Need<'a> {
        let (mut open, mut closed, mut gone) = (Vec::new(), Vec::new(), Vec::new());
        let replicas = unique(group);
        for id in &replicas {
            let at = self.find(*id);
            match at.and_then(|at| Some((at, self.places.get(at)?.standing))) {
                Some((at, Standing::Open)) => open.push(at),
                Some((at, Standing::Closed)) => closed.push(at),
                _ => gone.push(*id),
            }
        }
        let present = replicas.len();
        let aim =
            if present > self.factor { self.factor } else { present.max(self.factor.min(self.staying)) };
        let wanted = aim.min(self.open + closed.len());
        // If some replicas must stay on leaving nodes, prefer the leader, which is known to be alive.
        gone.sort_by_key(|id| (Some(*id) != group.leader, *id));
        let leave = gone.split_off(present.min(self.factor).saturating_sub(wanted).min(gone.len()));
        let mut need = Need {
            group,
            open,
            closed,
            keep: Vec::new(),
            leave,
            stuck: gone,
            wanted,
            level: 0,
            pinned: Vec::new(),
            short: wanted < aim,
        };
        while !need.closed.is_empty() && need.open.len() + need.closed.len() > wanted {
            self.leave_closed(&mut need, false);
        }
        need.keep.clone_from(&need.closed);
        need.level = match self.levels.get(wanted) {
            Some(level) if need.closed.is_empty() => *level,
            _ => self.level(wanted, &need.closed),
        };
        let usable = self.leader_zones.iter().copied().filter(|zone| self.capacity(*zone, &need.closed) > 0);
        need.pinned = usable.take(wanted).collect();
        if self.zones.len() > 1 && !need.keep.is_empty() {
            self.trim_closed(&mut need);
        }
        need
    }

    /// Removes one replica from a closed node, in the zone that holds the most of the group.
    fn leave_closed(&self, need: &mut Need, above_fewest: bool) -> bool {
        let list = if above_fewest { &need.keep } else { &need.closed };
        let worst = list
            .iter()
            .copied()
            .filter(|at| {
                let zone = self.zone_of(*at);
                !above_fewest || self.in_zone(&need.keep, zone) > self.limits(need, zone).0
            })
            .max_by_key(|at| {
                let zone = self.zone_of(*at);
                let held = self.in_zone(&need.open, zone) + self.in_zone(list, zone);
                (held, self.id(*at) != need.group.leader, *at)
            });
        let Some(worst) = worst else { return false };
        let list = if above_fewest { &mut need.keep } else { &mut need.closed };
        list.retain(|at| *at != worst);
        need.leave.extend(self.id(worst));
        true
    }

    /// Where a zone holds too many, replicas on closed nodes leave first.
    fn trim_closed(&self, need: &mut Need) {
        for (zone, held) in self.by_zone(&need.closed) {
            let all = held + self.in_zone(&need.open, zone);
            for _ in 0..all.saturating_sub(self.limits(need, zone).1).min(held) {
                let last = need.keep.iter().rposition(|at| self.zone_of(*at) == zone);
                if let Some(last) = last {
                    let at = need.keep.remove(last);
                    need.leave.extend(self.id(at));
                }
            }
        }
        // Too many zones still hold the higher of their two limits.
        while self.fewest(need) > need.wanted && self.leave_closed(need, true) {}
    }

    /// The sum of every zone's minimum number of replicas, counting those that stay on closed nodes.
    fn fewest(&self, need: &Need) -> usize {
        if need.level <= 1 && need.pinned.is_empty() {
            return need.keep.len();
        }
        (0..self.zones.len()).map(|zone| self.limits(need, zone).0.max(self.in_zone(&need.keep, zone))).sum()
    }

    /// How many replicas on open nodes each group gets in each zone, as (zone, replicas).
    fn over_zones(&self, needs: &[Need]) -> Vec<Vec<(usize, usize)>> {
        if self.zones.len() < 2 {
            return needs.iter().map(|need| vec![(0, need.open_wanted())]).collect();
        }
        let mut counts = vec![0; self.places.len()];
        for at in needs.iter().flat_map(|need| &need.open) {
            if let Some(count) = counts.get_mut(*at) {
                *count += 1;
            }
        }
        // Prefer to move groups that are on the fullest nodes out of a zone, and then small groups.
        let mut order: Vec<(Reverse<usize>, u64, usize)> = needs
            .iter()
            .enumerate()
            .map(|(at, need)| {
                let fullest = need.open.iter().filter_map(|node| counts.get(*node)).max();
                (Reverse(fullest.copied().unwrap_or(0)), need.group.bytes, at)
            })
            .collect();
        order.sort_unstable();

        let bins: Vec<usize> = (0..self.zones.len()).filter(|zone| self.capacity(*zone, &[]) > 0).collect();
        let mut base = vec![0; bins.len()];
        let mut zone_counts: Vec<Vec<(usize, usize)>> = vec![Vec::new(); needs.len()];
        let mut choices = Vec::new();
        for (_, _, at) in order {
            let Some(need) = needs.get(at) else { continue };
            let spare = need.wanted.saturating_sub(self.fewest(need));
            let mut choice = Choice { need: at, spare, held: Vec::new(), barred: Vec::new() };
            for (bin, zone) in bins.iter().enumerate() {
                // With a limit of one replica per zone, only a leader zone has a minimum.
                let held = self.in_zone(&need.open, *zone);
                if need.level == 1 && held == 0 && need.keep.is_empty() && !need.pinned.contains(zone) {
                    continue;
                }
                let kept = self.in_zone(&need.keep, *zone);
                let (low, high) = self.limits(need, *zone);
                let low = low.max(kept);
                if low > kept {
                    if let Some(base) = base.get_mut(bin) {
                        *base += low - kept;
                    }
                    if let Some(zone_counts) = zone_counts.get_mut(at) {
                        zone_counts.push((*zone, low - kept));
                    }
                }
                if high <= low {
                    choice.barred.push(bin);
                } else if held + kept > low {
                    choice.held.push(bin);
                }
            }
            if need.level > 0 && (choice.spare > 0 || !choice.held.is_empty()) {
                choices.push(choice);
            }
        }
        let spans = bins.iter().map(|zone| self.capacity(*zone, &[]));
        let mut solver = Solver::new(spans.zip(base), true, false);
        for choice in &choices {
            let item = solver.item(choice.spare, 0.0);
            choice.barred.iter().for_each(|bin| solver.bar(item, *bin));
            choice.held.iter().for_each(|bin| solver.start(item, *bin));
        }
        solver.set_targets();
        solver.solve();
        for (item, choice) in choices.iter().enumerate() {
            let Some(zone_counts) = zone_counts.get_mut(choice.need) else { continue };
            for zone in solver.bins_of(item).filter_map(|bin| bins.get(bin)) {
                match zone_counts.iter_mut().find(|(of, _)| of == zone) {
                    Some((_, count)) => *count += 1,
                    None => zone_counts.push((*zone, 1)),
                }
            }
        }
        zone_counts
    }

    /// Open nodes for each group, spread over those of each zone.
    fn over_nodes(&self, needs: &[Need], zone_counts: &[Vec<(usize, usize)>]) -> Vec<Vec<usize>> {
        let mut order: Vec<usize> = (0..needs.len()).collect();
        order.sort_by_key(|at| needs.get(*at).map(|need| (need.group.bytes, need.group.id)));
        let mut zones: Vec<Vec<(usize, usize)>> = vec![Vec::new(); self.zones.len()];
        for at in order {
            let (Some(need), Some(zone_counts)) = (needs.get(at), zone_counts.get(at)) else { continue };
            for (zone, wanted) in zone_counts {
                if let Some(zone) = zones.get_mut(*zone) {
                    zone.push((at, *wanted));
                }
            }
            for (zone, _) in self.by_zone(&need.open) {
                if zone_counts.iter().all(|(of, _)| *of != zone)
                    && let Some(zone) = zones.get_mut(zone)
                {
                    zone.push((at, 0));
                }
            }
        }
        let mut targets: Vec<Vec<usize>> = vec![Vec::new(); needs.len()];
        for (at, (zone, groups)) in self.zones.iter().zip(zones).enumerate() {
            let mut solver = Solver::new(zone.open.iter().map(|_| (1, 0)), true, false);
            for (group, wanted) in &groups {
                let item = solver.item(*wanted, 0.0);
                for node in needs.get(*group).map_or(&[][..], |need| &need.open) {
                    if let Some(place) = self.places.get(*node).filter(|place| place.zone == at) {
                        solver.start(item, place.index_in_zone);
                    }
                }
            }
            solver.set_equal_targets();
            solver.solve();
            for (item, (group, _)) in groups.iter().enumerate() {
                if let Some(targets) = targets.get_mut(*group) {
                    targets.extend(solver.bins_of(item).filter_map(|bin| zone.open.get(bin)));
                }
            }
        }
        targets
    }

    /// The open nodes that finally hold each group.
    fn targets(&self, needs: &[Need]) -> Vec<Vec<usize>> {
        self.over_nodes(needs, &self.over_zones(needs))
    }

    /// Pairs one group's source and target nodes into moves, within a zone if possible, and gives each an
    /// urgency.
    fn pair(&self, need: &Need, targets: &[usize], moves: &mut Vec<(u8, Move)>) {
        let moved = need.open.iter().filter(|at| !targets.contains(at)).filter_map(|at| self.id(*at));
        let mut from: Vec<NodeId> = need.leave.iter().copied().chain(moved).collect();
        let mut to: Vec<usize> = targets.iter().copied().filter(|at| !need.open.contains(at)).collect();
        to.sort_unstable();
        let mut push = |urgency: u8, from: Option<NodeId>, to: Option<usize>| {
            let to = to.and_then(|at| self.id(at));
            let bytes = if to.is_some() { need.group.bytes } else { 0 };
            moves.push((urgency, Move { group: need.group.id, from, to, bytes }));
        };
        // Replicas that must leave come first, so if there are more sources than targets, they get the
        // targets.
        let drop = from.split_off(to.len().min(from.len()));
        let urgency = |from: &NodeId| match self.find(*from).and_then(|at| self.places.get(at)) {
            Some(place) if place.standing != Standing::Leaving => 2,
            _ => 1,
        };
        from.retain(|id| {
            let zone = self.find(*id).map(|at| self.zone_of(at));
            let Some(at) = to.iter().position(|at| Some(self.zone_of(*at)) == zone) else { return true };
            push(urgency(id), Some(*id), Some(to.remove(at)));
            false
        });
        let mut to = to.into_iter();
        for id in from {
            push(urgency(&id), Some(id), to.next());
        }
        to.for_each(|at| push(0, None, Some(at)));
        drop.into_iter().for_each(|id| push(urgency(&id), Some(id), None));
    }

    /// Keeps only the replicas in the first leader zone where one leads or may start to. Without such a zone, keeps all.
    fn in_leader_zone(&self, mut replicas: Vec<NodeId>, leader: NodeId) -> Vec<NodeId> {
        let zone_of = |id: &NodeId| {
            let place = self.places.get(self.find(*id)?)?;
            let keeps = place.standing == Standing::Closed && *id == leader;
            (place.standing == Standing::Open || keeps).then_some(place.zone)
        };
        let mut zones = self.leader_zones.iter().copied();
        if let Some(best) = zones.find(|&zone| replicas.iter().any(|id| zone_of(id) == Some(zone))) {
            replicas.retain(|id| zone_of(id) == Some(best));
        }
        replicas
    }

    /// Spreads the leaders over the open nodes among these replicas.
    fn leaders<'a>(&self, groups: impl Iterator<Item = (&'a Group, Vec<NodeId>)>) -> Vec<Transfer> {
        let open: Vec<NodeId> =
            self.places.iter().filter(|p| p.standing == Standing::Open).map(|p| p.id).collect();
        let mut transfers = Vec::new();
        let mut led = Vec::new();
        for (group, replicas) in groups {
            let Some(leader) = group.leader else { continue };
            let replicas = self.in_leader_zone(replicas, leader);
            let stays = replicas.contains(&leader);
            if !stays && !group.replicas.contains(&leader) {
                continue;
            }
            let standing = self.find(leader).and_then(|at| self.places.get(at)).map(|place| place.standing);
            if stays && standing == Some(Standing::Closed) {
                continue;
            }
            let can: Vec<usize> = replicas.iter().filter_map(|id| open.binary_search(id).ok()).collect();
            if !can.is_empty() {
                let load = if group.load.is_finite() { group.load.max(0.0) } else { 0.0 };
                led.push((group.id, leader, can, load));
            } else if let Some(to) = replicas.first().filter(|_| !stays) {
                transfers.push(Transfer { group: group.id, from: leader, to: *to });
            }
        }
        led.sort_by(|one, two| two.3.total_cmp(&one.3).then(one.0.cmp(&two.0)));
        let mut solver = Solver::new(open.iter().map(|_| (1, 0)), false, true);
        for (_, leader, can, load) in &led {
            let item = solver.item(1, *load);
            can.iter().for_each(|bin| solver.allow(item, *bin));
            let leads = open.binary_search(leader).ok().filter(|bin| can.contains(bin));
            leads.into_iter().for_each(|bin| solver.start(item, bin));
        }
        solver.set_targets();
        solver.solve();
        for (item, (group, leader, _, _)) in led.iter().enumerate() {
            let to = solver.bins_of(item).next().and_then(|bin| open.get(bin));
            if let Some(to) = to.filter(|to| *to != leader) {
                transfers.push(Transfer { group: *group, from: *leader, to: *to });
            }
        }
        transfers.sort_by_key(|of| of.group);
        transfers
    }
}

/// A group that may have one replica more than the minimum in some zones.
struct Choice {
    need: usize,
    /// In how many zones.
    spare: usize,
    held: Vec<usize>,
    barred: Vec<usize>,
}
