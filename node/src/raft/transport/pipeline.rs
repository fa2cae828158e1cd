//! Sends a stream of appends to one follower, and returns the replies in order.
//!
//! On a slow link or disk, new entries leave while earlier appends are unanswered, so a write takes one round trip however
//! closely it follows another. On a fast link, waiting for each reply makes larger batches, which cost less.
//! While a reply is due, the next request is taken from Raft only once the log has new entries, which saves commit notices.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt as _};
use openraft::EntryPayload;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::time::{Instant, sleep_until};

use crate::raft::types::{LogId, TypeConfig};

#[cfg(test)]
mod tests;

/// No further append is sent while this many are unanswered, or while they hold this many bytes (I8).
const IN_FLIGHT_MAX: usize = 32;
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

pub(crate) type Append = AppendEntriesRequest<TypeConfig>;
/// A follower's response, and whether it lets the next commit notice wait.
pub(crate) type Response = Result<(AppendResult<TypeConfig>, bool), RPCError<TypeConfig>>;
type Reply = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The leader's side of the connection to one follower.
pub(crate) trait Follower: Sync {
    /// Queues the append when it is first polled.
    fn send(&self, append: Append) -> impl Future<Output = Response> + Send;

    /// The time between appends with entries, or `None` if each append must wait for the last one's reply.
    fn spacing(&self) -> Option<Duration>;

    /// Returns once the leader's log goes beyond `last`.
    fn has_entries_after(&self, last: Option<LogId>) -> impl Future<Output = ()> + Send;
}

/// An append that is not answered yet.
struct Sent {
    last: Option<LogId>,
    bytes: usize,
    /// Whether it may have overtaken an earlier one.
    pipelined: bool,
}

struct Pipeline<'a, F, S, Sending: Future> {
    follower: &'a F,
    /// `None` once it has ended.
    appends: Option<S>,
    notice_may_wait: &'a AtomicBool,
    sent: VecDeque<Sent>,
    responses: FuturesOrdered<Sending>,
    entries_sent_at: Option<Instant>,
}

/// The stream ends after any reply but a full success. Raft then starts a new one from the last acknowledged entry.
///
/// `appends` may hold a commit notice back while `notice_may_wait` is set, which it never is while a reply is due.
pub(crate) fn replies<'a, F: Follower, S: Stream<Item = Append> + Send + Unpin + 'a>(
    follower: &'a F,
    appends: S,
    notice_may_wait: &'a AtomicBool,
) -> impl Stream<Item = Reply> + Send + 'a {
    // A stream's first request may be a heartbeat or a search for the end of the follower's log.
    notice_may_wait.store(false, Ordering::Relaxed);
    let pipeline = Pipeline {
        follower,
        appends: Some(appends),
        notice_may_wait,
        sent: VecDeque::new(),
        responses: FuturesOrdered::new(),
        entries_sent_at: None,
    };
    futures::stream::unfold(Some(pipeline), move |pipeline| async move {
        let mut pipeline = pipeline?;
        let (reply, continues) = pipeline.next_reply(move |append| follower.send(append)).await?;
        Some((reply, continues.then_some(pipeline)))
    })
}

impl<F: Follower, S: Stream<Item = Append> + Unpin, Sending: Future<Output = Response>>
    Pipeline<'_, F, S, Sending>
{
    /// Returns the next reply for Raft, and whether the stream continues after it.
    async fn next_reply(&mut self, send: impl Fn(Append) -> Sending) -> Option<(Reply, bool)> {
        loop {
            let (follower, turn) = (self.follower, self.turn());
            let (appends, newest) = (&mut self.appends, self.sent.back().map(|sent| sent.last));
            let next = async move {
                if let Some(turn) = turn.flatten() {
                    sleep_until(turn).await;
                }
                if let Some(last) = newest {
                    follower.has_entries_after(last).await;
                }
                appends.as_mut()?.next().await
            };
            let response = tokio::select! {
                biased;
                Some(response) = self.responses.next() => response,
                append = next, if turn.is_some() => {
                    match append {
                        Some(append) => {
                            self.record(&append);
                            self.responses.push_back(send(append));
                        }
                        None => self.appends = None,
                    }
                    continue;
                }
                else => return None,
            };
            let sent = self.sent.pop_front()?;
            let (response, notice_may_wait) = match response {
                Ok(response) => response,
                Err(error) => return Some((Err(error), false)),
            };
            self.notice_may_wait.store(notice_may_wait && self.sent.is_empty(), Ordering::Relaxed);
            return match response {
                Ok(matching) => Some((Ok(response), matching == sent.last)),
                // Raft would take this for lost entries, and search the follower's whole log.
                Err(AppendError::Conflict { .. }) if sent.pipelined => None,
                Err(_) => Some((Ok(response), false)),
            };
        }
    }

    /// Whether another append may be sent before the next reply, and if not at once, from when.
    fn turn(&self) -> Option<Option<Instant>> {
        self.appends.as_ref()?;
        if self.sent.is_empty() {
            return Some(None);
        }
        let spacing = self.follower.spacing()?;
        let bytes: usize = self.sent.iter().map(|sent| sent.bytes).sum();
        let turn = self.entries_sent_at.map(|at| at + spacing).filter(|&turn| turn > Instant::now());
        (self.sent.len() < IN_FLIGHT_MAX && bytes < IN_FLIGHT_BYTES_MAX).then_some(turn)
    }

    fn record(&mut self, append: &Append) {
        self.notice_may_wait.store(false, Ordering::Relaxed);
        let last = append.entries.last().map(|entry| entry.log_id);
        if last.is_some() {
            self.entries_sent_at = Some(Instant::now());
        }
        let bytes = append.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.0.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        });
        self.sent.push_back(Sent {
            last: last.or(append.prev_log_id),
            bytes: bytes.sum(),
            pipelined: !self.sent.is_empty(),
        });
    }
}
