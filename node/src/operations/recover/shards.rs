//! Chooses the shard to read for each hash. A split or merge leaves several, of which the newest with data wins (I16).

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds as _};
use std::sync::Arc;

use anyhow::Result;
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::rest::http_api::format_time;
use borough_proto::{ClusterMap, GroupId, ShardId, wire};
use borough_state::reshard::Phase;
use borough_state::{CLAIM, Header, View as _};
use bytes::Bytes;

use super::mended::{Gap, Mended};
use super::replica::{Replica, is_quorum};
use super::report::{self, Range, Report, Unreadable};

/// A shard that is part of the backup.
pub(super) struct Shard {
    pub id: u32,
    pub range: HashRange,
    /// The parts of `range` that no newer shard covers.
    pub parts: Vec<HashRange>,
    /// Best first, and at least one.
    pub replicas: Vec<Replica>,
    pub view: Mended,
    pub header: Header,
    /// The log index after the best replica's last.
    pub next_index: u64,
    /// As in [`report::Shard`].
    pub complete: bool,
    pub unchecked_until_ms: Option<u64>,
}

fn header_of(replica: &Replica) -> Option<Header> {
    borough_state::load_header(&*replica.space).ok()
}

/// `older` are the directories' own maps, which may name shards that `map` has forgotten.
pub(super) fn choose(
    map: &ClusterMap,
    older: &[&ClusterMap],
    mut groups: BTreeMap<GroupId, Vec<Replica>>,
    map_is_current: bool,
    report: &mut Report,
) -> Vec<Shard> {
    let served = older.iter().copied().chain([map]).flat_map(|map| {
        let replaced = map.wire().finished_reshards().iter().flat_map(|reshard| &reshard.sources);
        map.shards().iter().chain(replaced)
    });
    let targets = map.wire().running_reshards().filter(|reshard| !is_abandoned(reshard, &groups));
    let targets = targets.flat_map(|reshard| &reshard.targets);
    let ranges = BTreeMap::from_iter(served.chain(targets).map(|info| (info.id, HashRange::of_shard(info))));
    let (mut shards, mut covered) = (Vec::new(), Positions::default());
    let uncovered = |covered: &Positions, range| {
        Vec::from_iter(covered.within(range).filter(|&(_, taken)| taken == 0).map(|(part, _)| part))
    };
    // Successors have higher ids.
    for (id, range) in ranges.into_iter().rev() {
        let mut replicas = groups.remove(&GroupId::from(ShardId(id))).unwrap_or_default();
        let is_quorum = is_quorum(&replicas);
        replicas.retain(|replica| match header_of(replica) {
            Some(header) => !map.was_target(ShardId(id)) || header.is_filled(),
            None => !map.is_target(ShardId(id)),
        });
        let parts = uncovered(&covered, range);
        let Some(best) = replicas.first().filter(|_| !parts.is_empty()) else { continue };
        covered.advance(range, 1);
        if !best.is_exact() {
            let detail =
                format!("shard {id}: its engine opened only in part, so earlier writes may be lost too");
            report.add_damage(&best.directory, detail);
        }
        let header = replicas.iter().find_map(header_of).unwrap_or_default();
        // Successors or sources that are not here may have served since.
        let may_be_replaced = header.phase() == Phase::Sealed || map.is_target(ShardId(id));
        shards.push(Shard {
            id,
            range,
            parts,
            view: Mended::new(replicas.iter().map(|replica| Arc::clone(&replica.space)).collect()),
            header,
            next_index: best.reached.map_or(0, |(_, index)| index + 1),
            complete: is_quorum && !map.is_gone(ShardId(id)) && (map_is_current || !may_be_replaced),
            unchecked_until_ms: None,
            replicas,
        });
    }
    report.missing_ranges = uncovered(&covered, HashRange::ALL).iter().map(Range::new).collect();
    shards.sort_by_key(|shard| shard.parts.first().map(|part| part.first));
    shards
}

/// Whether a source of a running split or merge serves again, although the map has not heard of that.
fn is_abandoned(reshard: &wire::Reshard, groups: &BTreeMap<GroupId, Vec<Replica>>) -> bool {
    let sources = reshard.sources.iter().filter_map(|info| groups.get(&GroupId::from(ShardId(info.id))));
    sources.flatten().filter_map(header_of).any(|header| {
        header.reshard > reshard.id || (header.reshard == reshard.id && header.phase() == Phase::Idle)
    })
}

/// Defines the collections that are newer than the surviving catalog, so that their documents are kept.
pub(super) fn add_unknown_collections(
    map: &ClusterMap,
    shards: &[Shard],
    definitions: &mut wire::ClusterMap,
    report: &mut Report,
) -> Result<()> {
    let listed = map.wire().collections.iter().map(|info| info.id.saturating_add(1));
    let first = listed.fold(map.wire().next_collection, u32::max);
    let (end, mut found) = (borough_state::collection_range(u32::MAX).0, BTreeMap::new());
    for shard in shards {
        let mut from = borough_state::collection_range(first).0;
        while let Some((key, record)) = shard.view.scan((from, end.clone()), false).next().transpose()? {
            let Some(wire::DocumentKey { collection, sort, .. }) = borough_state::parse_key(&key) else {
                break;
            };
            if borough_state::decode_document(&key, &record)?.flags & CLAIM == 0 {
                found.insert(collection, sort.is_some());
            }
            from = borough_state::collection_range(collection + 1).0;
        }
    }
    for (id, sort_key) in found {
        let name = format!("recovered-{id}");
        report.notes.push(format!("a collection is newer than the catalog, so it is named {name}"));
        definitions.collections.push(wire::CollectionInfo { id, name, sort_key, ..Default::default() });
    }
    Ok(())
}

impl Shard {
    fn directory(&self, rank: usize) -> Option<String> {
        self.replicas.get(rank).map(|replica| replica.directory.display().to_string())
    }

    pub fn describe(&self, documents: u64) -> report::Shard {
        report::Shard {
            shard: self.id,
            ranges: self.parts.iter().map(Range::new).collect(),
            directory: self.directory(0).unwrap_or_default(),
            documents,
            last_change: (self.header.time_ms > 0).then(|| format_time(self.header.time_ms)),
            complete: self.complete && self.view.gaps().iter().all(|gap| self.is_current(gap.rank + 1)),
            unchecked_until: self.unchecked_until_ms.map(format_time),
        }
    }

    /// Whether there is a replica of this rank, and it has the same entries as the best.
    fn is_current(&self, rank: usize) -> bool {
        let reached = |rank: usize| self.replicas.get(rank).map(|replica| replica.reached);
        reached(rank) == reached(0) && self.replicas.get(rank).is_some_and(Replica::is_exact)
    }

    pub fn unreadable(&self, definitions: &wire::ClusterMap) -> Vec<Unreadable> {
        let key = |bound: &Bound<Bytes>| match bound {
            Bound::Included(key) | Bound::Excluded(key) => key.clone(),
            Bound::Unbounded => Bytes::new(),
        };
        let document =
            |bound: &Bound<Bytes>| report::document(definitions, borough_state::parse_key(&key(bound))?);
        let describe = |Gap { rank, keys: (from, to), detail }: Gap| {
            let mut collections = definitions.collections.iter();
            let collection =
                collections.find(|info| borough_state::collection_range(info.id).contains(&key(&from)));
            let filled_from = self.directory(rank + 1);
            Unreadable {
                shard: self.id,
                directory: self.directory(rank).unwrap_or_default(),
                collection: collection.map(|info| info.name.clone()),
                after: document(&from),
                before: document(&to),
                outdated: filled_from.is_some() && !self.is_current(rank + 1),
                filled_from,
                detail,
            }
        };
        self.view.gaps().into_iter().map(describe).collect()
    }
}
