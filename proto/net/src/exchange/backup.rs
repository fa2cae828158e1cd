//! What a backup or a restore asks of the nodes. Every call finds the right node and retries by itself.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::limits::MESSAGE_BYTES_MAX;
use borough_proto::text::secret::Secret;
use borough_proto::text::units::millis;
use borough_proto::wire::backup_change::Action;
use borough_proto::wire::backup_request::Call;
use borough_proto::wire::{self, FaultCode};
use borough_proto::{ClusterMap, NodeId, ShardId};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use super::Forwarder;
use super::leader::{Failure, LastServed};

mod chain;
mod in_place;
mod restore;

pub use chain::Records;

/// The metadata entry that carries the caller's token.
pub const TOKEN_HEADER: &str = "borough-token-bin";
/// Largest total size of the records in one [`BackupClient::install`].
pub const INSTALL_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (2 << 20);
/// The progress of every slice after [`BackupClient::raise`].
pub const FILL_ENDED: u64 = u64::MAX;
/// What the record of an erasure has instead of a collection's name, if it covers all of them.
pub const ERASED_EVERYWHERE: &str = "*";
/// How long a node may work on one call.
pub const CALL_MAX: Duration = Duration::from_secs(10);

/// How long a new map, or a reply after [`CALL_MAX`], may take to arrive.
const DELIVERY_MAX: Duration = Duration::from_secs(1);
/// Shards that are called at once.
const PARALLEL_MAX: usize = 32;

/// Why a call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BackupError {
    /// Only a new full backup can follow.
    #[error("the cluster no longer has all changes since the last backup")]
    ChainLost,
    /// The certificate or token does not allow the call.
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
    meta_node: Arc<LastServed>,
}

impl BackupClient {
    /// Each call retries for `patience`. A cluster that requires tokens needs a `token` or a certificate, for `admin` or `backup`.
    pub fn new(forwarder: Arc<Forwarder>, token: Option<Secret>, patience: Duration) -> Self {
        Self { forwarder, token, patience, meta_node: Arc::default() }
    }

    /// The cluster map, including the changes made through this client.
    ///
    /// # Errors
    /// [`BackupError::Unavailable`].
    pub async fn map(&self) -> Result<Arc<ClusterMap>, BackupError> {
        self.map_at(1).await
    }

    /// The cluster's time, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn time_ms(&self) -> Result<u64, BackupError> {
        Ok(self.call(None, Call::Time(true)).await?.number)
    }

    async fn map_at(&self, epoch: u64) -> Result<Arc<ClusterMap>, BackupError> {
        let (watch, deadline) = (self.forwarder.watch(), Instant::now() + self.patience);
        while !watch.reached(epoch, Instant::now() + DELIVERY_MAX).await {
            if Instant::now() >= deadline {
                return Err(BackupError::Unavailable("no node sent the current cluster map".to_owned()));
            }
            watch.refresh();
        }
        let map = watch.map();
        borough_proto::cluster::format::check_served(&map).map_err(|why| {
            BackupError::Unavailable(format!(
                "if the nodes still run an older release, use its program. Otherwise {why}"
            ))
        })?;
        Ok(map)
    }

    async fn change(
        &self,
        name: &str,
        keep: Duration,
        action: Action,
    ) -> Result<Arc<ClusterMap>, BackupError> {
        let change = wire::BackupChange {
            name: name.to_owned(),
            keep_ms: millis(keep),
            action: Some(action),
            ..Default::default()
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
        let (deadline, hash) = (Instant::now() + self.patience, hashes.map(|(first, _)| first));
        let map = self.map().await?;
        let nodes = |round| self.forwarder.candidates(hash, round);
        // The topology remembers the leaders of shards.
        let unknown = LastServed::default();
        let last = if hash.is_some() { &unknown } else { &*self.meta_node };
        last.call(deadline, nodes, |node| self.attempt(node, hashes, &call)).await.map_err(|fault| {
            BackupError::Unavailable(match hash.and_then(|hash| map.shard_of_hash(hash)) {
                Some(info) => format!("shard {}: {}", info.id, fault.detail),
                None if fault.code() == FaultCode::NotLeader => format!("meta group: {}", fault.detail),
                None => fault.detail,
            })
        })?
    }

    /// The inner error is final.
    async fn attempt(
        &self,
        node: NodeId,
        hashes: Option<(u64, u64)>,
        call: &Call,
    ) -> Result<Result<wire::BackupReply, BackupError>, Failure> {
        let (map, (first, last)) = (self.forwarder.watch().map(), hashes.unwrap_or_default());
        let shard = hashes.and_then(|_| map.shard_of_hash(first));
        if shard.is_some_and(|info| info.last < last) {
            return Ok(Err(BackupError::Split));
        }
        let request = wire::BackupRequest {
            epoch: map.epoch(),
            first,
            last,
            call: Some(call.clone()),
            format: borough_proto::cluster::format::CURRENT,
        };
        match self.send(node, request).await {
            Ok(wire::BackupReply { chain_lost: true, .. }) => Ok(Err(BackupError::ChainLost)),
            Ok(wire::BackupReply { fault: Some(fault), .. }) if fault.code() == FaultCode::Invalid => {
                Ok(Err(BackupError::Refused(fault.detail)))
            }
            Ok(wire::BackupReply { fault: Some(fault), .. }) => Err(Failure::Refused(fault)),
            Ok(reply) => {
                if let Some(info) = shard {
                    self.forwarder.watch().topology().set_leader(ShardId(info.id), node);
                }
                Ok(Ok(reply))
            }
            Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) => {
                Ok(Err(BackupError::Denied(status.message().to_owned())))
            }
            Err(status) => Err(status.into()),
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
        let reply = tokio::time::timeout(CALL_MAX + DELIVERY_MAX, client.call(request)).await;
        Ok(reply.map_err(|_| Status::deadline_exceeded("timed out"))??.into_inner())
    }
}
