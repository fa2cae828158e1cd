//! Replays the replicas of a Raft group to the ends of their logs, and ranks them.

use std::cell::Cell;
use std::cmp::Reverse;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use borough_node_storage::config::FjallSizes;
use borough_node_storage::store::{Engine, FjallEngine, Space, SpaceId, StoreError, VersionedSpace};
use borough_node_storage::wal::{Position, SalvagedLog};
use borough_proto::{ClusterMap, GroupId, ReplicaId, wire};
use bytes::Bytes;

use super::directory::{Stored, Trust};
use super::report::Report;
use crate::base::cache::Cache;
use crate::cluster::catalog_machine::CatalogMachine;
use crate::cluster::map::MapCell;
use crate::raft::Machine;
use crate::raft::stored::{self, Payload};
use crate::shard::ShardMachine;

const BATCH_ENTRIES_MAX: usize = 512;
const BATCH_BYTES: usize = 256 << 10;
const CACHE_BYTES: u64 = 16 << 20;
/// Stands in for the applied position, which a working copy does not need.
const POSITION_KEY: &[u8] = b"r/replayed";

/// A replica in the working directory.
pub(super) struct Replica {
    pub directory: PathBuf,
    pub space: Arc<dyn Space>,
    /// The last entry that the space includes, which is also the log's last. `None` if that is unreadable.
    pub reached: Option<Position>,
    pub log: SalvagedLog,
    /// Of a replica of the meta group.
    pub map: Option<ClusterMap>,
    id: ReplicaId,
    membership: wire::Membership,
    /// It has every entry that it ever acknowledged.
    whole: bool,
    trust: Trust,
    machine: Option<(Arc<dyn Machine>, VersionedSpace)>,
}

impl Replica {
    /// Applies commands, all or none. A replica whose state could not be loaded takes none.
    pub fn apply(&self, commands: &[(u64, Bytes)]) -> Result<(), StoreError> {
        let Some((machine, space)) = &self.machine else {
            let (space, detail) = (self.id.to_string(), "its state is unreadable".to_owned());
            return Err(StoreError::Damaged { space, detail });
        };
        machine.apply(space, commands, (Bytes::from_static(POSITION_KEY), Bytes::new())).map(drop)
    }

    /// Whether it has all writes up to `reached`, except in records that fail to read.
    pub fn is_exact(&self) -> bool {
        self.trust != Trust::Partial
    }

    fn next_index(&self) -> u64 {
        self.reached.map_or(0, |(_, index)| index + 1)
    }

    /// Stops before an entry that is unreadable or cannot be applied: those after it may depend on it.
    fn replay(&mut self, machine: Arc<dyn Machine>) -> Result<(), StoreError> {
        let applied = stored::applied(&*self.space)?;
        self.reached = applied.applied.map(|id| (id.term, id.index));
        self.membership = applied.membership.unwrap_or_default();
        // A snapshot has replaced a log that had diverged.
        if let Some((term, index)) = self.reached
            && (self.log.last() < self.reached || self.log.term_at(index).is_some_and(|own| own != term))
        {
            self.log.truncate(if self.log.term_at(index).is_some() { 0 } else { index });
        }
        let space = VersionedSpace::new(Arc::clone(&self.space));
        machine.load(&space)?;
        self.machine = Some((machine, space));
        let mut entries_max = BATCH_ENTRIES_MAX;
        loop {
            match self.apply_batch(entries_max) {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(StoreError::Damaged { .. }) if entries_max > 1 => entries_max = 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether there was an entry to apply.
    fn apply_batch(&mut self, entries_max: usize) -> Result<bool, StoreError> {
        let (mut commands, mut bytes, mut last, mut membership) = (Vec::new(), 0, self.reached, None);
        for record in (self.next_index()..).take(entries_max).map_while(|index| self.log.read(index)) {
            let follows = last.is_none_or(|(term, _)| term <= record.term);
            match stored::payload(&record.payload).filter(|_| follows && bytes < BATCH_BYTES) {
                None => break,
                Some(Payload::Blank) => {}
                Some(Payload::Command(command)) => commands.push((record.index, command)),
                Some(Payload::Membership(next)) => membership = Some(next),
            }
            (bytes, last) = (bytes + record.payload.len(), Some((record.term, record.index)));
        }
        if !commands.is_empty() {
            self.apply(&commands)?;
        }
        if let Some(membership) = membership {
            self.membership = membership;
        }
        Ok(std::mem::replace(&mut self.reached, last) != last)
    }

    fn is_readable(&self) -> bool {
        self.space.scan((Bound::Unbounded, Bound::Unbounded), false).all(|record| record.is_ok())
    }
}

/// Whether the first of these ranked replicas has every committed entry, because they could have elected it.
pub(super) fn is_quorum(replicas: &[Replica]) -> bool {
    let is_here = |id: &&u64| replicas.iter().any(|replica| replica.whole && replica.id.get() == **id);
    let has_majority =
        |voters: &wire::VoterSet| 2 * voters.replicas.iter().filter(is_here).count() > voters.replicas.len();
    let best = replicas.first().filter(|best| best.is_exact());
    let configs = best.map_or(&[][..], |best| &best.membership.configs);
    !configs.is_empty() && configs.iter().all(has_majority)
}

pub(super) struct Replayer {
    cache: Arc<Cache>,
    /// Holds the spaces that are no copies.
    engine: FjallEngine,
    spaces: Cell<u64>,
}

impl Replayer {
    pub fn new(work: &Path) -> Result<Self> {
        let engine = FjallEngine::open(&work.join("new"), CACHE_BYTES, FjallSizes::STANDARD)?;
        Ok(Self { cache: Arc::new(Cache::new(CACHE_BYTES)), engine, spaces: Cell::new(0) })
    }

    /// An empty space in the working directory.
    pub fn new_space(&self) -> Result<Arc<dyn Space>> {
        self.spaces.set(self.spaces.get() + 1);
        Ok(self.engine.open_space(SpaceId { replica: ReplicaId(self.spaces.get()), generation: 0 })?)
    }

    /// Returns the replicas that hold anything, in the order in which Raft would prefer them as leaders.
    pub fn replay(&self, mut group: Vec<Stored>, report: &mut Report) -> Result<Vec<Replica>> {
        for _ in 0..group.len() {
            let mut stored = group.remove(0);
            group.iter().for_each(|other| stored.log.fill_from(&other.log));
            group.push(stored);
        }
        let mut replicas = Vec::new();
        for stored in group {
            let mut copies = Vec::new();
            for (space, trust) in &stored.spaces {
                copies.extend(self.replay_over(Arc::clone(space), *trust, &stored, report)?);
            }
            let is_sound =
                |copy: &Replica| copy.is_exact() && copy.reached >= stored.log.last() && copy.is_readable();
            // A log that was never purged can replace a damaged engine.
            if stored.spaces.is_empty() || (stored.log.read(0).is_some() && !copies.iter().any(is_sound)) {
                replicas.extend(self.replay_over(self.new_space()?, Trust::Intact, &stored, report)?);
            }
            replicas.append(&mut copies);
        }
        replicas.sort_by_key(|replica| (Reverse(replica.reached), replica.trust));
        Ok(replicas)
    }

    fn replay_over(
        &self,
        space: Arc<dyn Space>,
        trust: Trust,
        stored: &Stored,
        report: &mut Report,
    ) -> Result<Option<Replica>> {
        let mut replica = Replica {
            directory: stored.directory.clone(),
            space,
            reached: None,
            log: stored.log.clone(),
            map: None,
            id: stored.id,
            membership: wire::Membership::default(),
            whole: false,
            trust,
            machine: None,
        };
        let catalog = CatalogMachine::new(MapCell::default());
        let replayed = replica.replay(match stored.group {
            GroupId::META => Arc::clone(&catalog) as Arc<dyn Machine>,
            _ => ShardMachine::new(stored.id, Arc::clone(&self.cache)),
        });
        replica.map = ClusterMap::try_from(catalog.map()).ok().filter(|map| map.epoch() > 0);
        let next = replica.next_index();
        let left = replica.log.last().map_or(0, |(_, last)| (last + 1).saturating_sub(next));
        replica.log.truncate(next);
        let damaged = replayed.is_err();
        let cause = match replayed {
            Ok(()) => (left > 0).then(|| format!("entry {next} is missing or damaged")),
            Err(error @ StoreError::Damaged { .. }) => Some(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        replica.whole = stored.has_tail && cause.is_none();
        if let Some(cause) = cause {
            let group = stored.group.title();
            report
                .add_damage(&stored.directory, format!("{group}: {left} log entries not replayed: {cause}"));
        }
        // A new replica has only its group's first entry, or nothing.
        Ok((next > 1 || (damaged && replica.machine.is_none())).then_some(replica))
    }
}
