//! Repeats failed requests, and keeps the writes of one object a second apart.
//!
//! `object_store` counts its limit from a request's start, so it would not repeat one that has stalled. It also cannot
//! tell a server that has gone from one that never existed. All of a backup's requests are safe to repeat.

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use borough_net::backoff::Backoff;
use http::{Method, Uri};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse};
use tokio::time::{Instant, sleep, sleep_until};

/// Counted from the first failure.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// Shorter failures are not logged. A host that has never been reached may be mistyped, and gets no more time than this.
const BRIEF: Duration = Duration::from_secs(2);
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(250), max: Duration::from_secs(8) };
/// Cloudflare R2 and Google Cloud Storage refuse to write an object more often.
const REWRITE_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Retries(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    /// The endpoint and the services for credentials, once they have been reached.
    hosts: HashSet<String>,
    /// When the objects of the last second may be written again.
    writable_at: HashMap<Uri, Instant>,
}

impl Retries {
    /// An error of the kind `Unknown` is final, and one of the kind `Connect` means that nothing answered.
    pub async fn run<F: Future<Output = Result<HttpResponse, HttpError>>>(
        &self,
        request: HttpRequest,
        send: impl Fn(HttpRequest) -> F,
    ) -> Result<HttpResponse, HttpError> {
        let host = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let (mut first_failure, mut failures, mut is_logged) = (None, 0, false);
        loop {
            let writable_at = self.writable_at(&request);
            if let Some(time) = writable_at {
                sleep_until(time).await;
            }
            let result = send(request.clone()).await;
            let is_silent = result.as_ref().is_err_and(|error| error.kind() == HttpErrorKind::Connect);
            let is_known = self.record(&request, &host, is_silent);
            let error = match result {
                Err(error) if error.kind() != HttpErrorKind::Unknown => error,
                result => return result,
            };
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            if failing_for >= if is_known { RETRY_FOR } else { BRIEF } {
                return Err(error);
            }
            if !is_logged && (failing_for >= BRIEF || error.kind() == HttpErrorKind::Timeout) {
                is_logged = true;
                tracing::warn!(
                    "a request to {host} failed; retrying for a minute: {:.300}",
                    root_cause(&error)
                );
            }
            sleep(BACKOFF.pause(failures)).await;
            failures += 1;
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn writable_at(&self, request: &HttpRequest) -> Option<Instant> {
        self.seen().writable_at.get(request.uri()).copied().filter(|_| request.method() == Method::PUT)
    }

    /// Returns whether the host has ever been reached.
    fn record(&self, request: &HttpRequest, host: &str, is_silent: bool) -> bool {
        let (mut seen, now) = (self.seen(), Instant::now());
        // A write that has failed may still have taken effect.
        if request.method() == Method::PUT {
            seen.writable_at.retain(|_, time| *time > now);
            seen.writable_at.insert(request.uri().clone(), now + REWRITE_AFTER);
        }
        if !is_silent {
            seen.hosts.insert(host.to_owned());
        }
        seen.hosts.contains(host)
    }
}

fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use bytes::Bytes;
    use object_store::client::HttpRequestBody;

    use super::*;

    /// Sends a request that first fails in these ways. Returns whether it succeeds, and the seconds on the paused clock.
    async fn run(retries: &Retries, line: &str, failures: &[HttpErrorKind]) -> (bool, u64) {
        let (method, url) = line.split_once(' ').unwrap();
        let request = http::Request::builder().method(method).uri(url).body(HttpRequestBody::empty());
        let (began, failures) = (Instant::now(), Mutex::new(failures.iter()));
        let send = |_: HttpRequest| {
            ready(match failures.lock().unwrap().next() {
                Some(kind) => Err(HttpError::new(*kind, std::fmt::Error)),
                None => Ok(HttpResponse::new(Bytes::new().into())),
            })
        };
        (retries.run(request.unwrap(), send).await.is_ok(), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_gets_a_minute_once_it_has_been_reached() {
        use HttpErrorKind::{Connect, Interrupted, Request, Timeout, Unknown};
        let retries = Retries::default();
        for (line, kind, seconds) in [
            ("GET http://a.test/x", Connect, 2..7),
            ("GET http://a.test/x", Unknown, 0..1),
            ("GET http://a.test/x", Connect, 60..70),
            ("GET http://b.test/x", Connect, 2..7),
            ("GET http://b.test/x", Request, 60..70),
            ("DELETE http://c.test/x", Timeout, 60..70),
            ("PUT http://d.test/x", Interrupted, 60..70),
        ] {
            let (is_ok, took) = run(&retries, line, &[kind; 100]).await;
            assert!(!is_ok && seconds.contains(&took), "{line} {kind:?}: {took} s");
        }
        assert!(run(&retries, "GET http://a.test/x", &[Request; 10]).await.0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_rewrite_of_an_object_waits() {
        let retries = Retries::default();
        for (line, seconds) in [("PUT /x", 0), ("PUT /y", 0), ("GET /x", 0), ("PUT /x", 1), ("PUT /y", 0)] {
            assert_eq!(run(&retries, line, &[]).await, (true, seconds), "{line}");
        }
        assert_eq!(run(&retries, "PUT /z", &[HttpErrorKind::Request]).await, (true, 1));
        assert_eq!(retries.seen().writable_at.len(), 1);
    }
}
