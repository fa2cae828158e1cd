//! How far a node has got with opening its data directory.
//!
//! The code that opens calls [`Progress::begin`] and [`Progress::advance`]. `lifecycle/announce.rs` shows the result in
//! the log and the metrics, and tells the cluster, which repairs nothing while the start advances.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::rest::http_api::StartProgress;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Less I/O than this between two samples is only logging and probes.
const IO_BYTES_MIN: u64 = 128 << 10;

/// A handle on the progress of one start. Clones share it, and any thread may use them.
#[derive(Debug, Clone)]
pub struct Progress(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// `None` once the directory is open.
    phase: Option<&'static str>,
    done: u64,
    total: u64,
    advanced: Instant,
    /// The first and the latest sample.
    io: Option<(Io, Io)>,
}

impl Default for Progress {
    fn default() -> Self {
        let phase = Some("checking its identity");
        Self(Arc::new(Mutex::new(State { phase, done: 0, total: 0, advanced: Instant::now(), io: None })))
    }
}

impl Progress {
    /// Begins a phase of `total` steps of any unit, or 0 if their number is unknown. `phase` is shown to operators, and
    /// completes "the node is starting: …".
    pub(crate) fn begin(&self, phase: &'static str, total: u64) {
        let mut state = self.0.lock();
        (state.phase, state.done, state.total, state.advanced) = (Some(phase), 0, total, Instant::now());
    }

    /// Counts finished steps of the current phase.
    pub(crate) fn advance(&self, steps: u64) {
        let mut state = self.0.lock();
        if steps > 0 {
            (state.done, state.advanced) = (state.done.saturating_add(steps), Instant::now());
        }
    }

    /// Counts the process's file I/O as progress, because an engine can take minutes for a step and tell nothing.
    pub(crate) fn sample(&self, io: Io) {
        let mut state = self.0.lock();
        let (first, last) = state.io.unwrap_or((io, io));
        if io.bytes.saturating_sub(last.bytes) >= IO_BYTES_MIN {
            state.advanced = Instant::now();
        }
        state.io = Some((first, io));
    }

    pub(crate) fn finish(&self) {
        self.0.lock().phase = None;
    }

    /// Whether nothing has happened for `limit`. Never true without I/O samples, as a step may just be long.
    pub(crate) fn is_hung(&self, limit: Duration) -> bool {
        let state = self.0.lock();
        state.phase.is_some() && state.io.is_some() && state.advanced.elapsed() >= limit
    }

    /// `None` once the directory is open.
    pub fn get(&self) -> Option<StartProgress> {
        let state = self.0.lock();
        let mut progress = StartProgress::default();
        progress.phase = state.phase?.to_owned();
        (progress.done, progress.total) = (state.done, state.total);
        progress.bytes_read = state.io.map_or(0, |(first, last)| last.read.saturating_sub(first.read));
        progress.stalled_ms = borough_proto::text::units::millis(state.advanced.elapsed());
        Some(progress)
    }
}

/// The process's I/O counters.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Io {
    /// From files, whether cached or not.
    read: u64,
    /// That, and the bytes to and from the disk.
    bytes: u64,
}

impl Io {
    /// `None` where the kernel does not count, as on macOS.
    pub(crate) fn of_process() -> Option<Self> {
        let text = std::fs::read_to_string("/proc/self/io").ok()?;
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
        let read = field("rchar:").filter(|&read| read > 0)?;
        // Not `wchar`, which includes what is sent to sockets.
        Some(Self { read, bytes: read + field("read_bytes:")? + field("write_bytes:")? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn steps_and_file_io_advance_a_start_but_a_trickle_does_not() {
        let progress = Progress::default();
        let shown = || progress.get().unwrap().to_string();
        progress.begin("opening replicas", 4);
        tokio::time::advance(MINUTE).await;
        assert!(!progress.is_hung(MINUTE), "nothing tells a long step from a hung one");
        progress.advance(1);
        assert_eq!(shown(), "opening replicas, 25%");
        for read in (0..=100).map(|sample| sample * IO_BYTES_MIN / 2) {
            progress.sample(Io { read, bytes: read });
        }
        tokio::time::advance(MINUTE).await;
        progress.sample(Io { read: 101 * IO_BYTES_MIN / 2, bytes: 101 * IO_BYTES_MIN / 2 });
        assert_eq!(shown(), "opening replicas, 25%, 6.31 MiB read, no progress for 60 seconds");
        assert!(progress.is_hung(MINUTE));
        progress.sample(Io { read: 1 << 30, bytes: 1 << 30 });
        assert_eq!(shown(), "opening replicas, 25%, 1.00 GiB read");
        progress.finish();
        assert!(progress.get().is_none() && !progress.is_hung(Duration::ZERO));
    }
}
