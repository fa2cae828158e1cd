//! The indexes and subscriptions of a shard that may need work. Periodic tasks look only at these, so that unused
//! definitions cost nothing.
//!
//! Both lists are functions of the cluster map and the shard's definitions, and are made again when either is replaced.
//! Nothing has to announce work, so none is missed after a restart, a snapshot or a change of leader.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use borough_proto::ClusterMap;
use borough_proto::wire::{IndexInfo, IndexState};
use borough_state::index::{Index, Indexes};
use borough_state::subscriptions::{Queue, Queues};

use super::ShardMachine;

/// What a replica remembers of the two lists.
#[derive(Default)]
pub(super) struct Outstanding {
    indexes: Cached<Indexes, IndexWork>,
    subscriptions: Cached<Queues, BTreeSet<u64>>,
}

/// What is left to do about a shard's indexes and references.
pub(crate) struct IndexWork {
    /// The map's definitions that the shard lacks.
    pub missing: Vec<IndexInfo>,
    /// The shard's indexes, except those that only writes have to maintain.
    pub unfinished: Vec<Arc<Index>>,
    /// Whether the shard lacks the map's revision of a reference.
    pub lacks_revision: bool,
    pub has_claims: bool,
}

impl IndexWork {
    fn of(map: &ClusterMap, indexes: &Indexes) -> Self {
        let missing = map
            .wire()
            .indexes
            .iter()
            .filter(|info| info.reference.is_none() || info.enforced().is_some())
            // Every shard has had a global index that is ready. One that lacks it has dropped it, and this map is old.
            .filter(|info| !info.global || info.state() != IndexState::Ready)
            .filter(|info| indexes.lacks(info));
        Self {
            missing: missing.cloned().collect(),
            unfinished: indexes.all().filter(|index| !is_finished(map, index)).cloned().collect(),
            lacks_revision: map.revised_references().any(|info| indexes.lacks(info)),
            has_claims: indexes.all().any(|index| index.info.has_claims()),
        }
    }
}

/// Whether `index` needs no background work, so that only writes maintain it.
fn is_finished(map: &ClusterMap, index: &Index) -> bool {
    let own = &index.info;
    let is_ready = match map.index(own.id) {
        // A build without rounds never tells the shard that it has ended.
        Some(info) => {
            info.state() == IndexState::Ready && (info.round == 0 || own.state() == IndexState::Ready)
        }
        None => index.is_counter() && !map.is_deleted(own.id),
    };
    let may_hide_keys = own.has_nested_reference() && !own.checks_arrays;
    is_ready && index.built && !index.dropped && index.violations == 0 && !may_hide_keys
}

fn active_subscriptions(map: &ClusterMap, queues: &Queues) -> BTreeSet<u64> {
    let is_unused = |queue: &Queue| {
        queue.events == 0 && queue.waiting == 0 && !queue.is_seeking() && queue.unreadable_times(0) == 0
    };
    let used =
        queues.all().filter(|queue| !is_unused(queue) || map.subscription_by_id(queue.info.id).is_none());
    let defined = map.wire().subscriptions.iter();
    let changed =
        defined.filter(|info| queues.get(info.id).is_none_or(|own| own.info.revision < info.revision));
    used.map(|queue| queue.info.id).chain(changed.map(|info| info.id)).collect()
}

impl ShardMachine {
    pub(crate) fn index_work(&self, map: &Arc<ClusterMap>) -> Arc<IndexWork> {
        self.outstanding.indexes.get(map, &self.indexes.load(), IndexWork::of)
    }

    /// The ids of the subscriptions that have a backlog or something to report, or that differ from `map`.
    pub(crate) fn active_subscriptions(&self, map: &Arc<ClusterMap>) -> Arc<BTreeSet<u64>> {
        let queues = Arc::clone(&self.queues.borrow());
        self.outstanding.subscriptions.get(map, &queues, active_subscriptions)
    }
}

/// The last result of a function of a map and an `S`.
struct Cached<S, T>(ArcSwapOption<Entry<S, T>>);

/// The inputs are compared by address. Holding weak pointers keeps those addresses from being reused.
struct Entry<S, T> {
    map: Weak<ClusterMap>,
    source: Weak<S>,
    result: Arc<T>,
}

impl<S, T> Default for Cached<S, T> {
    fn default() -> Self {
        Self(ArcSwapOption::empty())
    }
}

impl<S, T> Cached<S, T> {
    fn get(&self, map: &Arc<ClusterMap>, source: &Arc<S>, function: fn(&ClusterMap, &S) -> T) -> Arc<T> {
        if let Some(known) = &*self.0.load()
            && std::ptr::eq(known.map.as_ptr(), Arc::as_ptr(map))
            && std::ptr::eq(known.source.as_ptr(), Arc::as_ptr(source))
        {
            return Arc::clone(&known.result);
        }
        let result = Arc::new(function(map, source));
        let (map, source) = (Arc::downgrade(map), Arc::downgrade(source));
        self.0.store(Some(Arc::new(Entry { map, source, result: Arc::clone(&result) })));
        result
    }
}
