//! Reorders messages, which a network may do but a TCP stream does not.
//!
//! This exists only with the `reordering` feature. A test turns it on with a file named `reorder` in a running
//! node's data directory. Each incoming Raft frame or data request is then delayed at random, and so is its reply.
//! A request is handled even if its sender has given up meanwhile. Some Raft frames are handled again later.

#[cfg(feature = "reordering")]
mod imp {
    use std::path::{Path, PathBuf};
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::{Duration, Instant};

    use parking_lot::Mutex;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use serde::Deserialize;

    /// How often the file is read.
    const RELOAD_EVERY: Duration = Duration::from_millis(20);
    /// Counts the frames that were overtaken, for the harness.
    const OVERTAKEN: &str = "borough_overtaken_messages_total";

    static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);

    /// The contents of the file.
    #[derive(Debug, Clone, PartialEq, Deserialize)]
    #[serde(rename_all = "camelCase", deny_unknown_fields)]
    struct Settings {
        seed: u64,
        longest_ms: u64,
        /// The fraction of Raft frames that are duplicated.
        twice: f64,
    }

    #[derive(Default)]
    struct State {
        file: Option<PathBuf>,
        loaded_at: Option<Instant>,
        settings: Option<(Settings, StdRng)>,
    }

    impl State {
        /// The current settings, if the file exists.
        fn now(&mut self) -> Option<&mut (Settings, StdRng)> {
            if self.loaded_at.is_none_or(|loaded_at| loaded_at.elapsed() > RELOAD_EVERY) {
                self.loaded_at = Some(Instant::now());
                // Register the metric early, so that the harness can see that this build reorders.
                metrics::counter!(OVERTAKEN).increment(0);
                let parsed = self.file.as_ref().and_then(|file| std::fs::read(file).ok());
                let parsed: Option<Settings> = parsed.and_then(|bytes| serde_json::from_slice(&bytes).ok());
                if parsed.as_ref() != self.settings.as_ref().map(|(settings, _)| settings) {
                    self.settings = parsed.map(|settings| {
                        let rng = StdRng::seed_from_u64(settings.seed);
                        (settings, rng)
                    });
                }
            }
            self.settings.as_mut()
        }

        /// The delay of the next frame.
        fn pause(&mut self) -> Option<Duration> {
            let (settings, rng) = self.now()?;
            // Most delays are short, so that the slow frames are overtaken by many.
            let share = rng.random::<f64>().powi(4);
            Some(Duration::from_millis(settings.longest_ms).mul_f64(share))
        }

        fn duplicates(&mut self) -> bool {
            self.now().is_some_and(|(settings, rng)| rng.random_bool(settings.twice.clamp(0.0, 1.0)))
        }
    }

    pub fn watch(data_dir: &Path) {
        // With several nodes in one process, only the first one's file is read.
        STATE.lock().file.get_or_insert_with(|| data_dir.join("reorder"));
    }

    /// One direction of a stream.
    #[derive(Debug, Default)]
    struct Direction {
        arrived: AtomicU64,
        /// The highest number among the released frames.
        newest: AtomicU64,
    }

    impl Direction {
        /// Releases a frame. Returns whether a later one was released before it.
        fn release(&self, number: u64) -> bool {
            self.newest.fetch_max(number, Ordering::Relaxed) > number
        }

        async fn delay(&self) {
            let number = self.arrived.fetch_add(1, Ordering::Relaxed);
            let pause = STATE.lock().pause();
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
            // Reordering by the scheduler alone does not count.
            if self.release(number) && pause.is_some() {
                metrics::counter!(OVERTAKEN).increment(1);
            }
        }
    }

    /// A stream that this node serves.
    #[derive(Debug, Default)]
    pub struct Stream {
        inward: Direction,
        outward: Direction,
    }

    impl Stream {
        /// Whether every frame keeps its place.
        pub fn in_order(&self) -> bool {
            STATE.lock().now().is_none()
        }

        /// Delays an incoming frame.
        pub async fn delay_request(&self) {
            self.inward.delay().await;
        }

        /// Delays a reply.
        pub async fn delay_reply(&self) {
            self.outward.delay().await;
        }
    }

    /// Whether to duplicate the next Raft frame.
    pub fn duplicates() -> bool {
        STATE.lock().duplicates()
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn frames_are_delayed_reproducibly_while_the_file_exists() {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("reorder");
            let drawn = |text: Option<&str>| -> Vec<Option<Duration>> {
                match text {
                    Some(text) => std::fs::write(&file, text).unwrap(),
                    None => drop(std::fs::remove_file(&file)),
                }
                let mut state = State { file: Some(file.clone()), ..State::default() };
                (0..20).map(|_| state.pause()).collect()
            };
            let settings = |seed: u64| format!("{{\"seed\": {seed}, \"longestMs\": 100, \"twice\": 0.5}}");
            let nothing = vec![None; 20];
            assert_eq!(drawn(None), nothing);
            let seven = drawn(Some(&settings(7)));
            assert!(seven.iter().all(|pause| pause.is_some_and(|pause| pause <= Duration::from_millis(100))));
            assert_eq!(drawn(Some(&settings(7))), seven);
            assert_ne!(drawn(Some(&settings(8))), seven);
            // A partly written file.
            assert_eq!(drawn(Some("{\"seed\": 7")), nothing);
            assert_eq!(drawn(None), nothing);
        }

        #[test]
        fn a_frame_released_after_a_later_one_counts_as_overtaken() {
            let direction = Direction::default();
            assert_eq!(
                [0, 2, 1, 4, 3, 5].map(|number| direction.release(number)),
                [false, false, true, false, true, false]
            );
        }
    }
}

#[cfg(not(feature = "reordering"))]
mod imp {
    use std::path::Path;

    pub fn watch(_data_dir: &Path) {}

    /// A stream that this node serves.
    #[derive(Debug, Default)]
    pub struct Stream {}

    impl Stream {
        pub const fn in_order(&self) -> bool {
            true
        }

        pub async fn delay_request(&self) {}

        pub async fn delay_reply(&self) {}
    }

    pub const fn duplicates() -> bool {
        false
    }
}

/// Looks for the file in this node's data directory.
pub use imp::watch;

/// Reorders the messages of one stream.
pub use imp::Stream;

/// Whether a frame of Raft is to be handled twice.
pub use imp::duplicates;
