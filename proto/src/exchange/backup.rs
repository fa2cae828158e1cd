//! What a backup or a restore asks of the nodes. Every call finds the right node and retries by itself.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use super::Forwarder;
use super::backoff::Backoff;
use crate::error::Retry;
use crate::key::hash_id;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::secret::Secret;
use crate::wire::{self, FaultCode, backup_change::Action, backup_request::Call};
use crate::{ClusterMap, NodeId, ShardId};

mod chain;
mod restore;

pub use chain::Records;

/// The metadata entry that carries an admin token.
pub const TOKEN_HEADER: &str = "borough-token-bin";
/// Largest total size of the records in one [`BackupClient::install`].
pub const INSTALL_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (2 << 20);
/// The progress of every slice after [`BackupClient::raise`].
pub const FILL_ENDED: u64 = u64::MAX;
/// How long a node may work on one call.
pub const CALL_MAX: Duration = Duration::from_secs(10);

const PAUSES: Backoff = Backoff { first: Duration::from_millis(20), max: Duration::from_secs(1) };
/// Shards that are called at once.
const PARALLEL_MAX: usize = 32;

/// Why a call failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// Only a new full backup can follow.
    #[error("the cluster no longer has all changes since the last backup")]
    ChainLost,
    /// The certificate or token is not an administrator's.
    #[error("{0}")]
    Denied(String),
    /// Retrying will not help, for example because another process holds the lease.
    #[error("{0}")]
    Refused(String),
    /// The hashes of a call are no longer in one shard. The client repeats it for each part.
    #[error("the shard was split")]
    Split,
    /// All attempts failed. The call may be repeated.
    #[error("{0}")]
    Unavailable(String),
}

/// Calls the `Backup` service of a cluster's nodes.
#[derive(Clone)]
pub struct BackupClient {
    forwarder: Arc<Forwarder>,
    token: Option<Secret>,
    patience: Duration,
}

impl wire::CopyRecord {
    /// The hashes whose shards need this record. A document or an event has one.
    pub fn hashes(&self) -> RangeInclusive<u64> {
        match &self.idempotency {
            Some(record) => record.first..=record.last,
            None => {
                let hash = self.backlog.as_ref().map_or_else(|| hash_id(&self.id), |change| change.hash);
                hash..=hash
            }
        }
    }
}

impl BackupClient {
    /// Each call retries for `patience`. A cluster that requires tokens needs an admin `token` or the admin certificate.
    pub fn new(forwarder: Arc<Forwarder>, token: Option<Secret>, patience: Duration) -> Self {
        Self { forwarder, token, patience }
    }

    /// The cluster map, including the changes made through this client.
    ///
    /// # Errors
    /// [`BackupError::Unavailable`].
    pub async fn map(&self) -> Result<Arc<ClusterMap>, BackupError> {
        self.map_at(1).await
    }

    async fn map_at(&self, epoch: u64) -> Result<Arc<ClusterMap>, BackupError> {
        let (watch, deadline) = (self.forwarder.watch(), Instant::now() + self.patience);
        while !watch.reached(epoch, Instant::now() + PAUSES.max).await {
            if Instant::now() >= deadline {
                return Err(BackupError::Unavailable("no node sent the current cluster map".to_owned()));
            }
            watch.refresh();
        }
        Ok(watch.map())
    }

    async fn change(
        &self,
        name: &str,
        keep: Duration,
        action: Action,
    ) -> Result<Arc<ClusterMap>, BackupError> {
        let change = wire::BackupChange {
            stamp_ms: 0,
            name: name.to_owned(),
            keep_ms: millis(keep),
            action: Some(action),
        };
        self.change_catalog(Call::Catalog(change)).await
    }

    async fn change_catalog(&self, call: Call) -> Result<Arc<ClusterMap>, BackupError> {
        let reply = self.call(None, call).await?.catalog.unwrap_or_default();
        if !reply.refused.is_empty() {
            return Err(BackupError::Refused(reply.refused));
        }
        self.map_at(reply.epoch).await
    }

    /// Calls the shards for which `call` returns something. Returns each one's last hash and the number in its reply.
    async fn call_shards(
        &self,
        mut call: impl FnMut(&wire::ShardInfo) -> Option<Call>,
    ) -> Result<Vec<(u64, u64)>, BackupError> {
        loop {
            let mut calls = Vec::new();
            for shard in self.map().await?.shards() {
                let (first, last, Some(call)) = (shard.first, shard.last, call(shard)) else { continue };
                calls.push(async move { Ok((last, self.call(Some((first, last)), call).await?.number)) });
            }
            match futures::stream::iter(calls).buffered(PARALLEL_MAX).try_collect().await {
                Err(BackupError::Split) => {}
                result => return result,
            }
        }
    }

    /// Calls the leader of the shard with these hashes or, without any, of the meta group.
    async fn call(&self, hashes: Option<(u64, u64)>, call: Call) -> Result<wire::BackupReply, BackupError> {
        let (watch, deadline) = (self.forwarder.watch(), Instant::now() + self.patience);
        let (first, last) = hashes.unwrap_or_default();
        let mut request = wire::BackupRequest { epoch: 0, first, last, call: Some(call) };
        let (mut hint, mut failures, mut last_error) = (None, 0_u32, String::new());
        // The last reason that a node gave, and `failures` at that time.
        let mut refusal = None;
        loop {
            let map = self.map().await?;
            crate::format::check_nodes(map.wire()).map_err(BackupError::Refused)?;
            request.epoch = map.epoch();
            let shard = hashes.and_then(|_| map.shard_of_hash(first));
            if shard.is_some_and(|info| info.last < last) {
                return Err(BackupError::Split);
            }
            let known =
                shard.filter(|_| failures == 0).and_then(|info| watch.topology().leader(ShardId(info.id)));
            let replicas = shard.or(map.meta()).map_or(&[][..], |info| &info.replicas);
            let next = replicas.get(failures as usize % replicas.len().max(1));
            let redirected = hint.is_some();
            let node = hint.take().or(known).unwrap_or(NodeId(next.map_or(0, |replica| replica.node)));
            match self.send(node, request.clone()).await {
                Ok(wire::BackupReply { chain_lost: true, .. }) => return Err(BackupError::ChainLost),
                Ok(wire::BackupReply { fault: Some(fault), .. }) => match (fault.code(), fault.retry()) {
                    (FaultCode::Invalid, _) => return Err(BackupError::Refused(fault.detail)),
                    (_, Retry::At(leader)) if !redirected => {
                        hint = Some(leader);
                        continue;
                    }
                    (FaultCode::NotLeader, _) => {}
                    _ => refusal = Some((fault.detail, failures)),
                },
                Ok(reply) => {
                    if let Some(info) = shard {
                        watch.topology().set_leader(ShardId(info.id), node);
                    }
                    return Ok(reply);
                }
                Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) => {
                    return Err(BackupError::Denied(status.message().to_owned()));
                }
                Err(status) => last_error = format!(" (node {}: {})", node.get(), status.message()),
            }
            if Instant::now() >= deadline {
                let place = shard.map(|info| format!("shard {}: ", info.id));
                // A reason from this round says more than the error of a node that is down.
                let message = match refusal.filter(|&(_, at)| (failures - at) as usize <= replicas.len()) {
                    Some((reason, _)) => place.unwrap_or_default() + &reason,
                    None => {
                        format!(
                            "{}no leader responded{last_error}",
                            place.as_deref().unwrap_or("meta group: ")
                        )
                    }
                };
                return Err(BackupError::Unavailable(message));
            }
            if failures as usize >= replicas.len() {
                watch.refresh();
            }
            tokio::time::sleep(PAUSES.pause(failures)).await;
            failures += 1;
        }
    }

    async fn send(&self, node: NodeId, message: wire::BackupRequest) -> Result<wire::BackupReply, Status> {
        let channel = self
            .forwarder
            .pool()
            .unary_channel(node)
            .ok_or_else(|| Status::unavailable("not in the cluster map"))?;
        let mut client =
            wire::backup_client::BackupClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let mut value = tonic::metadata::MetadataValue::from_bytes(token.reveal().as_bytes());
            value.set_sensitive(true);
            request.metadata_mut().insert_bin(TOKEN_HEADER, value);
        }
        let reply = tokio::time::timeout(CALL_MAX + PAUSES.max, client.call(request)).await;
        Ok(reply.map_err(|_| Status::deadline_exceeded("timed out"))??.into_inner())
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
