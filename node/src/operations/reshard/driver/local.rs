//! The meta leader's steps in a local split, before the targets follow the journal.
//!
//! It keeps nothing itself: the nodes' reports say how far their passes are, and the catalog has the choice of seeds.

use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_placement::operations::reshard::seeds::{self, Arrived, Verdict};
use borough_proto::wire;
use borough_proto::wire::reshard_task::Task;
use tokio::time::{Instant, sleep};

use super::{Driver, Result};

const POLL: Duration = Duration::from_millis(20);
/// How long after a checkpoint the replicas that have not applied it are waited for.
const LAG_MAX: Duration = Duration::from_secs(10);
/// The split fails when this many checkpoints have each had too few passes.
const CHECKPOINTS_MAX: u32 = 3;
/// Snapshots that make no progress for this long are not waited for.
const STALL_MAX: Duration = Duration::from_secs(10);

impl Driver<'_> {
    /// Has the nodes write their seeds, and returns those on which they agree.
    pub(super) async fn compare_passes(&self) -> Result<wire::Seeds> {
        let map = self.node.map.get();
        self.begin(map.wire()).await?;
        // The log index of the last checkpoint that this driver has asked for.
        let mut checkpoint = 0;
        let mut checkpoint_at = Instant::now();
        let mut checkpoints_taken = 0;
        loop {
            self.check_disks()?;
            if !self.is_paused() {
                self.check_redundancy()?;
                let awaits_laggards = checkpoint_at.elapsed() < LAG_MAX;
                let verdict = seeds::judge(
                    self.reshard,
                    &self.node.control.observed.lock(),
                    checkpoint,
                    awaits_laggards,
                );
                match verdict {
                    Verdict::Wait => {}
                    Verdict::Agreed(seeds) => {
                        crash::reached("seeds-compared");
                        return Ok(seeds);
                    }
                    Verdict::Differ { one, other } => {
                        let (one, other) = (one.get(), other.get());
                        return Err(format!(
                            "nodes {one} and {other} have written different data for the new shards, so their replicas may differ; run `borough cluster check`"
                        ));
                    }
                    Verdict::TooFew if checkpoints_taken == CHECKPOINTS_MAX => {
                        return Err("too few nodes could write the new shards; their logs say why".to_owned());
                    }
                    Verdict::TooFew => {
                        // This fails if the passes have ended because the journal has.
                        let task = Task::Checkpoint(self.ready_indexes().await?);
                        let replies = self.propose_to(&self.reshard.sources, task).await?;
                        checkpoint = replies.first().map_or(0, |reply| reply.index);
                        checkpoint_at = Instant::now();
                        checkpoints_taken += 1;
                    }
                }
            }
            sleep(POLL).await;
        }
    }

    /// Waits for the replicas that have no seed and are being sent a snapshot. A target that served without them could
    /// not lose another node.
    pub(super) async fn await_snapshots(&self) -> Result<()> {
        let mut most = Arrived::default();
        let mut progress_at = Instant::now();
        while self.reshard.local && progress_at.elapsed() < STALL_MAX {
            let Some(arrived) = seeds::arrived(self.reshard, &self.node.control.observed.lock()) else {
                break;
            };
            if arrived > most {
                most = arrived;
                progress_at = Instant::now();
            }
            self.check_disks()?;
            sleep(POLL).await;
        }
        Ok(())
    }
}
