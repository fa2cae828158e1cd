//! Backup chains, their writers' leases, and unfinished restores in the catalog. Every change may be repeated.

use std::collections::BTreeSet;

use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use borough_proto::wire::backup_change::Action;

use super::{changed, put_collection, references, refuse, standby, subscriptions};

/// Chains, leases and restores, each (I8).
const COUNT_MAX: usize = 16;
/// The locations whose last cut is remembered (I8).
const LOCATIONS_MAX: usize = 64;
/// The spans of lost moments that are remembered (I8).
const LOST_MAX: usize = 4;
const NAME_BYTES_MAX: usize = 1024;

pub(super) fn apply(catalog: &mut wire::Catalog, change: wire::BackupChange) -> wire::CatalogReply {
    let wire::BackupChange { stamp_ms, name, keep_ms, is_copy, action } = change;
    let expires_ms = stamp_ms.saturating_add(keep_ms);
    expire(catalog, stamp_ms);
    let result = match action {
        _ if name.len() > NAME_BYTES_MAX => Err(format!("the name is longer than {NAME_BYTES_MAX} bytes")),
        Some(Action::Lease(holder)) => {
            lease(catalog, name, wire::BackupLease { holder, expires_ms }, stamp_ms)
        }
        Some(Action::StartChain(_)) => {
            start_chain(catalog, name, expires_ms);
            Ok(())
        }
        Some(Action::RenewChain(last)) => {
            catalog.chain_expires_ms.entry(name).and_modify(|held| *held = expires_ms);
            if last.time_ms > 0 {
                catalog.last_backup = Some(last);
            }
            Ok(())
        }
        Some(Action::RecordCut(stored)) => record_cut(catalog, &name, stored),
        Some(Action::RecordInPlace(restore)) => super::in_place::record(catalog, restore, stamp_ms),
        Some(Action::BeginRestore(begin)) => begin_restore(catalog, name, begin, stamp_ms),
        Some(Action::FinishRestore(id)) => finish_restore(catalog, id, is_copy, stamp_ms),
        Some(Action::BeginRound(begin)) => standby::begin_round(catalog, name, begin, stamp_ms),
        Some(Action::AdvanceStandby(advance)) => standby::advance(catalog, &advance, stamp_ms),
        Some(Action::ForcePromotion(round)) => standby::force_promotion(catalog, round),
        Some(Action::BuildIndexes(_)) => standby::build_indexes(catalog, stamp_ms),
        None => Ok(()),
    };
    expire(catalog, stamp_ms);
    result.map_or_else(refuse, |()| changed())
}

fn expire(catalog: &mut wire::Catalog, now_ms: u64) {
    catalog.chain_expires_ms.retain(|_, expires_ms| *expires_ms > now_ms);
    catalog.backup_leases.retain(|_, lease| lease.expires_ms > now_ms);
}

fn lease(
    catalog: &mut wire::Catalog,
    name: String,
    wanted: wire::BackupLease,
    now_ms: u64,
) -> Result<(), String> {
    match catalog.backup_leases.get(&name) {
        Some(held) if held.holder != wanted.holder => Err(format!(
            "another backup ({}) is writing to this location; if it has stopped, retry in {} s",
            held.holder,
            (held.expires_ms - now_ms).div_ceil(1000)
        )),
        None if catalog.backup_leases.len() >= COUNT_MAX => {
            Err(format!("the cluster has reached its limit of {COUNT_MAX} running backups"))
        }
        None if wanted.holder.len() > NAME_BYTES_MAX => {
            Err(format!("the holder's name is longer than {NAME_BYTES_MAX} bytes"))
        }
        Some(_) | None => {
            catalog.backup_leases.insert(name, wanted);
            Ok(())
        }
    }
}

/// Abandoned chains must not block a backup, so the one that would expire first makes room.
fn start_chain(catalog: &mut wire::Catalog, name: String, expires_ms: u64) {
    let chains = &mut catalog.chain_expires_ms;
    chains.remove(&name);
    let first = chains.iter().min_by_key(|&(_, expires_ms)| expires_ms).map(|(name, _)| name.clone());
    if let Some(first) = first.filter(|_| chains.len() >= COUNT_MAX) {
        chains.remove(&first);
    }
    chains.insert(name, expires_ms);
}

fn record_cut(catalog: &mut wire::Catalog, chain: &str, stored: wire::StoredCut) -> Result<(), String> {
    let Some(map) = catalog.map.as_mut().filter(|map| map.has(Feature::RestoredPages)) else { return Ok(()) };
    if stored.location.len() > NAME_BYTES_MAX {
        return Err(format!("the name is longer than {NAME_BYTES_MAX} bytes"));
    }
    if let Some(gap) = map.chain_gaps.get_mut(chain) {
        // Another restore may have ended since the cut.
        gap.collections.retain(|id| !stored.collections.contains(id));
        if gap.collections.is_empty() {
            map.chain_gaps.remove(chain);
        }
        map.epoch += 1;
    }
    note_lost(catalog, &stored);
    let cuts = &mut catalog.stored_cuts;
    cuts.retain(|known| known.location != stored.location);
    if cuts.len() >= LOCATIONS_MAX {
        cuts.remove(0);
    }
    cuts.push(wire::StoredCut { collections: Vec::new(), lost: None, ..stored });
    Ok(())
}

/// A location's first backup loses nothing, nor does one of a series of one-off backups.
fn note_lost(catalog: &mut wire::Catalog, stored: &wire::StoredCut) {
    let Some(mut lost) = stored.lost else { return };
    let previous = catalog.stored_cuts.iter().find(|known| known.location == stored.location);
    if stored.is_one_off && previous.is_none_or(|previous| previous.is_one_off) {
        return;
    }
    if lost.since_ms == 0 {
        lost.since_ms = previous.map_or(0, |previous| previous.time_ms);
    }
    let spans = &mut catalog.lost_moments;
    if (1..lost.until_ms).contains(&lost.since_ms) && !spans.contains(&lost) {
        if spans.len() >= LOST_MAX {
            spans.remove(0);
        }
        spans.push(lost);
    }
}

/// How many collections of the restore were not deleted.
fn remaining(restore: &wire::Restore, collections: &[wire::CollectionInfo]) -> usize {
    // Ids are given out in ascending order.
    collections.iter().filter(|info| restore.collections.binary_search(&info.id).is_ok()).count()
}

fn begin_restore(
    catalog: &mut wire::Catalog,
    name: String,
    mut begin: wire::BeginRestore,
    stamp_ms: u64,
) -> Result<(), String> {
    let mut map = catalog.map.clone().ok_or("the cluster is not initialised")?;
    if let Some(earlier) = map.restores.iter().find(|restore| restore.name == name) {
        if remaining(earlier, &map.collections) == earlier.collections.len() {
            return Ok(());
        }
        map.collections.retain(|info| earlier.collections.binary_search(&info.id).is_err());
    } else if map.restores.len() >= COUNT_MAX {
        return Err(format!("{COUNT_MAX} restores are unfinished; finish one or delete its collections"));
    }
    let needed: BTreeSet<&str> = begin.collections.iter().map(|wanted| wanted.name.as_str()).collect();
    let (is_needed, replaced) = (|name: &str| needed.contains(name), BTreeSet::from_iter(&begin.replaces));
    map.collections.retain(|info| !(replaced.contains(&info.id) && is_needed(&info.name)));
    if let Some(taken) = map.collections.iter().find(|info| is_needed(&info.name)) {
        return Err(format!("collection {} already exists", taken.name));
    }
    let id = map.next_collection;
    map.next_collection += 1;
    map.epoch += 1;
    let collections = (id + 1..).take(begin.collections.len()).collect();
    map.restores.retain(|restore| restore.name != name);
    let undoes_keys = map.has(Feature::UndoneKeys);
    map.restores.push(wire::Restore { id: id.into(), name, collections, undoes_keys, ..Default::default() });
    // On a copy, so that a refusal deletes nothing.
    let mut draft = wire::Catalog { map: Some(map), ..Default::default() };
    for wanted in begin.collections.drain(..) {
        match put_collection(&mut draft, wanted) {
            reply if reply.changed => {}
            reply if reply.refused.is_empty() => return Err("two collections have the same name".to_owned()),
            reply => return Err(reply.refused),
        }
    }
    for wanted in begin.subscriptions {
        let id = subscriptions::restore(&mut draft, wanted)?;
        let restore = draft.map.as_mut().and_then(|map| map.restores.last_mut());
        restore.ok_or("the cluster is not initialised")?.subscriptions.push(id);
    }
    let maps = catalog.map.as_ref().zip(draft.map.as_ref());
    let moved = maps.map(|(old, new)| references::retargeted(old, new)).transpose()?.unwrap_or_default();
    catalog.map = draft.map;
    references::check_again(catalog, moved, stamp_ms);
    Ok(())
}

fn finish_restore(catalog: &mut wire::Catalog, id: u64, is_copy: bool, stamp_ms: u64) -> Result<(), String> {
    let map = catalog.map.as_mut().ok_or("the cluster is not initialised")?;
    let Some(restore) = map.restores.iter().find(|restore| restore.id == id) else { return Ok(()) };
    if remaining(restore, &map.collections) < restore.collections.len() {
        return Err("a collection was deleted during the restore; run it again".to_owned());
    }
    let held = map.indexes.iter().filter(|info| references::awaits(info, restore)).cloned().collect();
    // Older replicas would drop it (I5).
    if let Some(standby) = restore.standby.clone().filter(|_| map.has(Feature::RecordedPromotion)) {
        map.promoted =
            Some(Box::new(wire::Standby { collections: Vec::new(), indexes: Vec::new(), ..standby }));
    }
    // Installed documents leave no change records, so the next incremental backup would lack them.
    if map.has(Feature::ChainGaps) {
        for chain in catalog.chain_expires_ms.keys() {
            let gap = map.chain_gaps.entry(chain.clone()).or_default();
            gap.collections.extend(&restore.collections);
            gap.closed_ms = gap.closed_ms.or((!is_copy).then_some(stamp_ms));
        }
    } else {
        catalog.chain_expires_ms.clear();
    }
    map.restores.retain(|restore| restore.id != id);
    map.epoch += 1;
    references::check_again(catalog, held, stamp_ms);
    Ok(())
}

/// Runs after every command. The map lists the chains, and a restore ends with its last collection.
pub(super) fn reconcile(catalog: &mut wire::Catalog) {
    let Some(map) = catalog.map.as_mut() else { return };
    let existing: BTreeSet<u32> = map.collections.iter().map(|info| info.id).collect();
    // Whatever ends a chain or deletes a collection also raises the epoch.
    map.chain_gaps.retain(|chain, gap| {
        gap.collections.retain(|id| existing.contains(id));
        catalog.chain_expires_ms.contains_key(chain)
    });
    let restores = map.restores.len();
    map.restores.retain(|restore| restore.collections.is_empty() || remaining(restore, &map.collections) > 0);
    if map.restores.len() < restores || !map.backup_chains.keys().eq(catalog.chain_expires_ms.keys()) {
        map.epoch += 1;
        let started =
            |name: &String| (name.clone(), map.backup_chains.get(name).copied().unwrap_or(map.epoch));
        map.backup_chains = catalog.chain_expires_ms.keys().map(started).collect();
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::wire::catalog_command::Change;

    use super::*;

    fn change(catalog: &mut wire::Catalog, name: &str, action: Action) {
        let (name, action) = (name.to_owned(), Some(action));
        let change = Change::Backup(wire::BackupChange { name, keep_ms: 1000, action, ..Default::default() });
        assert_eq!(super::super::apply(catalog, wire::CatalogCommand { change: Some(change) }).refused, "");
    }

    fn record(catalog: &mut wire::Catalog, location: usize, cut: u64, collections: &[u32]) {
        let (location, collections) = (location.to_string(), collections.to_vec());
        let stored = wire::StoredCut { location, cut, collections, ..Default::default() };
        change(catalog, "near", Action::RecordCut(stored));
    }

    /// Two chains that lack collections 1 and 2.
    fn with_gaps(format: u32) -> wire::Catalog {
        let collections = [1, 2].map(|id| wire::CollectionInfo { id, ..Default::default() }).into();
        let gap = wire::ChainGap { collections: vec![1, 2], closed_ms: Some(5) };
        let chain_gaps = ["near", "far"].map(|chain| (chain.to_owned(), gap.clone())).into();
        wire::Catalog {
            map: Some(wire::ClusterMap { format, collections, chain_gaps, ..Default::default() }),
            chain_expires_ms: ["near", "far"].map(|chain| (chain.to_owned(), 1000)).into(),
            ..Default::default()
        }
    }

    fn lacking(catalog: &wire::Catalog, chain: &str) -> Option<Vec<u32>> {
        catalog.map.as_ref()?.chain_gaps.get(chain).map(|gap| gap.collections.clone())
    }

    #[test]
    fn a_cut_closes_only_what_it_has_copied_of_its_own_gap() {
        let catalog = &mut with_gaps(Feature::RestoredPages.format());
        record(catalog, 0, 1, &[1]);
        assert_eq!(lacking(catalog, "near"), Some(vec![2]));
        record(catalog, 0, 2, &[2]);
        assert_eq!([lacking(catalog, "near"), lacking(catalog, "far")], [None, Some(vec![1, 2])]);

        let older = &mut with_gaps(Feature::RestoredPages.format_before());
        record(older, 0, 1, &[1, 2]);
        assert_eq!((lacking(older, "near"), older.stored_cuts.len()), (Some(vec![1, 2]), 0));
    }

    #[test]
    fn only_moments_after_an_earlier_backup_are_lost() {
        let catalog = &mut with_gaps(Feature::RestoredPages.format());
        let mut start = |since_ms, time_ms, is_one_off| {
            let lost = Some(wire::LostMoments { since_ms, until_ms: time_ms });
            let stored = wire::StoredCut { time_ms, is_one_off, lost, ..Default::default() };
            for _ in 0..2 {
                change(catalog, "near", Action::RecordCut(stored.clone()));
            }
            Vec::from_iter(catalog.lost_moments.iter().map(|lost| (lost.since_ms, lost.until_ms)))
        };
        assert!(start(0, 10, true).is_empty());
        assert!(start(10, 20, true).is_empty());
        assert_eq!(start(20, 30, false), [(20, 30)]);
        // The location's files are gone.
        assert_eq!(start(0, 40, false), [(20, 30), (30, 40)]);
        assert_eq!(start(40, 50, true).len(), 3);
        start(50, 60, false);
        assert_eq!(start(60, 70, false), [(30, 40), (40, 50), (50, 60), (60, 70)]);
    }

    #[test]
    fn the_location_that_was_used_least_recently_is_forgotten() {
        let catalog = &mut with_gaps(Feature::RestoredPages.format());
        for location in (0..LOCATIONS_MAX).chain([0, LOCATIONS_MAX]) {
            record(catalog, location, 1, &[]);
        }
        let knows = |location| catalog.stored_cuts.iter().any(|known| known.location == location);
        assert_eq!((knows("0"), knows("1"), catalog.stored_cuts.len()), (true, false, LOCATIONS_MAX));
    }
}
