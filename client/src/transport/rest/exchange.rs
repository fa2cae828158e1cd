//! One call over HTTP: attempts over the routers, inside one deadline (I8).
//!
//! Reads are sent again after any failure that a router can get over. Writes are sent again when
//! the answer says that nothing was applied, and when the outcome is not known only under the same
//! idempotency key, so that no attempt applies a second time. The outcome told at the end covers
//! all attempts (I9).

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use borough_net::budget::AttemptBudget;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::headers;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HeaderValue};
use http::{Method, Request};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use super::connection::{Answer, Mismatch, Pool};
use super::endpoints::{Endpoint, Endpoints};
use super::reads::Reads;
use super::{Outgoing, reply};
use crate::error::{Error, Result, is_from_borough};
use crate::transport::Call;

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// With another router to turn to, one attempt gets half of the time left, but not less than this.
const ATTEMPT_MIN: Duration = Duration::from_millis(100);
/// Time limit of a probe, and no longer than the pause that follows it.
const PROBE_MAX: Duration = Duration::from_secs(2);
/// Attempts per router that may reach the wrong kind of server before the call fails.
const WRONG_SERVER_ATTEMPTS: usize = 3;
/// Garbled responses that a call asks for again. It reports the next one as [`Error::Decode`].
const GARBLED_MAX: usize = 5;

/// The routers and the connections to them.
#[derive(Debug)]
pub(crate) struct Rest {
    pub http: Pool,
    /// Bounds the requests, and so their connections.
    pub connections: Semaphore,
    pub reads: Reads,
    pub endpoints: Endpoints,
    /// Limits retries after a refusal for load. Other retries are free, so failover is unaffected.
    pub retries: AttemptBudget,
    /// `Authorization`, marked sensitive.
    pub authorization: Option<HeaderValue>,
}

/// What to do after a failed attempt.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// At once when another router has not been tried, else after a pause.
    Elsewhere,
    /// After a pause, of at least this length.
    After(Duration),
    Stop,
}

/// Decides from the error alone. `repeatable`: sending the request twice is harmless.
fn next(error: &Error, write: bool, repeatable: bool) -> Next {
    let pause = error.retry_after().unwrap_or_default();
    match error {
        Error::Transport { outcome: Outcome::NotApplied, .. } => Next::Elsewhere,
        Error::Transport { .. } if repeatable => Next::Elsewhere,
        Error::NotBorough(_) if error.outcome() == Outcome::NotApplied || repeatable => Next::Elsewhere,
        Error::RateLimited { .. } => Next::After(pause),
        Error::Unavailable { .. } if error.outcome() == Outcome::NotApplied || repeatable => {
            Next::After(pause)
        }
        // The same bug answers the same way; reads try another router, writes are the caller's decision.
        Error::Unknown(refusal) if write && refusal.problem.status == 500 => Next::Stop,
        Error::Unknown(_) if repeatable => Next::After(pause),
        Error::NotFound(_)
        | Error::CollectionNotFound(_)
        | Error::PreconditionFailed { .. }
        | Error::AlreadyExists { .. }
        | Error::Conflict(_)
        | Error::PositionExpired(_)
        | Error::QuotaExceeded(_)
        | Error::Taken { .. }
        | Error::OutOfBounds { .. }
        | Error::Invalid(_)
        | Error::IdempotencyKeyReused(_)
        | Error::Unauthorized(_)
        | Error::Forbidden(_)
        | Error::Unavailable { .. }
        | Error::Unknown(_)
        | Error::NotBorough(_)
        | Error::DeadlineExceeded { .. }
        | Error::Transport { .. }
        | Error::Decode { .. }
        | Error::Encode { .. }
        | Error::BodyDropped { .. }
        | Error::RuleViolation { .. }
        | Error::Incomplete { .. }
        | Error::PartlyDeleted { .. }
        | Error::Violated { .. }
        | Error::NeedsRouter { .. } => Next::Stop,
    }
}

impl Rest {
    /// Sends `out` until it is answered, refused for good, or the deadline leaves no time for another attempt.
    pub async fn exchange(&self, call: &Call, out: &Outgoing) -> Result<Answer> {
        let until = Instant::now() + call.deadline.saturating_sub(out.waited);
        let repeatable = out.resend || call.idempotency_key.is_some();
        let mut pauses = ExponentialBuilder::default()
            .with_min_delay(PAUSE_MIN)
            .with_max_delay(PAUSE_MAX)
            .with_jitter()
            .without_max_times()
            .build();
        let mut attempts = 0_u32;
        let mut untried = self.endpoints.len();
        let mut unknown = false;
        let mut wrong_servers = 0;
        let mut garbled = 0;
        let mut last = None;
        self.retries.deposit();
        loop {
            let connection = if out.background { None } else { self.connection(until).await };
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(exceeded(call, attempts, unknown, last));
            }
            let result = self.attempt(call, out, left, attempts as usize).await;
            drop(connection);
            attempts += 1;
            untried = untried.saturating_sub(1);
            if last.as_ref().is_some_and(is_overload) && !result.as_ref().is_err_and(is_overload) {
                self.retries.refund();
            }
            let mut error = match result {
                Ok(answer) if repeatable && garbled < GARBLED_MAX && answer.is_garbled() => {
                    garbled += 1;
                    unknown |= out.write;
                    last = None;
                    continue;
                }
                Ok(mut answer) => {
                    answer.follows_unknown = unknown;
                    return Ok(answer);
                }
                Err(error) => error,
            };
            // The deletion finishes by itself, and another attempt could report that there was nothing to delete.
            if out.method == Method::DELETE && error.outcome() == Outcome::Applied {
                return Err(error);
            }
            if unknown {
                error = error.after_unknown();
            }
            unknown |= out.write && error.outcome() != Outcome::NotApplied;
            if matches!(error, Error::Transport { .. }) && Instant::now() >= until {
                return Err(exceeded(call, attempts, unknown, Some(error)));
            }
            wrong_servers += usize::from(is_wrong_server(&error));
            if wrong_servers >= WRONG_SERVER_ATTEMPTS * self.endpoints.len() {
                return Err(error);
            }
            let pause = match next(&error, out.write, repeatable) {
                Next::Stop => return Err(error),
                Next::Elsewhere if untried > 0 => Duration::ZERO,
                Next::Elsewhere => pauses.next().unwrap_or(PAUSE_MAX),
                Next::After(least) => pauses.next().unwrap_or(PAUSE_MAX).max(least),
            };
            // A restore or a standby outlasts most calls. A last attempt without enough time would hide that reason.
            let is_closed = error.problem().and_then(ProblemType::of) == Some(ProblemType::Restoring);
            let needed = if is_closed { pause * 2 } else { pause };
            if needed >= until.saturating_duration_since(Instant::now()) {
                return Err(error);
            }
            tracing::debug!(operation = %call.operation, attempts, ?pause, error = summary(&error), "retrying");
            tokio::time::sleep(pause).await;
            if is_overload(&error) && !self.wait_for_budget(until).await {
                return Err(error);
            }
            last = Some(error);
        }
    }

    /// `None` only once `deadline` has passed.
    async fn connection(&self, deadline: Instant) -> Option<SemaphorePermit<'_>> {
        // `acquire` may yield although one is free, which could then go to a later call.
        match self.connections.try_acquire() {
            Ok(free) => Some(free),
            Err(_) => timeout_at(deadline, self.connections.acquire()).await.ok()?.ok(),
        }
    }

    /// Pays for a retry. Waiting adds no load, so an empty budget fails a call only at its deadline.
    async fn wait_for_budget(&self, deadline: Instant) -> bool {
        while !self.retries.withdraw(std::time::Instant::now()) {
            let next = Instant::now() + PAUSE_MIN * rand::random_range(1..=10);
            if next + ATTEMPT_MIN >= deadline {
                return false;
            }
            tokio::time::sleep_until(next).await;
        }
        true
    }

    /// Asks a router that has failed whether it is ready. A gateway may hide the path, so any status below 500 will do.
    fn probe(&self, endpoint: &Endpoint) {
        let mut request = Request::get(format!("{}/readyz", endpoint.base));
        if let Some(authorization) = &endpoint.basic_auth {
            request = request.header(AUTHORIZATION, authorization);
        }
        let Ok(request) = request.body(Bytes::new()) else { return };
        let http = self.http.clone();
        endpoint.health.probe(async move {
            http.send(request, PROBE_MAX).await.is_ok_and(|answer| answer.status < 500)
        });
    }

    /// Sends it once, to the router whose turn it is after `earlier` attempts.
    pub(super) async fn attempt(
        &self,
        call: &Call,
        out: &Outgoing,
        left: Duration,
        earlier: usize,
    ) -> Result<Answer> {
        for endpoint in self.endpoints.claim_probes() {
            self.probe(endpoint);
        }
        let Some(endpoint) = self.endpoints.pick(earlier) else {
            return Err(Error::NeedsRouter { operation: call.operation.clone() });
        };
        let budget = if self.endpoints.len() > 1 { (left / 2).max(ATTEMPT_MIN).min(left) } else { left };
        let request = self.request(call, out, endpoint, budget)?;
        // A write handed to the network may arrive whatever happens to the answer (I9).
        let sent = if out.write { Outcome::Unknown } else { Outcome::NotApplied };
        let attempt = endpoint.health.attempt();
        let answer = self.http.send(request, budget).await.map_err(|broken| {
            self.endpoints.note_failure(endpoint);
            Error::Transport {
                operation: call.operation.clone(),
                peer: endpoint.base.clone(),
                outcome: if broken.before_sending { Outcome::NotApplied } else { sent },
                idempotency_key: call.idempotency_key.clone(),
                source: broken.source,
            }
        })?;
        if let (Some(session), Some(token)) = (&call.session, answer.header(headers::SESSION)) {
            session.absorb(token);
        }
        if let Some(url) = answer.header(headers::LEADER) {
            self.endpoints.note_leader(url, answer.header(headers::SHARD));
        }
        let result = reply::classify(call, out, endpoint, answer);
        if result.as_ref().is_err_and(Error::is_retryable) {
            self.endpoints.note_failure(endpoint);
        }
        attempt.end(!result.as_ref().is_err_and(reached_no_router));
        result
    }

    fn request(
        &self,
        call: &Call,
        out: &Outgoing,
        endpoint: &Endpoint,
        budget: Duration,
    ) -> Result<Request<Bytes>> {
        let invalid = |error: &dyn std::fmt::Display| {
            Error::refused(
                &call.operation,
                ProblemType::BadRequest,
                format!("cannot build the request: {error}"),
            )
        };
        let url =
            url::Url::parse(&format!("{}{}", endpoint.base, out.target)).map_err(|error| invalid(&error))?;
        let mut request = Request::builder().method(&out.method).uri(String::from(url)).header(ACCEPT, "*/*");
        // The router gets a little less, so that its own, more telling answer is here in time.
        let told = budget - (budget / 20).min(Duration::from_millis(50));
        request = request.header(headers::TIMEOUT, told.min(out.router_time).as_millis().max(1).to_string());
        for (name, value) in &out.headers {
            request = request.header(name, value);
        }
        for authorization in endpoint.basic_auth.iter().chain(&self.authorization) {
            request = request.header(AUTHORIZATION, authorization);
        }
        if let (true, Some(key)) = (out.write, &call.idempotency_key) {
            request = request.header(headers::IDEMPOTENCY_KEY, super::header(call, "Idempotency-Key", key)?);
        }
        if let Some(token) = call.session.as_ref().and_then(|session| session.token()) {
            request = request.header(headers::SESSION, token);
        }
        request.body(out.body.clone().unwrap_or_default()).map_err(|error| invalid(&error))
    }
}

/// For the log. It leaves out a response's text, in which a proxy can repeat the URL with its filter.
fn summary(error: &Error) -> String {
    error
        .problem()
        .map_or_else(|| error.to_string(), |problem| format!("{} ({})", problem.title, problem.status))
}

fn is_overload(error: &Error) -> bool {
    error.problem().is_some_and(|problem| problem.kind == ProblemType::Overloaded.urn())
}

/// Whether another server has responded, such as a gateway whose router is down.
fn reached_no_router(error: &Error) -> bool {
    matches!(error, Error::NotBorough(_))
        || error.problem().is_some_and(|problem| problem.status >= 500 && !is_from_borough(problem))
}

fn is_wrong_server(error: &Error) -> bool {
    match error {
        Error::Transport { source, .. } => source.is::<Mismatch>(),
        other => matches!(other, Error::NotBorough(_)),
    }
}

fn exceeded(call: &Call, attempts: u32, unknown: bool, last: Option<Error>) -> Error {
    Error::DeadlineExceeded {
        operation: call.operation.clone(),
        deadline: call.deadline,
        attempts,
        outcome: if unknown { Outcome::Unknown } else { Outcome::NotApplied },
        idempotency_key: call.idempotency_key.clone(),
        last: last.map(Box::new),
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::error::Problem;

    use super::*;
    use crate::error::Refusal;

    fn refused(kind: ProblemType, outcome: Outcome) -> Error {
        // An answer that names no time to wait.
        let refusal = Refusal::new("put users/1", Problem::new(kind, "").with_outcome(outcome));
        Error::from_refusal(Refusal { retry_after: None, ..refusal })
    }

    fn broken(outcome: Outcome) -> Error {
        Error::Transport {
            operation: "put users/1".into(),
            peer: "http://r".into(),
            outcome,
            idempotency_key: None,
            source: "cut".into(),
        }
    }

    #[test]
    fn a_write_is_resent_only_when_it_cannot_apply_twice() {
        let now = Next::After(Duration::ZERO);
        use Outcome::{NotApplied, Unknown};
        // (error, next for a write with a key, next for a write without one)
        let table = [
            (broken(NotApplied), Next::Elsewhere, Next::Elsewhere),
            (broken(Unknown), Next::Elsewhere, Next::Stop),
            (
                refused(ProblemType::Unavailable, NotApplied),
                Next::After(Duration::ZERO),
                Next::After(Duration::ZERO),
            ),
            (
                refused(ProblemType::Overloaded, NotApplied),
                Next::After(Duration::ZERO),
                Next::After(Duration::ZERO),
            ),
            (refused(ProblemType::Unavailable, Unknown), Next::After(Duration::ZERO), Next::Stop),
            (refused(ProblemType::DeadlineExceeded, Unknown), Next::After(Duration::ZERO), Next::Stop),
            (refused(ProblemType::Internal, Unknown), Next::Stop, Next::Stop),
            (refused(ProblemType::PreconditionFailed, NotApplied), Next::Stop, Next::Stop),
            (refused(ProblemType::IdempotencyKeyReused, NotApplied), Next::Stop, Next::Stop),
            (refused(ProblemType::BadRequest, NotApplied), Next::Stop, Next::Stop),
            (refused(ProblemType::Unauthorized, NotApplied), Next::Stop, Next::Stop),
            (refused(ProblemType::Forbidden, NotApplied), Next::Stop, Next::Stop),
        ];
        for (error, with_key, without) in table {
            assert_eq!(next(&error, true, true), with_key, "{error}");
            assert_eq!(next(&error, true, false), without, "{error}");
        }
        assert_eq!(next(&refused(ProblemType::Internal, NotApplied), false, true), now);
    }
}
