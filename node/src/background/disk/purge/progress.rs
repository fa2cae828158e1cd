//! How far one replica has got in one stage of a purge.

use std::time::Duration;

use tokio::time::Instant;

/// The first stage ends at [`Self::BarrierFinal`]. In the second stage the log and the engine's files are then purged in
/// either order, so that a follower that still needs the log does not delay a long rewrite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Work that was under way at the barrier, such as a prepared transaction, may still log deletions after it.
    BarrierProvisional,
    /// That work has ended, and the barrier was moved past its entries.
    BarrierFinal,
    /// The log is purged through the barrier. The engine's files may still hold deleted data.
    LogPurged,
    /// The engine's files are purged. The log may still hold deleted data.
    FilesPurged,
    /// Both the log and the engine's files are purged.
    Clean,
}

/// A replica's barrier, and what has been purged through it.
#[derive(Debug)]
pub(super) struct ReplicaProgress {
    state: State,
    barrier: u64,
    /// When the provisional barrier was taken.
    started: Instant,
}

impl ReplicaProgress {
    /// Starts with a provisional barrier at `read_index`.
    pub(super) fn new(read_index: u64) -> Self {
        Self { state: State::BarrierProvisional, barrier: read_index, started: Instant::now() }
    }

    pub(super) fn barrier(&self) -> u64 {
        self.barrier
    }

    /// The time since the provisional barrier was taken.
    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn is_barrier_provisional(&self) -> bool {
        self.state == State::BarrierProvisional
    }

    pub(super) fn is_log_purged(&self) -> bool {
        matches!(self.state, State::LogPurged | State::Clean)
    }

    /// Whether the engine's files are due. A rewrite before the final barrier would copy data that is about to be deleted.
    pub(super) fn is_file_purge_due(&self) -> bool {
        matches!(self.state, State::BarrierFinal | State::LogPurged)
    }

    pub(super) fn is_clean(&self) -> bool {
        self.state == State::Clean
    }

    /// Moves the barrier to the applied index `applied`, where it stays for the rest of the stage.
    pub(super) fn finalize_barrier(&mut self, applied: u64) {
        assert!(self.is_barrier_provisional(), "a final barrier was moved to {applied}: {self:?}");
        self.barrier = applied;
        self.state = State::BarrierFinal;
    }

    pub(super) fn record_log_purged(&mut self) {
        self.state = match self.state {
            State::BarrierFinal => State::LogPurged,
            State::FilesPurged => State::Clean,
            State::BarrierProvisional | State::LogPurged | State::Clean => {
                unreachable!("a log was purged too early or twice: {self:?}")
            }
        };
    }

    pub(super) fn record_files_purged(&mut self) {
        self.state = match self.state {
            State::BarrierFinal => State::FilesPurged,
            State::LogPurged => State::Clean,
            State::BarrierProvisional | State::FilesPurged | State::Clean => {
                unreachable!("files were purged too early or twice: {self:?}")
            }
        };
    }
}
