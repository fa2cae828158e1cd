//! When files are read again: settings on request, and certificates and keys also every ten seconds.
//!
//! Files are polled, because file watches miss the symlink swap with which Kubernetes updates secrets.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

const EVERY: Duration = Duration::from_secs(10);
const REPEAT_ERROR_AFTER: Duration = Duration::from_secs(60);
/// Limit for a certificate, key or key set.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// How many reloads have been requested.
static REQUESTS: LazyLock<watch::Sender<u64>> = LazyLock::new(watch::Sender::default);
/// One for each [`Reloads`].
static OUTCOMES: Mutex<Vec<watch::Receiver<Outcome>>> = Mutex::new(Vec::new());

/// The latest reload of one thing.
#[derive(Default)]
struct Outcome {
    /// The value of `REQUESTS` before it read any file.
    requests: u64,
    error: Option<String>,
}

/// Makes everything in this process reload now.
pub fn request() {
    REQUESTS.send_modify(|requests| *requests += 1);
}

/// [`request`], and waits until everything has reloaded. Returns what was rejected, and why.
pub async fn request_and_wait() -> BTreeSet<String> {
    request();
    let (requests, outcomes) = (*REQUESTS.borrow(), OUTCOMES.lock().clone());
    let mut errors = BTreeSet::new();
    for mut outcome in outcomes {
        if let Ok(outcome) = outcome.wait_for(|outcome| outcome.requests >= requests).await {
            errors.extend(outcome.error.clone());
        }
    }
    errors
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
        Ok(..=FILE_BYTES_MAX) => return Ok(borough_proto::text::encoding::without_mark(&bytes).to_vec()),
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
    requests: watch::Receiver<u64>,
    /// The requests that the current reload answers.
    answering: u64,
    outcome: watch::Sender<Outcome>,
    last_error: Option<(String, Instant)>,
}

impl Reloads {
    /// The first reload is due at once.
    pub fn of(object: &'static str) -> Self {
        let mut requests = REQUESTS.subscribe();
        requests.mark_changed();
        let outcome = watch::Sender::new(Outcome::default());
        let mut outcomes = OUTCOMES.lock();
        outcomes.retain(|other| other.has_changed().is_ok());
        outcomes.push(outcome.subscribe());
        Self { object, requests, answering: 0, outcome, last_error: None }
    }

    /// Waits until a reload is due.
    pub async fn due(&mut self) {
        let _either = tokio::time::timeout(EVERY, self.requests.changed()).await;
        self.answering = *self.requests.borrow_and_update();
    }

    /// Waits until a reload is requested.
    pub async fn requested(&mut self) {
        // The sender is static, so this cannot fail.
        let _changed = self.requests.changed().await;
        self.answering = *self.requests.borrow_and_update();
    }

    /// Logs the result: whether anything changed, or an error. The same error is repeated once a minute.
    pub fn report(&mut self, result: Result<bool, impl Display>) {
        let (action, object) = ("reload", self.object);
        let last = self.last_error.take().filter(|(_, at)| at.elapsed() < REPEAT_ERROR_AFTER);
        let result = result.map_err(|error| error.to_string());
        let error = result.as_ref().err().map(|error| format!("failed to reload {object}: {error}"));
        self.outcome.send_replace(Outcome { requests: self.answering, error });
        match result {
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
