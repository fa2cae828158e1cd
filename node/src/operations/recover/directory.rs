//! A stopped node's data directory, which is never written.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use borough_node_storage::config::FjallSizes;
use borough_node_storage::identity::{self, ENGINE_DIR, LOG_DIR};
use borough_node_storage::migrate;
use borough_node_storage::store::{self, Engine, Space, StoreError};
use borough_node_storage::wal::{Salvage, SalvagedLog};
use borough_proto::{ClusterMap, GroupId, ReplicaId};

use super::report::Report;
use super::{Observer, Progress, ensure_supported};
use crate::base::config::EngineKind;
use crate::base::registry::{self, Damaged};
use crate::raft::stored;

/// The page cache of each directory's engine, and the number of spaces that it is divided among.
const CACHE_BYTES: u64 = 128 << 20;
const SPACES_EXPECTED: usize = 64;

#[derive(Debug)]
pub(super) struct Directory {
    pub path: PathBuf,
    /// Without symbolic links.
    pub resolved: PathBuf,
    pub cluster: String,
    pub map: Option<ClusterMap>,
    _lock: Option<File>,
}

/// A replica as it was found.
pub(super) struct Stored {
    pub directory: PathBuf,
    pub id: ReplicaId,
    pub group: GroupId,
    pub log: SalvagedLog,
    /// The log is known to have its last records.
    pub has_tail: bool,
    /// In the working copy: one for each engine that has it and can open it.
    pub spaces: Vec<(Arc<dyn Space>, Trust)>,
}

/// What is known of a space. The better comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trust {
    Intact,
    /// Its node has recorded damage. Reads of the damaged records fail.
    Damaged,
    /// It opened only without its checks, so it may lack writes without any read failing.
    Partial,
}

impl Directory {
    pub fn open(path: &Path) -> Result<Self> {
        let shown = path.display();
        let resolved = path.canonicalize().with_context(|| format!("cannot open {shown}"))?;
        let lock = match File::open(path.join(identity::LOCK)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            lock => Some(lock.with_context(|| format!("cannot open {shown}"))?),
        };
        match lock.as_ref().map_or(Ok(()), File::try_lock_shared) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!("{shown} is in use; stop its node first"),
            Err(TryLockError::Error(error)) => bail!("cannot lock {shown}: {error}"),
        }
        let map = crate::cluster::map::peek(path);
        map.iter().try_for_each(ensure_supported)?;
        let cluster = identity::peek(path).map(|identity| identity.cluster_id);
        let cluster = cluster.or_else(|| Some(map.as_ref()?.cluster_id().to_owned())).with_context(|| {
            format!("{shown} is not the data directory of a cluster's node; use the node's --data-dir")
        })?;
        Ok(Self { path: path.to_owned(), resolved, cluster, map, _lock: lock })
    }

    /// Copies the engines to `work`, and pairs their spaces with logs. `known` has the groups of replicas.
    pub fn replicas(
        &self,
        work: &Path,
        known: &BTreeMap<u64, GroupId>,
        report: &mut Report,
        observer: Observer<'_>,
    ) -> Result<Vec<Stored>> {
        let (mut logs, mut spaces) = (self.logs(report)?, BTreeMap::<ReplicaId, Vec<_>>::new());
        for (engine, copy) in self.engines(work, report, observer)? {
            for space in self.tolerate(engine.spaces(), report)?.into_iter().flatten() {
                spaces.entry(space.replica).or_default().push((space, Arc::clone(&engine), copy.clone()));
                logs.entry(space.replica).or_default();
            }
        }
        let (mut replicas, recorded) = (Vec::new(), registry::peek_damaged(&self.path));
        for (id, (log, has_tail)) in logs {
            observer(Progress::Working)?;
            let (logged, spaces) = (log.generation.as_ref(), spaces.remove(&id).unwrap_or_default());
            let group = logged.and_then(|(_, data)| stored::group(data));
            let damaged = recorded.get(&id.get());
            let group = group.or_else(|| known.get(&id.get()).copied());
            let Some(group) = group.or_else(|| Some(GroupId(damaged?.group?))) else { continue };
            if let Some(Damaged { detail, .. }) = damaged {
                report.add_damage(
                    &self.path,
                    format!("{}: the node had found damage: {detail}", group.title()),
                );
            }
            // A later generation may be a snapshot that has not arrived in full.
            let oldest = spaces.iter().map(|(space, ..)| space.generation).min();
            let generation = logged.map(|(generation, _)| *generation).or(oldest);
            let mut opened = Vec::new();
            for (space, engine, copy) in
                spaces.iter().filter(|(space, ..)| Some(space.generation) == generation)
            {
                opened.extend(match self.tolerate(engine.open_space(*space), report)? {
                    Some(space) => {
                        Some((space, if damaged.is_some() { Trust::Damaged } else { Trust::Intact }))
                    }
                    // In a converted directory, sled may have a subdirectory.
                    None => [copy.clone(), copy.join(EngineKind::Sled.name())]
                        .iter()
                        .find_map(|dir| store::open_damaged_sled(&**engine, dir, *space))
                        .map(|space| (space, Trust::Partial)),
                });
            }
            replicas.push(Stored { directory: self.path.clone(), id, group, log, has_tail, spaces: opened });
        }
        Ok(replicas)
    }

    /// Each replica's log, and whether that is known to have its last records.
    fn logs(&self, report: &mut Report) -> Result<BTreeMap<ReplicaId, (SalvagedLog, bool)>> {
        let mut logs = BTreeMap::<_, (SalvagedLog, _)>::new();
        for dir in versions(&self.path, LOG_DIR)? {
            let Salvage { replicas, damage } = Salvage::read(&dir)?;
            damage.iter().for_each(|error| report.add_damage(&self.path, error));
            for (id, log) in replicas {
                if logs.get(&id).is_none_or(|(other, _)| other.last() < log.last()) {
                    let has_tail = damage.is_empty() && log.generation.is_some() && !log.condemned;
                    logs.insert(id, (log, has_tail));
                }
            }
        }
        if logs.is_empty() {
            report.add_damage(&self.path, "the log is missing or empty");
        }
        Ok(logs)
    }

    /// Each with the directory of its copy.
    fn engines(
        &self,
        work: &Path,
        report: &mut Report,
        observer: Observer<'_>,
    ) -> Result<Vec<(Arc<dyn Engine>, PathBuf)>> {
        let mut engines = Vec::new();
        fs::create_dir(work)?;
        for (number, original) in versions(&self.path, ENGINE_DIR)?.iter().enumerate() {
            let copy = work.join(number.to_string());
            self.copy(original, &copy, report, observer)?;
            let Some(kind) = store::kind_in(&copy) else {
                report.add_damage(&self.path, format!("{} has no valid engine marker", original.display()));
                continue;
            };
            let opened = migrate::run(&copy).and_then(|()| {
                store::open_engine(kind, &copy, CACHE_BYTES, SPACES_EXPECTED, FjallSizes::STANDARD)
            });
            let engine = self.tolerate(opened, report)?;
            engines.extend(engine.map(|engine| (engine, copy)));
        }
        Ok(engines)
    }

    fn copy(&self, from: &Path, to: &Path, report: &mut Report, observer: Observer<'_>) -> Result<()> {
        observer(Progress::Working)?;
        let failed = || format!("cannot copy {} to {}", from.display(), to.display());
        if from.is_dir() {
            fs::create_dir(to).with_context(failed)?;
            for entry in fs::read_dir(from).with_context(failed)? {
                let name = entry.with_context(failed)?.file_name();
                self.copy(&from.join(&name), &to.join(&name), report, observer)?;
            }
            return Ok(());
        }
        // Unlike `fs::copy`, this gives a writable file even if the original is not.
        match File::open(from).and_then(|mut file| io::copy(&mut file, &mut File::create_new(to)?)) {
            Ok(_) => {}
            Err(error) if error.raw_os_error() == Some(nix::errno::Errno::EIO as i32) => {
                report.add_damage(&self.path, format!("{}: {error}", failed()));
            }
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                bail!("{}: {error}\nhint: choose a --work-dir with room for the data directories", failed())
            }
            Err(error) => return Err(error).with_context(failed),
        }
        Ok(())
    }

    /// Reports damage. Any other error is one of this machine, and must not pass for lost data.
    fn tolerate<T>(&self, result: Result<T, StoreError>, report: &mut Report) -> Result<Option<T>> {
        match result {
            Err(error @ StoreError::Damaged { .. }) => {
                report.add_damage(&self.path, error);
                Ok(None)
            }
            result => Ok(Some(result?)),
        }
    }
}

/// The directory `name` in `parent`, and the damaged ones of that name which the node has moved aside.
fn versions(parent: &Path, name: &str) -> Result<Vec<PathBuf>> {
    let (mut found, aside) = (Vec::new(), format!("damaged-{name}-"));
    for entry in fs::read_dir(parent).with_context(|| format!("cannot list {}", parent.display()))? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|found| found == name || found.starts_with(&aside)) {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}
