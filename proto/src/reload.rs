//! When files are read again: settings on request, and certificates and keys also every ten seconds.
//!
//! Files are polled, because file watches miss the symlink swap with which Kubernetes updates secrets.

use std::fmt::Display;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

const EVERY: Duration = Duration::from_secs(10);
const REPEAT_ERROR_AFTER: Duration = Duration::from_secs(60);
/// Limit for a certificate, key or key set.
pub const FILE_BYTES_MAX: usize = 1 << 20;

static REQUESTS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Makes everything in this process reload now.
pub fn request() {
    REQUESTS.send_replace(());
}

/// Reads a file of at most [`FILE_BYTES_MAX`], without its byte order mark.
///
/// # Errors
/// The path and the cause.
pub fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    let error = match read {
        Ok(..=FILE_BYTES_MAX) => return Ok(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes).to_vec()),
        Ok(_) => io::ErrorKind::FileTooLarge.into(),
        Err(_) if path.to_string_lossy().contains("-----BEGIN") => {
            return Err("must be the path of a file, not its content".to_owned());
        }
        Err(error) => error,
    };
    Err(format!("cannot read {}: {error}", path.display()))
}

/// Paces and logs the reloads of one thing.
pub struct Reloads {
    object: &'static str,
    requests: watch::Receiver<()>,
    last_error: Option<(String, Instant)>,
}

impl Reloads {
    /// The first reload is due at once.
    pub fn of(object: &'static str) -> Self {
        let mut requests = REQUESTS.subscribe();
        requests.mark_changed();
        Self { object, requests, last_error: None }
    }

    /// Waits until a reload is due.
    pub async fn due(&mut self) {
        let _either = tokio::time::timeout(EVERY, self.requests.changed()).await;
    }

    /// Waits until a reload is requested.
    pub async fn requested(&mut self) {
        // The sender is static, so this cannot fail.
        let _changed = self.requests.changed().await;
    }

    /// Logs the result: whether anything changed, or an error. The same error is repeated once a minute.
    pub fn report(&mut self, result: Result<bool, impl Display>) {
        let (action, object) = ("reload", self.object);
        let last = self.last_error.take().filter(|(_, at)| at.elapsed() < REPEAT_ERROR_AFTER);
        match result.map_err(|error| error.to_string()) {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!(target: "audit", action, object, outcome = "applied", "reloaded {object}")
            }
            Err(error) if last.as_ref().is_some_and(|(last, _)| *last == error) => self.last_error = last,
            Err(error) => {
                tracing::error!(target: "audit", action, object, outcome = "not-applied", %error, "failed to reload {object}; nothing was changed");
                self.last_error = Some((error, Instant::now()));
            }
        }
    }
}
