//! Estimates the **cost** of applying a caller's entry, before it is logged.
//!
//! A shard applies one entry at a time, so one caller's slow entries delay everyone. `unapplied.rs` limits that by their
//! cost. A unit is roughly a nanosecond if the JSON is dense. Only the leader uses it, so the prices may change between
//! releases.
//!
//! A small entry can name large documents, so their sizes are looked up, in the cache or else in the engine. That would
//! slow an import down. Operations that cost little more than one reading of the document are therefore sampled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use borough_net::load::memory::shown_ops;
use borough_node_storage::store::Space as _;
use borough_proto::data::work::effort::{effort_of, passes_of};
use borough_proto::limits::{
    BATCH_BYTES_MAX, CASCADE_BYTES_MAX, CASCADE_DOCUMENTS_MAX, DOCUMENT_BYTES_MAX, LOCKED_READ_BYTES_MAX,
    PULL_EVENTS_MAX, RETURNED_BYTES_MAX,
};
use borough_proto::wire::op::Action;
use borough_proto::wire::subscription_task::Task;
use borough_proto::{ClusterMap, CollectionId, ShardId, wire};
use borough_state::index::Indexes;
use borough_state::{OpEffort, document_key, idempotency_key};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;

use super::Shard;
use super::unapplied::{CALLER_MAX, SHARD_MAX};
use crate::base::config::LimitsConfig;

/// For each of an entry's [`items`].
const ITEM: usize = 2 << 10;
/// For each byte that is sent, unless [`sent_byte_price`] raises it.
const SENT_BYTE_MIN: usize = 10;
/// For each unit of [effort](borough_proto::data::work::effort).
const EFFORT: usize = 8;
/// For each byte of a document that a condition tests, which may decode every element of an array.
const TESTED_BYTE: usize = 40;
/// For each byte of a document from whose array an update removes values, or to which it adds missing ones. Every element
/// is then decoded and looked up among those values.
const COMPARED_BYTE: usize = 256;
/// For an entry whose deletions may cascade. Its referrers are not known before apply. Most deletions have few, and the
/// largest cascade costs several times this. As a compromise, a caller can have eight single deletions unapplied.
const CASCADE: usize = 2 * CASCADE_BYTES_MAX;
/// For each unit of such an entry that deletes. A refused unit does not end a batch, so each may visit the most referrers.
const CASCADING_UNIT: usize = CASCADE_DOCUMENTS_MAX * ITEM;
/// One in this many sampled operations has its document looked up, which then counts this often.
const SAMPLED: u64 = 16;
/// 2^64 divided by the golden ratio. Its multiples spread the samples evenly, without a period and without randomness.
const SPREAD: u64 = 0x9E37_79B9_7F4A_7C15;
/// A smaller put cannot make later entries cost much more than their [`ITEM`]s, so it is not remembered.
const PUT_BYTES_MIN: usize = 512;

/// What a replica keeps between estimates.
#[derive(Default)]
pub(super) struct Estimator {
    /// Numbers the items of all entries, for sampling.
    items: AtomicU64,
    growth: Mutex<Growth>,
}

/// What unapplied entries bring for each document. Without it, the entries right behind them would be priced by the
/// small document that is stored.
#[derive(Default)]
struct Growth {
    /// How many entries put a document of this size.
    puts: BTreeMap<Put, usize>,
    /// The bytes of all edits.
    added: BTreeMap<Bytes, usize>,
}

/// Ordered by key, so that the largest put of a document is its last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Put {
    key: Bytes,
    bytes: usize,
}

impl Growth {
    fn add(&mut self, key: &Bytes, used: &DocumentUse) {
        if used.put_bytes > 0 {
            *self.puts.entry(Put { key: key.clone(), bytes: used.put_bytes }).or_default() += 1;
        }
        if used.added_bytes > 0 {
            *self.added.entry(key.clone()).or_default() += used.added_bytes;
        }
    }

    fn remove(&mut self, key: Bytes, used: &DocumentUse) {
        fn lower<K: Ord>(sums: &mut BTreeMap<K, usize>, key: K, by: usize) {
            if let Some(sum) = sums.remove(&key).filter(|&sum| sum > by) {
                sums.insert(key, sum - by);
            }
        }
        lower(&mut self.puts, Put { key: key.clone(), bytes: used.put_bytes }, 1);
        lower(&mut self.added, key, used.added_bytes);
    }

    /// Only the largest put counts. Their sum would throttle a document that many callers overwrite.
    fn of(&self, key: &Bytes) -> usize {
        let put = |bytes| Put { key: key.clone(), bytes };
        let largest = self.puts.range(put(0)..=put(usize::MAX)).next_back();
        largest.map_or(0, |(put, _)| put.bytes) + self.added.get(key).copied().unwrap_or(0)
    }
}

/// What an entry does with one document.
#[derive(Default)]
struct DocumentUse {
    /// The size of its largest put.
    put_bytes: usize,
    /// The size of all its edits together.
    added_bytes: usize,
    /// The cost of each byte of the document.
    byte_price: usize,
}

/// What an entry shows by itself, before any document is looked up.
struct Survey {
    /// Without the stored documents.
    cost: usize,
    /// Those that add to the cost, or grow.
    documents: BTreeMap<Bytes, DocumentUse>,
}

/// An entry's cost. Keep it until the entry is applied, because later estimates count what it adds to its documents.
pub(crate) struct Estimate {
    pub cost: usize,
    estimator: Arc<Estimator>,
    documents: BTreeMap<Bytes, DocumentUse>,
}

impl Drop for Estimate {
    fn drop(&mut self) {
        for (key, used) in std::mem::take(&mut self.documents) {
            self.estimator.growth.lock().remove(key, &used);
        }
    }
}

/// At this price, one caller cannot fill `limits.proposed-bytes-max` from one shard, with both lanes and a largest request.
fn sent_byte_price(limits: &LimitsConfig) -> usize {
    let bytes_max = usize::try_from(limits.proposed_bytes_max).unwrap_or(usize::MAX);
    let lane_bytes = (bytes_max.saturating_sub(BATCH_BYTES_MAX * 3 / 2) / 2).max(bytes_max / 8);
    CALLER_MAX.div_ceil(lane_bytes.max(1)).max(SENT_BYTE_MIN)
}

/// The operations, claims and events in which a caller's work comes.
fn items(command: &wire::Command) -> usize {
    let events = match command.subscription_task.as_ref().and_then(|task| task.task.as_ref()) {
        Some(Task::Pull(pull)) => (pull.max as usize).clamp(1, PULL_EVENTS_MAX),
        Some(Task::Update(update)) => update.leases.len(),
        _ => 0,
    };
    let claims = |unit: &wire::Unit| unit.step.as_ref().map_or(0, |step| step.claims.len());
    events + command.units.iter().map(|unit| unit.ops.len() + claims(unit)).sum::<usize>()
}

/// How often the document of the item with this `number` counts: [`SAMPLED`] times, or not at all.
fn sample_weight(number: u64) -> usize {
    let is_sample = number.wrapping_mul(SPREAD) < u64::MAX / SAMPLED;
    if is_sample { SAMPLED as usize } else { 0 }
}

fn cascade_cost(indexes: &Indexes, command: &wire::Command) -> usize {
    if indexes.cascades_of(command).is_empty() {
        return 0;
    }
    let is_deletion = |op: &wire::Op| matches!(op.action, Some(Action::Delete(_)));
    CASCADE + CASCADING_UNIT * command.units.iter().filter(|unit| unit.ops.iter().any(is_deletion)).count()
}

fn compares_elements(op: &wire::Op) -> bool {
    let Some(Action::Update(update)) = &op.action else { return false };
    update.arrays.iter().any(|array| array.distinct || !array.remove.is_empty())
}

impl Estimator {
    fn survey(
        &self,
        map: &ClusterMap,
        indexes: &Indexes,
        command: &wire::Command,
        items: usize,
        sent_byte: usize,
    ) -> Survey {
        let mut cost = items * ITEM + cascade_cost(indexes, command);
        let mut documents = BTreeMap::<Bytes, DocumentUse>::new();
        let first = self.items.fetch_add(items as u64, Relaxed);
        // Apply ends such a unit early if its documents are large.
        let is_by_filter = command.units.iter().all(|unit| unit.filter.is_some());
        let filters = command.units.iter().filter_map(|unit| unit.filter.as_deref());
        cost += filters.clone().map(|filter| effort_of(&filter.text, 0) * EFFORT).sum::<usize>();
        let filter_passes = filters.map(|filter| passes_of(&filter.text)).max().unwrap_or(0);
        for (number, op) in (first..).zip(command.units.iter().flat_map(|unit| &unit.ops)) {
            let rules =
                map.collection_by_id(CollectionId(op.collection)).and_then(|info| info.rules.as_ref());
            let effort = OpEffort::of(op, indexes, rules);
            cost = cost.saturating_add(effort.sent * sent_byte + effort.fixed.saturating_mul(EFFORT));
            let has_condition = op.options.as_ref().is_some_and(|options| options.condition.is_some());
            let is_edit = matches!(op.action, Some(Action::Merge(_) | Action::Add(_) | Action::Update(_)));
            let weight = if has_condition || (is_edit && !is_by_filter) { 1 } else { sample_weight(number) };
            if weight == 0 && effort.sent < PUT_BYTES_MIN {
                continue;
            }
            let key = document_key(op.collection, &op.id, op.sort.as_deref());
            let used = documents.entry(key).or_default();
            if let Some(Action::Add(add)) = &op.action {
                used.added_bytes += add.encoded_len();
            } else if is_edit {
                used.added_bytes += effort.sent;
            } else {
                used.put_bytes = used.put_bytes.max(effort.sent);
            }
            let condition_price = if has_condition { TESTED_BYTE } else { 0 };
            let comparison_price = if compares_elements(op) { COMPARED_BYTE } else { 0 };
            used.byte_price += weight
                * (1 + (effort.stored_passes + filter_passes) * EFFORT + condition_price + comparison_price);
        }
        Survey { cost, documents }
    }
}

impl Shard {
    /// `None` if the entry has no work of a caller, as when it resolves a transaction.
    pub(crate) async fn estimate(
        &self,
        map: &ClusterMap,
        limits: &LimitsConfig,
        command: &wire::Command,
    ) -> Option<Estimate> {
        let estimator = &self.machine.estimator;
        let items = items(command);
        if items == 0 {
            return None;
        }
        let Survey { cost, documents } =
            estimator.survey(map, &self.machine.indexes.load(), command, items, sent_byte_price(limits));
        for (key, used) in &documents {
            estimator.growth.lock().add(key, used);
        }
        let mut estimate = Estimate { cost, estimator: Arc::clone(estimator), documents };
        for (key, used) in &estimate.documents {
            if used.byte_price > 0 && estimate.cost < SHARD_MAX {
                // In this order, so that an entry that is applied meanwhile is not missed.
                let growth = estimator.growth.lock().of(key);
                let bytes = (growth + self.stored_bytes(key.clone()).await).min(DOCUMENT_BYTES_MAX);
                estimate.cost = estimate.cost.saturating_add(bytes.saturating_mul(used.byte_price));
            }
        }
        Some(estimate)
    }

    /// Estimates the bytes of the documents in the reply to `command`.
    pub(crate) async fn reply_bytes(&self, map: &ClusterMap, command: &wire::Command) -> usize {
        if shown_ops(command).next().is_none() {
            return 0;
        }
        let own_shard = self.group.group.shard();
        let sent = command.encoded_len();
        let mut bytes: usize = 0;
        let is_locked_read = shown_ops(command).any(wire::Op::returns_document);
        let bytes_max = if is_locked_read { LOCKED_READ_BYTES_MAX } else { RETURNED_BYTES_MAX };
        for op in shown_ops(command) {
            // The size of a document in another shard is not known here.
            let mut document = DOCUMENT_BYTES_MAX;
            if bytes < bytes_max && map.shard_of_id(&op.id).map(|info| ShardId(info.id)) == own_shard {
                let key = document_key(op.collection, &op.id, op.sort.as_deref());
                let growth =
                    self.machine.estimator.growth.lock().of(&key) + if op.stores() { sent } else { 0 };
                document = document.min(growth + self.stored_bytes(key).await);
            }
            bytes += document;
        }
        // A repeat gets the first response, whatever has become of its documents.
        for key in command.units.iter().filter_map(|unit| unit.idempotency.as_ref()) {
            bytes = bytes.max(self.stored_bytes(idempotency_key(&key.key, key.position)).await);
        }
        bytes.min(bytes_max)
    }

    /// It fills no cache, because writes must not evict what is read. An error is left for apply to meet.
    async fn stored_bytes(&self, key: Bytes) -> usize {
        let (cache, storage) = (&self.machine.cache, self.group.state.space());
        if let Some(cached) = cache.look_up(storage.space.instance(), &key) {
            return cached.map_or(0, |record| record.len());
        }
        let load = move || storage.space.get(&key).ok().flatten().map_or(0, |record| record.len());
        cache.loads.run(load).await.unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use borough_state::tests::{command, delete, merge, planned, put, unit};
    use serde_json::json;

    use super::*;
    use crate::shard::tests::Alone;
    use crate::shard::unapplied::CHEAP_MAX;

    const LARGE_BYTES: usize = 500_000;

    fn large() -> wire::Op {
        put("large", &format!(r#"{{"text":"{}"}}"#, "x".repeat(LARGE_BYTES)))
    }

    async fn estimate(alone: &Alone, ops: Vec<wire::Op>) -> Estimate {
        let (map, command) = (alone.node.map.get(), command(0, vec![unit(ops)]));
        alone.shard.estimate(&map, &alone.node.config.limits, &command).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn an_entry_costs_by_the_documents_that_it_names_cached_or_not() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        alone.write(1, vec![large(), put("small", "{}")]).await;
        assert!(estimate(&alone, vec![merge("small", "{}"); 100]).await.cost <= CHEAP_MAX);
        assert!(estimate(&alone, vec![put("small", "{}"); 100]).await.cost <= CHEAP_MAX);
        let cached = estimate(&alone, vec![merge("large", "{}")]).await.cost;
        assert!(cached > 2 * EFFORT * LARGE_BYTES, "{cached}");

        {
            let mut sweep = alone.node.cache.sweep();
            while sweep.keep_only(&[]) {}
        }
        assert_eq!(estimate(&alone, vec![merge("large", "{}")]).await.cost, cached);
        assert_eq!(alone.node.cache.entries(), 0);
        let sampled = estimate(&alone, vec![delete("large"); 100]).await.cost;
        assert!((50..200).contains(&(sampled / LARGE_BYTES)), "{sampled}");
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn comparing_the_elements_of_the_longest_array_fills_a_callers_lane() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let dense = json!({"a": vec![1; 440_000]}).to_string();
        alone.write(1, vec![put("dense", &dense), put("small", r#"{"a":[1]}"#)]).await;
        for (change, is_full) in [("remove", true), ("addToSet", true), ("append", false)] {
            let update = |id: &str| vec![planned(id, json!({"update": {change: {"a": [2]}}}))];
            assert_eq!(estimate(&alone, update("dense")).await.cost >= CALLER_MAX, is_full, "{change}");
            assert!(estimate(&alone, update("small")).await.cost <= CHEAP_MAX, "{change}");
        }
        alone.end().await;
    }

    #[test]
    fn a_caller_can_log_eight_cascading_deletions_but_only_two_batches_of_them() {
        let mut shard = borough_state::tests::Shard::default();
        let on_delete = wire::reference::OnDelete::Cascade.into();
        let reference = Some(wire::Reference { target: 1, is_target_sorted: true, on_delete });
        let info = wire::IndexInfo { id: 8, collection: 2, reference, round: 1, ..Default::default() };
        let task = Some(wire::index_task::Task::Define(info));
        shard.apply(wire::Command {
            index_task: Some(Box::new(wire::IndexTask { task })),
            ..Default::default()
        });
        let indexes = Indexes::load(&shard.view).unwrap();
        let cost =
            |op: wire::Op, count: usize| cascade_cost(&indexes, &command(0, vec![unit(vec![op]); count]));
        assert_eq!([1, 100].map(|count| CALLER_MAX.div_ceil(cost(delete("a"), count))), [8, 2]);
        assert_eq!(cost(put("a", "{}"), 100), 0);
        let transaction = command(0, vec![unit(vec![delete("a"); 1000])]);
        assert_eq!(cascade_cost(&indexes, &transaction), cost(delete("a"), 1));
    }

    #[test]
    fn one_caller_leaves_room_among_the_proposed_bytes() {
        assert_eq!(sent_byte_price(&LimitsConfig::default()), SENT_BYTE_MIN);
        for proposed_bytes_max in [16 << 20, 32 << 20, 64 << 20] {
            let price = sent_byte_price(&LimitsConfig { proposed_bytes_max, ..LimitsConfig::default() });
            let bytes = (2 * CALLER_MAX + CHEAP_MAX) / price + BATCH_BYTES_MAX;
            assert!((bytes as u64) < proposed_bytes_max, "{bytes} of {proposed_bytes_max}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_unapplied_edits_add_up() {
        let (alone, mut edits) = (Alone::start(Duration::from_millis(1)).await, Vec::new());
        for member in 0..LARGE_BYTES / 2000 {
            let patch = format!(r#"{{"{member}":"{}"}}"#, "x".repeat(2000));
            edits.push(estimate(&alone, vec![merge("growing", &patch)]).await);
        }
        assert!(estimate(&alone, vec![merge("growing", "{}")]).await.cost > 2 * EFFORT * LARGE_BYTES);
        drop(edits);
        assert!(alone.shard.machine.estimator.growth.lock().added.is_empty());
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_document_counts_as_large_while_its_put_is_unapplied() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let (first, second) = (estimate(&alone, vec![large()]).await, estimate(&alone, vec![large()]).await);
        drop(first);
        assert!(estimate(&alone, vec![merge("large", "{}")]).await.cost > CHEAP_MAX);
        assert!(estimate(&alone, vec![merge("other", "{}")]).await.cost <= CHEAP_MAX);
        drop(second);
        assert!(estimate(&alone, vec![merge("large", "{}")]).await.cost <= CHEAP_MAX);
        alone.end().await;
    }
}
