//! Assigns items to bins so that each item gets its number of distinct bins and all bins carry equal loads.
//!
//! It places replicas in zones, replicas on the nodes of one zone, and leaders on nodes. This is a
//! transportation problem in which each bin that an item did not start in costs one. [`Solver::solve`] solves
//! it exactly, by shortest augmenting paths with vertex potentials (*prices*), so it reaches the target loads
//! with the fewest new assignments.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};

/// The relation between an item and one bin.
#[derive(Debug, Clone, Copy)]
struct Entry {
    bin: usize,
    /// The item was in the bin before planning.
    start: bool,
    /// The item is in the bin now.
    here: bool,
    /// The item may never be in the bin.
    barred: bool,
    /// The item is already in the bin's `on` list.
    listed: bool,
}

#[derive(Debug, Clone)]
struct Item {
    demand: usize,
    here: usize,
    weight: f64,
    entries: Vec<Entry>,
}

#[derive(Debug, Clone, Default)]
struct Bin {
    count: usize,
    /// Sum of the weights of the items in the bin.
    load: f64,
    /// The number of nodes that the bin stands for. Its items are spread evenly over them.
    span: usize,
    /// Items that are or once were in the bin, in the order they were put in.
    on: Vec<usize>,
    /// The bin's target is `floor + slot` items, where `slot` is at most `slots_max`.
    floor: usize,
    slots_max: usize,
    slot: usize,
    pool: usize,
}

impl Bin {
    /// The number of items on the bin's fullest node.
    fn top(&self) -> usize {
        self.count.div_ceil(self.span.max(1))
    }

    /// What `top` would be with one more item.
    fn next(&self) -> usize {
        (self.count + 1).div_ceil(self.span.max(1))
    }

    fn over(&self) -> bool {
        self.count > self.floor + self.slot
    }

    fn deficit(&self) -> usize {
        (self.floor + self.slot).saturating_sub(self.count)
    }
}

/// Bins that share a budget of slots. In the solution, `want` of their slots are used.
#[derive(Debug, Clone, Default)]
struct Pool {
    want: usize,
    used: usize,
    members: Vec<usize>,
}

/// The items and the bins.
#[derive(Debug, Clone)]
pub(super) struct Solver {
    items: Vec<Item>,
    bins: Vec<Bin>,
    pools: Vec<Pool>,
    /// If true, items may go to any bin that is not barred. Otherwise only to those allowed.
    anywhere: bool,
    /// Whether weights break ties.
    weighted: bool,
}

impl Solver {
    /// Each bin is given as (its number of nodes, its fixed load that is not represented by items).
    pub(super) fn new(bins: impl Iterator<Item = (usize, usize)>, anywhere: bool, weighted: bool) -> Self {
        let bins = bins.map(|(span, count)| Bin { span, count, ..Bin::default() }).collect();
        Solver { items: Vec::new(), bins, pools: Vec::new(), anywhere, weighted }
    }

    /// Adds an item that needs `demand` bins. Items that were added first are moved first.
    pub(super) fn item(&mut self, demand: usize, weight: f64) -> usize {
        self.items.push(Item { demand, here: 0, weight, entries: Vec::new() });
        self.items.len() - 1
    }

    /// Records that the item starts in the bin.
    pub(super) fn start(&mut self, item: usize, bin: usize) {
        self.put(item, bin, true);
        if let Some(entry) = self.entry_mut(item, bin) {
            entry.start = true;
        }
    }

    /// The item may go to the bin.
    pub(super) fn allow(&mut self, item: usize, bin: usize) {
        self.name(item, bin, false);
    }

    /// The item must not go to the bin.
    pub(super) fn bar(&mut self, item: usize, bin: usize) {
        self.name(item, bin, true);
    }

    /// The bins the item is in.
    pub(super) fn bins_of(&self, item: usize) -> impl Iterator<Item = usize> + '_ {
        self.items.get(item).into_iter().flat_map(|item| &item.entries).filter(|e| e.here).map(|e| e.bin)
    }

    fn name(&mut self, item: usize, bin: usize, barred: bool) {
        if let Some(item) = self.items.get_mut(item) {
            item.entries.push(Entry { bin, start: false, here: false, barred, listed: false });
        }
    }

    fn entry(&self, item: usize, bin: usize) -> Option<&Entry> {
        self.items.get(item)?.entries.iter().find(|e| e.bin == bin)
    }

    fn entry_mut(&mut self, item: usize, bin: usize) -> Option<&mut Entry> {
        self.items.get_mut(item)?.entries.iter_mut().find(|e| e.bin == bin)
    }

    fn is_here(&self, item: usize, bin: usize) -> bool {
        self.entry(item, bin).is_some_and(|e| e.here)
    }

    /// Puts the item into the bin or takes it out.
    fn put(&mut self, item: usize, bin: usize, here: bool) {
        if self.entry(item, bin).is_none() {
            self.name(item, bin, false);
        }
        let Some(entry) = self.entry_mut(item, bin) else { return };
        if entry.here == here {
            return;
        }
        entry.here = here;
        let list = here && !entry.listed;
        entry.listed |= list;
        let Some(of) = self.items.get_mut(item) else { return };
        let Some(to) = self.bins.get_mut(bin) else { return };
        if here {
            of.here += 1;
            to.count += 1;
            to.load += of.weight;
        } else {
            of.here = of.here.saturating_sub(1);
            to.count = to.count.saturating_sub(1);
            to.load -= of.weight;
        }
        if list {
            to.on.push(item);
        }
    }

    /// Sets every bin's target to the same number of items, give or take one. Valid only if every item may go
    /// to every bin.
    pub(super) fn set_equal_targets(&mut self) {
        let total: usize = self.items.iter().map(|item| item.demand).sum();
        let bins = self.bins.len().max(1);
        let mut pool = Pool { want: total % bins, ..Pool::default() };
        for (at, bin) in self.bins.iter_mut().enumerate() {
            (bin.floor, bin.slots_max, bin.pool) = (total / bins, 1, 0);
            pool.members.push(at);
        }
        self.pools = vec![pool];
    }

    /// Sets the most even targets that the items allow, so that no chain of moves can lower a high bin or
    /// raise a low one. Bins that constrain each other form a pool, in which any of them may take the
    /// remainder.
    pub(super) fn set_targets(&mut self) {
        let mut trial = self.clone();
        trial.meet_demands();
        let mut fixed = vec![false; trial.bins.len()];
        self.pools.clear();
        let mut last = 0;
        loop {
            let highest = trial
                .bins
                .iter()
                .zip(&fixed)
                .enumerate()
                .filter(|(_, (_, fixed))| !**fixed)
                .max_by_key(|(at, (bin, _))| (bin.top(), Reverse(*at)));
            let Some((from, (bin, _))) = highest else { return };
            let top = bin.top().max(1);
            match trial.find_chain(from, &fixed) {
                Ok(path) => {
                    for (item, from, to) in path {
                        trial.put(item, from, false);
                        trial.put(item, to, true);
                    }
                }
                Err(closed) => {
                    // Bins of the same height form one pool, even if they cannot reach each other: such a bin
                    // can give an item to a bin that is one lower, in a pool found earlier, without changing
                    // the evenness.
                    let mut pool = match self.pools.pop() {
                        Some(pool) if last == top => pool,
                        before => {
                            self.pools.extend(before);
                            Pool::default()
                        }
                    };
                    last = top;
                    for at in closed {
                        let Some(count) = trial.bins.get(at).map(|bin| bin.count) else { continue };
                        if let Some(fixed) = fixed.get_mut(at) {
                            *fixed = true;
                        }
                        if let Some(bin) = self.bins.get_mut(at) {
                            (bin.floor, bin.slots_max, bin.pool) =
                                ((top - 1) * bin.span, bin.span, self.pools.len());
                            pool.want += count.saturating_sub(bin.floor);
                            pool.members.push(at);
                        }
                    }
                    self.pools.push(pool);
                }
            }
        }
    }

    /// Gives every item its number of bins, preferring the least loaded.
    fn meet_demands(&mut self) {
        let mut by_next: BTreeSet<(usize, usize)> = BTreeSet::new();
        if self.anywhere {
            by_next.extend(self.bins.iter().enumerate().map(|(at, bin)| (bin.next(), at)));
        }
        for at in 0..self.items.len() {
            while let Some(item) = self.items.get(at)
                && item.here != item.demand
            {
                let more = item.here < item.demand;
                let bin = if !more {
                    let here = item.entries.iter().filter(|e| e.here).map(|e| e.bin);
                    here.max_by_key(|bin| (self.bins.get(*bin).map(Bin::top), *bin))
                } else if self.anywhere {
                    let bad = |bin: usize| self.entry(at, bin).is_some_and(|e| e.here || e.barred);
                    by_next.iter().map(|(_, bin)| *bin).find(|bin| !bad(*bin))
                } else {
                    let free = item.entries.iter().filter(|e| !e.here && !e.barred).map(|e| e.bin);
                    free.min_by_key(|bin| (self.bins.get(*bin).map(Bin::next), *bin))
                };
                let Some(bin) = bin else { break };
                let next = |solver: &Solver| solver.bins.get(bin).map_or(0, Bin::next);
                by_next.remove(&(next(self), bin));
                self.put(at, bin, more);
                if self.anywhere {
                    by_next.insert((next(self), bin));
                }
            }
        }
    }

    /// Finds the shortest chain of moves (item, from, to) that takes one item out of `start` and ends in a
    /// lower bin. If there is none, returns the reachable bins.
    fn find_chain(&self, start: usize, fixed: &[bool]) -> Result<Vec<(usize, usize, usize)>, Vec<usize>> {
        let top = self.bins.get(start).map_or(0, Bin::top);
        let mut seen = fixed.to_vec();
        let mut parent: Vec<Option<(usize, usize)>> = vec![None; self.bins.len()];
        let mut reached = vec![start];
        if let Some(seen) = seen.get_mut(start) {
            *seen = true;
        }
        let mut unseen: Vec<usize> = (0..seen.len()).filter(|b| seen.get(*b) == Some(&false)).collect();
        let mut left = unseen.len();
        let mut layer = 0..1;
        while !layer.is_empty() {
            let end = reached.len();
            'layer: for at in layer {
                let Some(from) = reached.get(at).copied() else { break };
                for &item in self.bins.get(from).map_or(&[][..], |bin| &bin.on) {
                    if left == 0 {
                        break 'layer;
                    }
                    if !self.is_here(item, from) {
                        continue;
                    }
                    let mut visit = |bin: usize, reached: &mut Vec<usize>| {
                        let Some(seen) = seen.get_mut(bin) else { return };
                        if *seen {
                            return;
                        }
                        *seen = true;
                        left -= 1;
                        reached.push(bin);
                        if let Some(parent) = parent.get_mut(bin) {
                            *parent = Some((item, from));
                        }
                    };
                    let entries = self.items.get(item).map_or(&[][..], |item| &item.entries);
                    for entry in entries.iter().filter(|e| !e.here && !e.barred) {
                        visit(entry.bin, &mut reached);
                    }
                    if self.anywhere {
                        unseen.retain(|bin| {
                            let named = entries.iter().any(|e| e.bin == *bin);
                            if !named {
                                visit(*bin, &mut reached);
                            }
                            named
                        });
                    }
                }
            }
            let lowest = reached
                .iter()
                .skip(end)
                .filter_map(|bin| Some((self.bins.get(*bin)?.next(), *bin)))
                .filter(|(next, _)| *next < top)
                .min();
            if let Some((_, mut to)) = lowest {
                let mut path = Vec::new();
                while let Some((item, from)) = parent.get(to).copied().flatten() {
                    path.push((item, from, to));
                    to = from;
                }
                return Ok(path);
            }
            layer = end..reached.len();
        }
        Err(reached)
    }

    /// Meets every item's demand and every bin's target with the fewest new assignments.
    pub(super) fn solve(&mut self) {
        for bin in &mut self.bins {
            bin.slot = bin.count.saturating_sub(bin.floor).min(bin.slots_max);
            if let Some(pool) = self.pools.get_mut(bin.pool) {
                pool.used += bin.slot;
            }
        }
        self.drop_surplus();
        let mut search = Search::new(self);
        // A price is a lower bound on the new assignments needed to reach a vertex. No path is longer than
        // all the bins.
        for round in 0..self.bins.len() * 2 + 4 {
            let mut done = true;
            for at in 0..search.vertices.len() {
                let Some(vertex) = search.vertices.get(at).copied() else { continue };
                while self.has_excess(vertex) {
                    if !self.augment(&mut search, at, vertex) {
                        done = false;
                        break;
                    }
                }
            }
            if done {
                return;
            }
            search.raise();
            if round == 0 {
                self.assign_greedily();
            }
        }
    }

    /// Whether the vertex has excess flow: an item with too few bins, a bin with too many items, or a pool
    /// with too many used slots.
    fn has_excess(&self, vertex: Vertex) -> bool {
        match vertex {
            Vertex::Item(at) => self.items.get(at).is_some_and(|item| item.here < item.demand),
            Vertex::Bin(at) => self.bins.get(at).is_some_and(Bin::over),
            Vertex::Pool(at) => self.pools.get(at).is_some_and(|pool| pool.used > pool.want),
        }
    }

    fn has_deficit(&self, vertex: Vertex) -> bool {
        match vertex {
            Vertex::Item(at) => self.items.get(at).is_some_and(|item| item.here > item.demand),
            Vertex::Bin(at) => self.bins.get(at).is_some_and(|bin| bin.deficit() > 0),
            Vertex::Pool(at) => self.pools.get(at).is_some_and(|pool| pool.used < pool.want),
        }
    }

    /// Pushes one unit of flow from the vertex to one with a deficit, along edges that are shortest by the
    /// prices.
    fn augment(&mut self, search: &mut Search, source: usize, vertex: Vertex) -> bool {
        if !search.begin(source) {
            return false;
        }
        let mut next = Some(vertex);
        let mut end = None;
        'search: while let Some(from) = next {
            let at = search.index(from);
            let price = search.price(at);
            match from {
                Vertex::Item(item) => {
                    let entries = self.items.get(item).map_or(&[][..], |item| &item.entries);
                    for entry in entries.iter().filter(|e| !e.here && !e.barred) {
                        let to = Vertex::Bin(entry.bin);
                        if search.visit(at, to, price + u32::from(!entry.start)) && self.has_deficit(to) {
                            end = Some(to);
                            break 'search;
                        }
                    }
                    if self.anywhere {
                        let mut unseen = search.take_unseen(price + 1);
                        unseen.retain(|bin| {
                            if end.is_some() || entries.iter().any(|e| e.bin == *bin) {
                                return true;
                            }
                            let to = Vertex::Bin(*bin);
                            if search.visit(at, to, price + 1) && self.has_deficit(to) {
                                end = Some(to);
                            }
                            false
                        });
                        search.give_unseen(price + 1, unseen);
                        if end.is_some() {
                            break 'search;
                        }
                    }
                }
                Vertex::Bin(bin_at) => {
                    let Some(bin) = self.bins.get(bin_at) else { break };
                    if bin.slot < bin.slots_max {
                        let to = Vertex::Pool(bin.pool);
                        if search.visit(at, to, price) && self.has_deficit(to) {
                            end = Some(to);
                            break 'search;
                        }
                    }
                    for &item in &bin.on {
                        let Some(entry) = self.entry(item, bin_at).filter(|e| e.here) else { continue };
                        let to = Vertex::Item(item);
                        let Some(price) = price.checked_sub(u32::from(!entry.start)) else { continue };
                        if search.visit(at, to, price) && self.has_deficit(to) {
                            end = Some(to);
                            break 'search;
                        }
                    }
                }
                Vertex::Pool(pool) => {
                    for &bin in self.pools.get(pool).map_or(&[][..], |pool| &pool.members) {
                        if self.bins.get(bin).is_some_and(|bin| bin.slot > 0) {
                            let to = Vertex::Bin(bin);
                            if search.visit(at, to, price) && self.has_deficit(to) {
                                end = Some(to);
                                break 'search;
                            }
                        }
                    }
                }
            }
            next = search.next();
        }
        let Some(mut to) = end else {
            search.mark_dead();
            return false;
        };
        while let Some(from) = search.parent(to) {
            self.push(from, to);
            to = from;
        }
        true
    }

    fn push(&mut self, from: Vertex, to: Vertex) {
        match (from, to) {
            (Vertex::Item(item), Vertex::Bin(bin)) => self.put(item, bin, true),
            (Vertex::Bin(bin), Vertex::Item(item)) => self.put(item, bin, false),
            (Vertex::Bin(bin), Vertex::Pool(_)) => self.use_slot(bin, true),
            (Vertex::Pool(_), Vertex::Bin(bin)) => self.use_slot(bin, false),
            _ => {}
        }
    }

    fn use_slot(&mut self, bin: usize, more: bool) {
        let Some(bin) = self.bins.get_mut(bin) else { return };
        let Some(pool) = self.pools.get_mut(bin.pool) else { return };
        if more {
            bin.slot += 1;
            pool.used += 1;
        } else {
            bin.slot = bin.slot.saturating_sub(1);
            pool.used = pool.used.saturating_sub(1);
        }
    }

    /// Greedily makes the assignments that cost one new bin and need no chain of moves, small items first.
    /// The search handles the rest.
    fn assign_greedily(&mut self) {
        let mut receivers = Receivers::default();
        if self.anywhere {
            for bin in 0..self.bins.len() {
                receivers.update(self, bin);
            }
        }
        for item in 0..self.items.len() {
            while self.has_excess(Vertex::Item(item)) {
                let Some(bin) = receivers.pick(self, item) else { break };
                self.take(&mut receivers, item, bin);
            }
        }
        let load: f64 = self.bins.iter().map(|bin| bin.load).sum();
        let mean = load / self.bins.len().max(1) as f64;
        let mut offers: Vec<Vec<usize>> = vec![Vec::new(); self.bins.len()];
        for (at, offers) in offers.iter_mut().enumerate() {
            let Some(bin) = self.bins.get(at) else { continue };
            let free = self.pools.get(bin.pool).is_some_and(|pool| pool.used > pool.want);
            let gives = bin.over() || (free && bin.slot > 0);
            if !gives {
                continue;
            }
            offers.extend(bin.on.iter().filter(|i| self.entry(**i, at).is_some_and(|e| e.here && e.start)));
            // The last one is offered first: the first added, but where weights decide and the bin is light.
            if !self.weighted || bin.load > mean {
                offers.reverse();
            }
            while self.has_excess(Vertex::Bin(at)) {
                let Some(item) = offers.pop() else { break };
                if let Some(to) = receivers.pick(self, item) {
                    self.put(item, at, false);
                    self.take(&mut receivers, item, to);
                }
            }
        }
        // Within a pool, take from the bin with the smallest item, or from the most loaded bin if weights
        // count.
        let mut queue = BinaryHeap::new();
        let offer = |solver: &Solver, offers: &mut Vec<Vec<usize>>, at: usize| {
            let item = offers.get_mut(at)?.pop()?;
            let load = solver.bins.get(at).map_or(0, |bin| bin.load.max(0.0).to_bits());
            Some(Reverse((if solver.weighted { u64::MAX - load } else { 0 }, item, at)))
        };
        for at in 0..self.bins.len() {
            queue.extend(offer(self, &mut offers, at));
        }
        while let Some(Reverse((_, item, at))) = queue.pop() {
            let Some(bin) = self.bins.get(at) else { continue };
            if bin.over() || bin.slot == 0 || !self.has_excess(Vertex::Pool(bin.pool)) {
                continue;
            }
            if let Some(to) = receivers.pick(self, item) {
                self.put(item, at, false);
                self.use_slot(at, false);
                self.take(&mut receivers, item, to);
            }
            queue.extend(offer(self, &mut offers, at));
        }
    }

    /// Removes items that have too many bins from overloaded bins. That costs nothing, so it is done first.
    fn drop_surplus(&mut self) {
        for at in 0..self.items.len() {
            while let Some(item) = self.items.get(at)
                && item.here > item.demand
            {
                let excess = |bin: usize| {
                    let bin = self.bins.get(bin)?;
                    let free =
                        self.pools.get(bin.pool).is_some_and(|pool| pool.used > pool.want) && bin.slot > 0;
                    (bin.over() || free).then(|| (bin.count.saturating_sub(bin.floor), bin.count))
                };
                let here = item.entries.iter().filter(|e| e.here);
                let Some((_, bin)) = here.filter_map(|e| Some((excess(e.bin)?, e.bin))).max() else { break };
                self.put(at, bin, false);
                if self.bins.get(bin).is_some_and(|bin| bin.count < bin.floor + bin.slot) {
                    self.use_slot(bin, false);
                }
            }
        }
    }

    fn can_take(&self, bin: usize) -> bool {
        let Some(bin) = self.bins.get(bin) else { return false };
        bin.deficit() > 0
            || (!bin.over()
                && bin.slot < bin.slots_max
                && self.pools.get(bin.pool).is_some_and(|pool| pool.used < pool.want))
    }

    fn take(&mut self, receivers: &mut Receivers, item: usize, bin: usize) {
        receivers.forget(self, bin);
        self.put(item, bin, true);
        if self.has_excess(Vertex::Bin(bin)) {
            self.use_slot(bin, true);
        }
        if self.anywhere {
            receivers.update(self, bin);
        }
    }
}

/// The bins that can still take items, largest deficit first. Ties are ordered differently for each deficit,
/// so that one bin's items are spread over many bins and not always the same two.
#[derive(Default)]
struct Receivers {
    bins: BTreeSet<ReceiverKey>,
}

type ReceiverKey = (Reverse<usize>, u64, usize);

impl Receivers {
    fn key(solver: &Solver, bin: usize) -> ReceiverKey {
        let deficit = solver.bins.get(bin).map_or(0, Bin::deficit);
        (Reverse(deficit), scatter(bin, deficit), bin)
    }

    fn update(&mut self, solver: &Solver, bin: usize) {
        if solver.can_take(bin) {
            self.bins.insert(Self::key(solver, bin));
        }
    }

    fn forget(&mut self, solver: &Solver, bin: usize) {
        self.bins.remove(&Self::key(solver, bin));
    }

    fn pick(&mut self, solver: &Solver, item: usize) -> Option<usize> {
        let entries = solver.items.get(item).map_or(&[][..], |item| &item.entries);
        if !solver.anywhere {
            let free = entries.iter().filter(|e| !e.here && !e.barred && !e.start && solver.can_take(e.bin));
            return free
                .map(|e| {
                    let load = solver.bins.get(e.bin).map_or(0, |bin| bin.load.max(0.0).to_bits());
                    (Self::key(solver, e.bin).0, load, e.bin)
                })
                .min()
                .map(|(_, _, bin)| bin);
        }
        let mut stale = Vec::new();
        let mut found = None;
        for key in &self.bins {
            if !solver.can_take(key.2) {
                stale.push(*key);
            } else if entries.iter().all(|e| e.bin != key.2 || !(e.here || e.barred || e.start)) {
                found = Some(key.2);
                break;
            }
        }
        for key in stale {
            self.bins.remove(&key);
        }
        found
    }
}

/// A pseudo-random hash of both arguments.
fn scatter(bin: usize, set_targets: usize) -> u64 {
    let mut mixed = (bin as u64).wrapping_mul(0xd6e8_feb8_6659_fd93)
        ^ (set_targets as u64).wrapping_mul(0xa5a3_5625_e6f1_1d4b);
    for _ in 0..2 {
        mixed = (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    }
    mixed ^ (mixed >> 32)
}

#[derive(Debug, Clone, Copy)]
enum Vertex {
    Item(usize),
    Bin(usize),
    Pool(usize),
}

/// The state of the search. Prices persist, marks last for one search, and `dead` for one round.
struct Search {
    vertices: Vec<Vertex>,
    items: usize,
    bins: usize,
    prices: Vec<u32>,
    marks: Vec<u32>,
    mark: u32,
    parents: Vec<Option<usize>>,
    dead: Vec<bool>,
    queue: VecDeque<usize>,
    seen: Vec<usize>,
    /// The bins that this search has not visited, by price. Built on first use.
    unseen: Option<Vec<Vec<usize>>>,
}

impl Search {
    fn new(solver: &Solver) -> Self {
        let vertices: Vec<Vertex> = (0..solver.items.len())
            .map(Vertex::Item)
            .chain((0..solver.bins.len()).map(Vertex::Bin))
            .chain((0..solver.pools.len()).map(Vertex::Pool))
            .collect();
        let len = vertices.len();
        Search {
            vertices,
            items: solver.items.len(),
            bins: solver.bins.len(),
            prices: vec![0; len],
            marks: vec![0; len],
            mark: 0,
            parents: vec![None; len],
            dead: vec![false; len],
            queue: VecDeque::new(),
            seen: Vec::new(),
            unseen: None,
        }
    }

    fn index(&self, vertex: Vertex) -> usize {
        match vertex {
            Vertex::Item(at) => at,
            Vertex::Bin(at) => self.items + at,
            Vertex::Pool(at) => self.items + self.bins + at,
        }
    }

    fn price(&self, at: usize) -> u32 {
        self.prices.get(at).copied().unwrap_or(0)
    }

    fn is_dead(&self, at: usize) -> bool {
        self.dead.get(at).copied().unwrap_or(true)
    }

    /// Starts a search. Returns `false` if a failed search has already visited `source` in this round.
    fn begin(&mut self, source: usize) -> bool {
        if self.is_dead(source) {
            return false;
        }
        self.mark += 1;
        self.queue.clear();
        self.seen.clear();
        self.unseen = None;
        self.see(source, None);
        true
    }

    fn see(&mut self, at: usize, from: Option<usize>) {
        if let Some(mark) = self.marks.get_mut(at) {
            *mark = self.mark;
        }
        if let Some(parent) = self.parents.get_mut(at) {
            *parent = from;
        }
        self.seen.push(at);
    }

    /// Follows the edge if its target is unvisited and has this price, which means that it is on a shortest
    /// path.
    fn visit(&mut self, from: usize, to: Vertex, price: u32) -> bool {
        let at = self.index(to);
        if self.price(at) != price || self.marks.get(at) == Some(&self.mark) || self.is_dead(at) {
            return false;
        }
        self.see(at, Some(from));
        self.queue.push_back(at);
        true
    }

    fn next(&mut self) -> Option<Vertex> {
        let at = self.queue.pop_front()?;
        self.vertices.get(at).copied()
    }

    fn parent(&self, of: Vertex) -> Option<Vertex> {
        let at = self.parents.get(self.index(of)).copied().flatten()?;
        self.vertices.get(at).copied()
    }

    fn take_unseen(&mut self, price: u32) -> Vec<usize> {
        let (items, bins) = (self.items, self.bins);
        let (prices, dead) = (&self.prices, &self.dead);
        let unseen = self.unseen.get_or_insert_with(|| {
            let mut by_price: Vec<Vec<usize>> = Vec::new();
            for bin in 0..bins {
                if dead.get(items + bin) == Some(&false) {
                    let price = prices.get(items + bin).map_or(0, |price| *price as usize);
                    if by_price.len() <= price {
                        by_price.resize_with(price + 1, Vec::new);
                    }
                    if let Some(list) = by_price.get_mut(price) {
                        list.push(bin);
                    }
                }
            }
            by_price
        });
        unseen.get_mut(price as usize).map(std::mem::take).unwrap_or_default()
    }

    fn give_unseen(&mut self, price: u32, list: Vec<usize>) {
        if let Some(slot) = self.unseen.as_mut().and_then(|unseen| unseen.get_mut(price as usize)) {
            *slot = list;
        }
    }

    /// Marks what a failed search visited as dead, because it leads to no deficit until the prices change.
    fn mark_dead(&mut self) {
        for at in self.seen.drain(..) {
            if let Some(dead) = self.dead.get_mut(at) {
                *dead = true;
            }
        }
    }

    /// After all searches have failed, raises the price of every vertex that they did not reach by one.
    fn raise(&mut self) {
        for (price, dead) in self.prices.iter_mut().zip(&mut self.dead) {
            if !*dead {
                *price += 1;
            }
            *dead = false;
        }
    }
}
