//! Removes deleted data from the node's files, for a purge.
//!
//! Every call may be repeated or dropped. An error means "not yet", and says why in words for an operator.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_node_storage::store::{
    Engine as _, OldFiles, Pace, Space as _, SpaceId, StoreError, remove_moved_aside,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Node;
use crate::base::registry::Standing;
use crate::raft::Group;

const LOG_POLL: Duration = Duration::from_millis(50);
const CLOSE_POLL: Duration = Duration::from_millis(200);
/// How long deleted files may stay open before the purge reports that it waits for them.
const CLOSE_MAX: Duration = Duration::from_secs(10);

impl Node {
    /// Runs `work` on a thread that may block. Each time the work has to rest, its thread asks this future, which sleeps
    /// and answers with the length of the next burst. Dropping the future or stopping the node closes that channel, which
    /// cancels the work at its next rest.
    async fn paced<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<Pace>) -> T + Send + 'static,
    ) -> Result<T, String> {
        let (resting, mut rests) = mpsc::channel(1);
        let pace = Arc::new(Pace::new(move |worked| {
            let (go_on, rested) = oneshot::channel();
            resting.blocking_send((worked, go_on)).ok()?;
            rested.blocking_recv().ok()
        }));
        let working = crate::base::blocking::run(move || work(&pace));
        while let Some(Some((worked, go_on))) = self.stop.run_until_cancelled(rests.recv()).await {
            let next_burst =
                self.admission.pacer.rest_after(worked, self.admission.traffic.is_serving()).await;
            let _ = go_on.send(next_burst);
        }
        drop(rests);
        let done = self.stop.run_until_cancelled(working).await.ok_or("it is stopping")?;
        done.map_err(|error| error.to_string())
    }

    /// Removes from the files of the replica's space everything that was deleted or overwritten before the call. Returns
    /// whether the space had to be rewritten.
    pub(crate) async fn purge_replica_files(&self, group: &Group) -> Result<bool, String> {
        self.disk.check_files()?;
        let generation = group.state.space();
        let engine = Arc::clone(&self.disk.engine);
        let id = SpaceId { replica: group.replica, generation: generation.number };
        let keep_free = self.disk.reserve.bytes();
        let purging = self.paced(move |pace| {
            generation.space.flush().inspect_err(|error| {
                // A later fsync could succeed although this one has lost data.
                assert!(error.is_damage() || error.is_dropped(), "failed to flush: {error}");
            })?;
            drop(generation);
            engine.purge(id, keep_free, pace)
        });
        let rewritten = purging.await?.map_err(|error| format!("{}: {error}", group.group.title()))?;
        if rewritten {
            tracing::info!(group = %group.group, replica = %id.replica, "rewrote a replica to purge deleted data");
            crash::reached("replica-purged");
        }
        Ok(rewritten)
    }

    /// Afterwards the directory holds only the spaces of running replicas, and the log only records that were live
    /// during the call. No file that was deleted before is still open.
    pub(crate) async fn purge_other_files(&self) -> Result<(), String> {
        self.disk.check_files()?;
        // A damaged replica's files may be the last copy of its shard, so they must not be removed (I17).
        if let Some((replica, _)) = self.disk.registry.damaged().first() {
            return Err(format!("replica {replica} is damaged, and must be replaced first"));
        }
        self.drop_abandoned_spaces().await?;
        self.clear_leftovers().await?;
        // The log comes last. The records of a replica that was being removed are dead only once the check has passed.
        let log = self.disk.dir.path().join("log");
        let held = self.paced(move |_| OldFiles::hold(&log)).await?;
        self.retire_log_files().await?;
        self.paced(move |pace| held.free(pace)).await?;
        self.close_deleted_files().await
    }

    /// Removes the damaged files that were moved aside. Then fails if the engine or the log still holds anything that
    /// belongs to no running replica, because no rewrite has cleaned that.
    async fn clear_leftovers(&self) -> Result<(), String> {
        let engine = Arc::clone(&self.disk.engine);
        let dir = self.disk.dir.path().to_owned();
        let listing = crate::base::blocking::run(move || -> Result<_, StoreError> {
            remove_moved_aside(&dir)?;
            // The spaces are listed first. In the other order, both lists would miss a space that became trash in between.
            let spaces = engine.spaces()?;
            let leftover = engine.leftover()?;
            Ok((spaces, leftover))
        });
        let listed = listing.await.map_err(|error| error.to_string())?;
        let (spaces, leftover) = listed.map_err(|error| error.to_string())?;
        let generation = |replica| self.groups.replica(replica).map(|group| group.state.space().number);
        let unused = spaces.into_iter().find(|id| generation(id.replica) != Some(id.generation));
        let stopped = || self.disk.wal.groups().into_iter().find(|&replica| generation(replica).is_none());
        if let Some(replica) = unused.map(|id| id.replica).or_else(stopped) {
            return Err(format!("replica {replica} is being opened, replaced or removed"));
        }
        leftover.map_or(Ok(()), Err)
    }

    /// Repeats the removals of spaces that have failed.
    async fn drop_abandoned_spaces(&self) -> Result<(), String> {
        let engine = Arc::clone(&self.disk.engine);
        let listed = crate::base::blocking::run(move || engine.spaces()).await;
        let mut spaces = listed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let logged = self.disk.wal.groups();
        spaces.retain(|id| match self.groups.replica(id.replica) {
            Some(group) => group.state.has_abandoned(id.generation),
            None => {
                self.disk.registry.standing(id.replica) == Standing::Removed
                    && !logged.contains(&id.replica)
                    && !self.groups.is_set_aside(id.replica)
            }
        });
        let engine = Arc::clone(&self.disk.engine);
        let dropping = move || spaces.into_iter().try_for_each(|id| engine.drop_space(id));
        let dropped = crate::base::blocking::run(dropping).await.map_err(|error| error.to_string())?;
        dropped.map_err(|error| error.to_string())
    }

    /// Waits until sled's threads, scrubs and readers of the log have closed the deleted files. The content of a deleted
    /// file can still be read for as long as the file is open.
    async fn close_deleted_files(&self) -> Result<(), String> {
        let list = || {
            let dir = self.disk.dir.path().to_owned();
            crate::base::blocking::run(move || deleted_but_open(&dir))
        };
        let deadline = Instant::now() + CLOSE_MAX;
        // Files that are deleted later do not count, or a busy node might never finish.
        let mut open = list().await.map_err(|error| error.to_string())?;
        while let Some(file) = open.first() {
            if Instant::now() > deadline {
                return Err(format!("{} is still open", file.display()));
            }
            self.stop.run_until_cancelled(tokio::time::sleep(CLOSE_POLL)).await.ok_or("it is stopping")?;
            let still_open = list().await.map_err(|error| error.to_string())?;
            open.retain(|file| still_open.contains(file));
        }
        Ok(())
    }

    async fn retire_log_files(&self) -> Result<(), String> {
        // The new segment, and one more for the records that are copied before a file is freed.
        let needed = 2 * self.config.log.segment_bytes;
        let retirement = self.disk.wal.retire_files();
        loop {
            if let Some(outcome) = retirement.poll() {
                return outcome.map_err(|error| error.to_string());
            }
            if borough_node_storage::disk::free_bytes(self.disk.dir.path()).is_ok_and(|free| free < needed) {
                return Err(format!("its log needs {} MiB of free disk space", needed.div_ceil(1 << 20)));
            }
            self.stop.run_until_cancelled(tokio::time::sleep(LOG_POLL)).await.ok_or("it is stopping")?;
        }
    }
}

/// The deleted files of the log and the engine that this process holds open. Only Linux lists them. Blocks.
fn deleted_but_open(dir: &Path) -> BTreeSet<PathBuf> {
    // The kernel shows paths without symbolic links.
    let prefix =
        |part: &str, rest: &str| Some(format!("{}/{rest}", dir.join(part).canonicalize().ok()?.display()));
    let prefixes = [prefix("log", ""), prefix("engine", ""), prefix("", "damaged-")];
    let descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let is_deleted_data = |file: &PathBuf| {
        let name = file.to_string_lossy();
        name.ends_with(" (deleted)")
            && prefixes.iter().flatten().any(|prefix| name.starts_with(prefix.as_str()))
    };
    descriptors.filter_map(|entry| entry.path().read_link().ok()).filter(is_deleted_data).collect()
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_deleted_file_holds_a_purge_back_until_it_is_closed() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let [data, _output] = ["log/old", "output"].map(|name| {
            let path = alone.node.disk.dir.path().join(name);
            let file = File::create(&path).unwrap();
            fs::remove_file(path).unwrap();
            file
        });
        if cfg!(target_os = "linux") {
            let why = alone.node.close_deleted_files().await.unwrap_err();
            assert!(why.ends_with("log/old (deleted) is still open"), "{why}");
        }
        drop(data);
        assert_eq!(alone.node.close_deleted_files().await, Ok(()));
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_snapshot_is_dropped_again_but_an_arriving_one_is_kept() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let (node, group) = (&alone.node, &alone.shard.group);
        let id = |generation| SpaceId { replica: group.replica, generation };
        let abandoned = group.state.stage().unwrap().0;
        group.state.unstage(abandoned).unwrap();
        // As if the removal had failed.
        node.disk.engine.open_space(id(abandoned)).unwrap();
        let arriving = group.state.stage().unwrap().0;
        node.drop_abandoned_spaces().await.unwrap();
        let left = BTreeSet::from_iter(node.disk.engine.spaces().unwrap());
        assert_eq!(left, BTreeSet::from([id(group.state.space().number), id(arriving)]));
        alone.end().await;
    }
}
