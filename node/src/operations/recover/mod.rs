//! Reads the data of a cluster that has lost its quorum from the directories of stopped nodes.
//!
//! The directories are only read: engines write when they are opened, so they are opened in a copy. Each replica's
//! whole log is replayed, committed or not, because a replica learns of a commit only after the client may have.
//! Shards end at different moments, so the result is no cut (I15). The [`Report`] says where that shows.
//!
//! Replaying whole logs can bring back writes that were never acknowledged, or that the other replicas had
//! discarded. Memory grows with the number of log entries and with the report, but not with the documents.

mod directory;
mod indexes;
mod mended;
mod replica;
pub mod report;
mod shards;
mod standby;
#[cfg(test)]
mod tests;
pub(crate) mod transactions;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use borough_proto::cluster::format;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::positions::Positions;
use borough_proto::{ClusterMap, GroupId, wire};
use borough_state::documents::copy::Selection;
use borough_state::subscriptions::{Queues, backup as backlogs};
use bytes::Bytes;

use self::directory::Directory;
use self::indexes::IndexCheck;
use self::replica::{Replayer, Replica};
use self::report::Report;
use self::shards::Shard;
use crate::base::clock::now_ms;
use crate::operations::backup::{cut, source};

const PAGE_BYTES: usize = 1 << 20;

/// What [`Survivors::read`] tells its caller.
#[derive(Debug)]
pub enum Progress {
    /// Nothing new. It gives the caller a chance to stop.
    Working,
    /// This many Raft groups are replayed next.
    Replaying(usize),
    /// This many shards are read next.
    Reading(usize),
    /// A group or a shard is done.
    Step,
    /// The next records of the backup.
    Records(Vec<wire::CopyRecord>),
}

/// An error stops the recovery.
type Observer<'a> = &'a mut dyn FnMut(Progress) -> Result<()>;

/// The data directories of stopped nodes of one cluster. No node can start on them while this exists.
#[derive(Debug)]
pub struct Survivors(Vec<Directory>);

impl Survivors {
    /// # Errors
    /// If a directory is in use, is no data directory, or belongs to another cluster than the others.
    pub fn open(paths: &[PathBuf]) -> Result<Self> {
        let mut directories = Vec::<Directory>::new();
        for path in paths {
            let next = Directory::open(path)?;
            for earlier in &directories {
                ensure!(earlier.resolved != next.resolved, "{} is given twice", path.display());
                ensure!(
                    earlier.cluster == next.cluster,
                    "{} belongs to cluster {}, but {} belongs to cluster {}; recover one cluster at a time",
                    earlier.path.display(),
                    earlier.cluster,
                    path.display(),
                    next.cluster
                );
            }
            directories.push(next);
        }
        Ok(Self(directories))
    }

    pub fn cluster_id(&self) -> &str {
        self.0.first().map_or("", |directory| &directory.cluster)
    }

    /// Whether writing to `path`, which need not exist, would change one of the directories.
    pub fn contains(&self, path: &Path) -> bool {
        let absolute = std::path::absolute(path).unwrap_or_default();
        let existing = absolute.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        self.0.iter().any(|directory| existing.starts_with(&directory.resolved))
    }

    /// Passes all records to `observer`, and returns their definitions. Blocks, and fills the empty directory `work`.
    ///
    /// # Errors
    /// If the catalog or every shard is lost, or `work` is too small. Damage is reported instead.
    pub fn read(
        &self,
        work: &Path,
        observer: &mut dyn FnMut(Progress) -> Result<()>,
    ) -> Result<(wire::Cut, Report)> {
        let mut report = Report::default();
        let replayer = Replayer::new(work)?;
        let mut groups = self.replay(work, &replayer, &mut report, observer)?;
        let meta = groups.remove(&GroupId::META).unwrap_or_default();
        let map = self.newest_map(&meta)?;
        let maps: Vec<_> = self.0.iter().filter_map(|directory| directory.map.as_ref()).collect();
        let mut shards = shards::choose(&map, &maps, groups, replica::is_quorum(&meta), &mut report);
        ensure!(
            !shards.is_empty(),
            "these directories hold no readable shard{}",
            report.damage.iter().map(|damage| format!("\n{}", damage.detail)).collect::<String>()
        );
        let mut opened = map.wire().clone();
        let round = standby::open(&mut opened, &mut report);
        let mut definitions = cut::definitions(opened, &[]);
        shards::add_unknown_collections(&map, &shards, &mut definitions, &mut report)?;
        transactions::resolve(&map, &definitions, &mut shards, &mut report, observer)?;
        let own_times =
            shards.iter().flat_map(|shard| shard.parts.iter().map(|&part| (part, shard.header.time_ms)));
        let (time_ms, times_ahead) = match &round {
            // A standby has removed nothing by its own time.
            Some(round) => (cut::date(&Positions::uniform(round.time_ms), now_ms()).0, Positions::default()),
            None => cut::date(&own_times.collect(), now_ms()),
        };
        for shard in
            shards.iter().filter(|shard| shard.parts.iter().any(|&part| times_ahead.highest(part) > 0))
        {
            report.notes.push(format!(
                "the time of shard {} lies in the future, so it does not date the backup",
                shard.id
            ));
        }
        let mut reader = Reader {
            check: IndexCheck::new(&definitions, replayer.new_space()?),
            time_ms,
            times_ahead: &times_ahead,
            definitions: &definitions,
            positions: Positions::default(),
            missing: BTreeMap::new(),
            floor: round.as_ref().map_or(0, |round| round.floor),
            report: &mut report,
        };
        observer(Progress::Reading(shards.len()))?;
        for shard in &shards {
            reader.read(shard, observer).with_context(|| format!("cannot read shard {}", shard.id))?;
            observer(Progress::Step)?;
        }
        let Reader { check, positions, missing, .. } = reader;
        check.finish(&mut definitions, &mut report)?;
        let is_left_out = |id| round.is_none() && map.restore_of(id).is_some();
        for info in map.wire().collections.iter().filter(|info| is_left_out(info.id)) {
            report.notes.push(format!("collection {} is left out, because it was being restored", info.name));
        }
        let (positions, definitions) = (Some((&positions).into()), Some(definitions));
        let times_ahead = Some((&times_ahead).into());
        Ok((
            wire::Cut { positions, time_ms, definitions, missing, times_ahead, ..Default::default() },
            report,
        ))
    }

    /// The usable replicas of each group, best first.
    fn replay(
        &self,
        work: &Path,
        replayer: &Replayer,
        report: &mut Report,
        observer: Observer<'_>,
    ) -> Result<BTreeMap<GroupId, Vec<Replica>>> {
        let maps = self.0.iter().filter_map(|directory| directory.map.as_ref());
        let groups = maps.flat_map(|map| map.wire().groups());
        let known = groups.flat_map(|(group, info)| info.replicas.iter().map(move |one| (one.id, group)));
        let (known, mut stored) = (BTreeMap::from_iter(known), BTreeMap::<GroupId, Vec<_>>::new());
        for (number, directory) in self.0.iter().enumerate() {
            for replica in directory.replicas(&work.join(number.to_string()), &known, report, observer)? {
                stored.entry(replica.group).or_default().push(replica);
            }
        }
        observer(Progress::Replaying(stored.len()))?;
        let mut groups = BTreeMap::new();
        for (group, stored) in stored {
            groups.insert(group, replayer.replay(stored, report)?);
            observer(Progress::Step)?;
        }
        Ok(groups)
    }

    /// A node's own copy of the map has no checksum, so the catalog wins a tie.
    fn newest_map(&self, meta: &[Replica]) -> Result<ClusterMap> {
        let copies = self.0.iter().filter_map(|directory| directory.map.clone());
        let map = copies.chain(meta.iter().filter_map(|replica| replica.map.clone()));
        let map = map.max_by_key(ClusterMap::epoch).context("these directories hold no readable catalog")?;
        ensure_supported(&map)?;
        Ok(map)
    }
}

fn ensure_supported(map: &ClusterMap) -> Result<()> {
    let needed = format::of(map);
    ensure!(needed <= format::CURRENT, "data format {needed} needs a newer version of Borough");
    Ok(())
}

/// Reads the records of the backup.
struct Reader<'a> {
    definitions: &'a wire::ClusterMap,
    check: IndexCheck,
    positions: Positions,
    /// As in [`wire::Cut`], like the next two.
    missing: BTreeMap<u64, u64>,
    time_ms: u64,
    times_ahead: &'a Positions,
    /// The highest version that a standby's primary had given out.
    floor: u64,
    report: &'a mut Report,
}

impl Reader<'_> {
    fn read(&mut self, shard: &Shard, observer: Observer<'_>) -> Result<()> {
        let mut collections: Vec<_> = self.definitions.collections.iter().map(|info| info.id).collect();
        collections.sort_unstable();
        let (origin, mut documents) = (hash_id(&self.definitions.cluster_id), 0);
        // A standby's subscriptions count as being restored.
        let is_standby = self.report.standby.is_some();
        let is_wanted = |info: &wire::SubscriptionInfo| is_standby || !info.restoring;
        for &range in &shard.parts {
            let selection = Selection {
                collections: collections.clone(),
                hashes: range.first..=range.last,
                shard: shard.range.first..=shard.range.last,
                bytes_max: PAGE_BYTES,
            };
            // The header that gives the position may be unreadable, so the records count too.
            let mut position = shard.header.end_of(shard.next_index).max(self.floor);
            let mut cursor = Some(Bytes::new());
            while let Some(after) = cursor {
                let records;
                (records, cursor) = selection.page(&shard.view, &after)?;
                documents += records.iter().filter(|record| record.idempotency.is_none()).count() as u64;
                position = records.iter().map(|record| record.version).fold(position, u64::max);
                self.check.add(&records, self.time_ms.max(self.times_ahead.highest(range)))?;
                observer(Progress::Records(records))?;
            }
            let mut cursor = Some(Bytes::from_static(backlogs::FIRST_CURSOR));
            while let Some(after) = cursor {
                let events;
                (events, cursor) =
                    backlogs::page_of(&shard.view, &selection.hashes, after, PAGE_BYTES, is_wanted)?;
                let records = events.iter().filter_map(|event| event.record.as_ref());
                position = records.map(|record| record.position).fold(position, u64::max);
                let copies = events.into_iter().map(|event| source::copy_of_backlog(event, origin));
                observer(Progress::Records(copies.collect()))?;
            }
            self.positions.advance(range, position);
        }
        let backlogs = BTreeMap::from_iter(Queues::load(&shard.view)?.reports());
        for info in &self.definitions.subscriptions {
            let backlog = backlogs.get(&info.id).copied().unwrap_or_default();
            *self.missing.entry(info.id).or_default() += backlog.missing;
            if backlog.seek_revision < info.seek_revision {
                let (name, id) = (&info.name, shard.id);
                self.report
                    .notes
                    .push(format!("shard {id} had not finished the seek of subscription {name}"));
            }
        }
        self.report.shards.push(shard.describe(documents));
        self.report.unreadable.extend(shard.unreadable(self.definitions));
        Ok(())
    }
}
