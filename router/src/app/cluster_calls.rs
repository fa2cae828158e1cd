//! Unary calls of the control plane to any node that answers; nodes pass on what needs the meta leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use borough_net::backoff::Backoff;
use borough_net::exchange::Forwarder;
use borough_net::exchange::channel::{ChannelSettings, cluster_client, met_expired_certificate};
use borough_net::exchange::fence::{FencedChannel, Headers};
use borough_net::exchange::guard::request as guarded;
use borough_net::exchange::local::OWN_ADDRESS;
use borough_proto::health::conditions::LOST_QUORUM_REMEDY;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::wire;
use borough_proto::wire::access_client::AccessClient;
use borough_proto::wire::revivals_client::RevivalsClient;
use borough_proto::wire::subscriptions_client::SubscriptionsClient;
use tokio::time::Instant;
use tonic::{Code, Response, Status};
use wire::operate_reply::Result as OperateResult;
use wire::operate_request::Call;

use crate::http::refusal::Refusal;

const PAUSES: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::from_millis(500) };
/// A node that does not answer for this long is left for another.
const ATTEMPT: Duration = Duration::from_secs(3);

/// Calls to the `Cluster` service.
pub struct ClusterCalls {
    forwarder: Arc<Forwarder>,
    seeds: Vec<String>,
    channel: ChannelSettings,
    /// Position of the node to ask first. It moves on when that node fails, so that later calls do not wait for it too.
    preferred: AtomicUsize,
}

impl ClusterCalls {
    pub fn new(forwarder: Arc<Forwarder>, seeds: Vec<String>, channel: ChannelSettings) -> Self {
        Self { forwarder, seeds, channel, preferred: AtomicUsize::new(rand::random_range(0..1024)) }
    }

    /// The status document.
    ///
    /// # Errors
    /// 503 when no node answers.
    pub async fn status(&self, deadline: Instant) -> Result<wire::StatusReply, Refusal> {
        let call = async |channel: FencedChannel| {
            cluster_client(channel).status(wire::StatusRequest::default()).await
        };
        self.call(false, deadline, call).await
    }

    /// Creates or changes a collection. Asking again is harmless, so a lost answer is asked for again.
    ///
    /// # Errors
    /// 503, or 504 when the outcome is not known.
    pub async fn put_collection(
        &self,
        info: wire::CollectionInfo,
        kept: Option<wire::KeptOptions>,
        guard: Option<wire::Guard>,
        deadline: Instant,
    ) -> Result<wire::PutCollectionReply, Refusal> {
        let request = wire::PutCollectionRequest { collection: Some(info), kept };
        let call = async |channel: FencedChannel| {
            cluster_client(channel).put_collection(guarded(request.clone(), guard)).await
        };
        self.call(true, deadline, call).await
    }

    /// Starts, changes or stops the recording of a collection's changes.
    ///
    /// # Errors
    /// 503, or 504 when the outcome is not known.
    pub async fn record_changes(
        &self,
        change: wire::SetChanges,
        guard: Option<wire::Guard>,
        deadline: Instant,
    ) -> Result<wire::CatalogReply, Refusal> {
        let call = async |channel: FencedChannel| {
            cluster_client(channel).record_changes(guarded(change, guard)).await
        };
        self.call(true, deadline, call).await
    }

    /// Deletes a collection.
    ///
    /// # Errors
    /// 503, or 504 when the outcome is not known.
    pub async fn delete_collection(
        &self,
        name: &str,
        guard: Option<wire::Guard>,
        deadline: Instant,
    ) -> Result<wire::DeleteCollectionReply, Refusal> {
        let request = wire::DeleteCollectionRequest { name: name.to_owned() };
        let call = async |channel: FencedChannel| {
            cluster_client(channel).delete_collection(guarded(request.clone(), guard)).await
        };
        self.call(true, deadline, call).await
    }

    /// Creates or deletes an index.
    ///
    /// # Errors
    /// 503, or 504 when the outcome is not known.
    pub async fn change_index(
        &self,
        change: wire::IndexChange,
        guard: Option<wire::Guard>,
        deadline: Instant,
    ) -> Result<wire::CatalogReply, Refusal> {
        let call = async |channel: FencedChannel| {
            cluster_client(channel).change_index(guarded(change.clone(), guard)).await
        };
        self.call(true, deadline, call).await
    }

    /// Changes many definitions at once. Asking again is harmless.
    ///
    /// # Errors
    /// 409, 503, or 504 when the outcome is not known.
    pub async fn change_definitions(
        &self,
        batch: wire::CatalogBatch,
        guard: Option<wire::Guard>,
        deadline: Instant,
    ) -> Result<wire::CatalogReply, Refusal> {
        let call = async |channel: FencedChannel| {
            cluster_client(channel).change_definitions(guarded(batch.clone(), guard)).await
        };
        self.call(true, deadline, call).await
    }

    /// Plans, starts, shows and controls operations. Asking again is harmless: what is under way already is answered,
    /// except that a repeated split or merge is refused.
    ///
    /// # Errors
    /// 404, 409, 503, or 504 when the outcome is not known.
    pub async fn operate(
        &self,
        call: Call,
        guard: Option<wire::Guard>,
        deadline: Instant,
    ) -> Result<wire::OperateReply, Refusal> {
        let changes = !matches!(
            call,
            Call::Get(_)
                | Call::Rebalance(wire::Rebalance { validate_only: true })
                | Call::RepairTime(wire::TimeRepairRequest { validate_only: true, .. })
        );
        let request = wire::OperateRequest { forwarded: false, call: Some(call) };
        let in_doubt = AtomicUsize::new(0);
        let ask = async |channel: FencedChannel| {
            // An attempt that times out is dropped, and stays counted.
            in_doubt.fetch_add(1, Ordering::Relaxed);
            let reply = cluster_client(channel).operate(guarded(request, guard)).await;
            if !reply.as_ref().is_err_and(maybe_done) {
                in_doubt.fetch_sub(1, Ordering::Relaxed);
            }
            reply
        };
        let reply = self.call(changes, deadline, ask).await?;
        let kind = match reply.result() {
            OperateResult::OutdatedGuard => ProblemType::PreconditionFailed,
            OperateResult::NotFound => ProblemType::NotFound,
            OperateResult::Refused if matches!(call, Call::RaiseFormat(_)) => ProblemType::OutdatedNode,
            OperateResult::Refused => ProblemType::Conflict,
            OperateResult::Ok | OperateResult::Unspecified => return Ok(reply),
        };
        if matches!(call, Call::Reshard(_)) && in_doubt.load(Ordering::Relaxed) > 0 {
            let detail = format!("an attempt got no response, and its retry was refused: {}", reply.refused);
            return Err(Refusal::new(ProblemType::DeadlineExceeded, detail).outcome(Outcome::Unknown));
        }
        Err(Refusal::new(kind, reply.refused).outcome(Outcome::NotApplied))
    }

    /// Previews, starts or shows a revival. Asking again is harmless.
    ///
    /// # Errors
    /// 409, 503, or 504 when the outcome is not known.
    pub(crate) async fn revive(
        &self,
        request: wire::ReviveRequest,
        deadline: Instant,
    ) -> Result<wire::OperateReply, Refusal> {
        let call = async |channel: FencedChannel| RevivalsClient::new(channel).revive(request.clone()).await;
        let reply = self.call(!request.validate_only, deadline, call).await?;
        if reply.result() == OperateResult::Refused {
            return Err(Refusal::new(ProblemType::Conflict, reply.refused).outcome(Outcome::NotApplied));
        }
        Ok(reply)
    }

    /// Creates, changes, seeks or deletes a subscription.
    ///
    /// # Errors
    /// 503, or 504 when the outcome is not known.
    pub async fn change_subscription(
        &self,
        change: wire::SubscriptionChange,
        deadline: Instant,
    ) -> Result<wire::CatalogReply, Refusal> {
        let call =
            async |channel: FencedChannel| SubscriptionsClient::new(channel).change(change.clone()).await;
        self.call(true, deadline, call).await
    }

    /// Changes tokens or the security state. Sending it again is harmless.
    ///
    /// # Errors
    /// 409, 503, or 504 when the outcome is not known.
    pub async fn change_security(
        &self,
        action: wire::security_change::Action,
        guard: Option<wire::Guard>,
        deadline: Instant,
    ) -> Result<wire::SecurityReply, Refusal> {
        let change = wire::SecurityChange { action: Some(action) };
        let call = async |channel: FencedChannel| {
            AccessClient::new(channel).change(guarded(change.clone(), guard)).await
        };
        self.call(true, deadline, call).await
    }

    /// Asks one node after the other until one answers or the deadline passes.
    async fn call<T, F>(
        &self,
        changes: bool,
        deadline: Instant,
        call: impl Fn(FencedChannel) -> F,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut turn = self.preferred.load(Ordering::Relaxed);
        let mut last = "no node address is known".to_owned();
        let (mut tainted, mut expired) = (false, false);
        for attempt in 0.. {
            let addrs = self.addrs();
            turn = self.forwarder.pool().next_reachable(&addrs, turn);
            if let Some(addr) = addrs.get(turn) {
                expired = false;
                match self.channel.lazy(addr) {
                    Err(error) => last = error.to_string(),
                    Ok(channel) => {
                        let channel = Headers::to_address(&self.forwarder.watch().map(), addr).on(channel);
                        let until = deadline.min(Instant::now() + ATTEMPT);
                        match tokio::time::timeout_at(until, call(channel)).await {
                            Ok(Ok(reply)) => {
                                self.preferred.store(turn, Ordering::Relaxed);
                                return Ok(reply.into_inner());
                            }
                            Ok(Err(status)) => {
                                refused(&status, tainted)?;
                                tainted |= changes && maybe_done(&status);
                                last = status.message().to_owned();
                                expired = met_expired_certificate(&status);
                            }
                            Err(_) => {
                                tainted |= changes;
                                let node =
                                    if addr == OWN_ADDRESS { "this router's node" } else { addr.as_str() };
                                last = format!("timed out waiting for {node}");
                            }
                        }
                    }
                }
            }
            turn += 1;
            self.preferred.store(turn, Ordering::Relaxed);
            let next = Instant::now() + PAUSES.pause(attempt);
            if next >= deadline {
                break;
            }
            tokio::time::sleep_until(next).await;
        }
        let (kind, outcome) = if tainted {
            // A node that has no meta leader to pass a change to waits for one.
            last = format!(
                "{last}. Changes need a quorum. If `borough doctor` finds none, {LOST_QUORUM_REMEDY}"
            );
            (ProblemType::DeadlineExceeded, Outcome::Unknown)
        } else {
            (ProblemType::Unavailable, Outcome::NotApplied)
        };
        Err(Refusal::new(kind, last)
            .outcome(outcome)
            .certificate_expired(expired)
            .retry_after(Duration::from_secs(1)))
    }

    fn addrs(&self) -> Vec<String> {
        let map = self.forwarder.watch().map();
        let members = map.nodes().iter().filter(|node| node.state() != wire::NodeState::Removed);
        let mut addrs: Vec<String> = members.map(|node| node.addr.clone()).collect();
        for seed in &self.seeds {
            if !addrs.contains(seed) {
                addrs.push(seed.clone());
            }
        }
        addrs
    }
}

/// Answers that another node would give as well.
fn refused(status: &Status, tainted: bool) -> Result<(), Refusal> {
    let kind = match status.code() {
        Code::InvalidArgument => ProblemType::BadRequest,
        Code::AlreadyExists | Code::FailedPrecondition => ProblemType::Conflict,
        Code::NotFound => ProblemType::NotFound,
        // The map does not have the epoch of the call's guard.
        Code::Aborted => ProblemType::PreconditionFailed,
        Code::ResourceExhausted => ProblemType::Overloaded,
        _ => return Ok(()),
    };
    let outcome = if tainted { Outcome::Unknown } else { Outcome::NotApplied };
    Err(Refusal::new(kind, status.message()).outcome(outcome))
}

/// Only a connection that was never made, or a node that says so, leaves no doubt.
fn maybe_done(status: &Status) -> bool {
    !matches!(status.code(), Code::Unavailable | Code::Unauthenticated)
}
