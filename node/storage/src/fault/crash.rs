//! Crash points: named places at which a test ends the process as `kill -9` would.
//!
//! They exist only with the `crash-points` feature. A test arms one by creating a file with its name in the
//! `crash-points` folder of a running node's data directory. The file is removed before the process ends, so the
//! next start passes that point. A file named `PLACE.panic` makes the task panic instead, and `PLACE.stop` stops
//! the process with SIGSTOP. A named pipe `PLACE.pipe` holds the thread, which reads it to its end.

#[cfg(feature = "crash-points")]
mod armed {
    use std::path::{Path, PathBuf};
    use std::sync::OnceLock;

    use nix::sys::signal::{Signal, raise};

    static DIR: OnceLock<PathBuf> = OnceLock::new();

    pub fn watch(data_dir: &Path) {
        // With several nodes in one process, only the first has crash points.
        let _ = DIR.set(data_dir.join("crash-points"));
    }

    pub fn reached(place: &str) {
        let Some(dir) = DIR.get() else { return };
        if std::fs::remove_file(dir.join(place)).is_ok() {
            tracing::error!(place, "crash point");
            let _ = raise(Signal::SIGKILL);
        }
        if std::fs::remove_file(dir.join(format!("{place}.stop"))).is_ok() {
            let _ = raise(Signal::SIGSTOP);
        }
        if let Ok(mut pipe) = std::fs::File::open(dir.join(format!("{place}.pipe"))) {
            let _ = std::io::copy(&mut pipe, &mut std::io::sink());
        }
        assert!(std::fs::remove_file(dir.join(format!("{place}.panic"))).is_err(), "crash point {place}");
    }
}

#[cfg(not(feature = "crash-points"))]
mod armed {
    use std::path::Path;

    pub fn watch(_data_dir: &Path) {}

    pub fn reached(_place: &str) {}
}

/// Looks for armed places in this node's data directory.
pub use armed::watch;

/// Ends the process if `place` is armed.
pub use armed::reached;
