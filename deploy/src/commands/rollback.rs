//! Warns when a command ends rollback by raising the data format.
//!
//! The cluster decides which requests raise it, so this compares the format before and after instead of predicting it.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::Result;
use borough_proto::backoff::Backoff;
use borough_proto::diagnostics::Diagnostics;
use borough_proto::exchange::channel::cluster_client;
use borough_proto::http_api::ClusterStatus;
use borough_proto::{format, wire};
use futures::future::select_ok;
use tokio::time::{sleep, timeout};

use crate::cli::{
    AuthCommand, BackupCommand, CertDir, ClusterCommand, CollectionCommand, Command, IndexCommand,
    MigrateCommand, NodeAccess, SinkCommand, StandbyCommand, SubscriptionCommand, Target, TokenCommand,
};
use crate::commands::client;
use crate::commands::cluster::{channel, map};
use crate::exit::warn;

/// A cluster that does not answer in time is the command's to report.
const ASK_MAX: Duration = Duration::from_secs(5);
const MAP_POLL: Duration = Duration::from_millis(50);
/// The pauses between checks of the cluster's format while a command runs.
const PAUSES: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };

pub fn warn_of_rise(from: u32, to: u32) {
    if to > from {
        warn(&format!(
            "the data format rose from {from} to {to}, permanently: nodes can no longer be rolled back to a release \
             before 0.{to}"
        ));
    }
}

/// Where a command reaches its cluster.
pub enum Cluster {
    Router(Target),
    Nodes { addrs: Vec<String>, cert_dir: Option<PathBuf> },
}

impl Cluster {
    /// `None` if the command cannot raise the format, or reports that itself.
    pub fn of(command: &Command) -> Option<Self> {
        let target = match command {
            Command::Backup(BackupCommand::Run(args)) => return Some(Self::reached_by(&args.cluster)),
            Command::Restore(args) => return Some(Self::reached_by(&args.cluster)),
            Command::Standby(StandbyCommand::Run { cluster, .. }) => return Some(Self::reached_by(cluster)),
            Command::Token(TokenCommand::Create(args)) => match &args.node {
                Some(node) => return Some(Self::nodes(std::slice::from_ref(node), &args.certs)),
                None => &args.target,
            },
            Command::Update(args) => &args.target,
            Command::DeleteAll(args) => &args.target,
            Command::Import(args) if !args.dry_run => &args.target,
            Command::Apply(args) if args.file.is_some() && !args.dry_run => &args.target,
            Command::Collection(CollectionCommand::Create(args)) => &args.target,
            Command::Index(IndexCommand::Create(args)) => &args.target,
            Command::Subscription(SubscriptionCommand::Create(args)) => &args.target,
            Command::Cluster(ClusterCommand::SetReplicas(args)) => &args.target,
            Command::Cluster(ClusterCommand::SetEngine(args)) => &args.target,
            Command::Cluster(ClusterCommand::Purge(args)) => &args.target,
            Command::Cluster(ClusterCommand::RepairTime(args)) => &args.target,
            Command::Cluster(ClusterCommand::Revive(args)) => &args.target,
            Command::Cluster(ClusterCommand::Split(args)) => &args.common.target,
            Command::Cluster(ClusterCommand::Merge(args)) => &args.target,
            Command::Migrate(MigrateCommand::Run(migration) | MigrateCommand::Cutover { migration, .. }) => {
                &migration.target
            }
            Command::Collection(
                CollectionCommand::Changes { target, .. }
                | CollectionCommand::Quota { target, .. }
                | CollectionCommand::Rules { target, .. },
            )
            | Command::Subscription(SubscriptionCommand::Redrive { target, .. })
            | Command::Sink(SinkCommand::Run { target, .. })
            | Command::Auth(AuthCommand::Require(target))
            | Command::Cluster(ClusterCommand::Secure(target)) => target,
            _ => return None,
        };
        Some(Self::Router(target.clone()))
    }

    fn reached_by(access: &NodeAccess) -> Self {
        let nodes = access.addresses();
        if nodes.is_empty() {
            Self::Router(access.target.clone())
        } else {
            Self::nodes(&nodes, &access.certs)
        }
    }

    fn nodes(addrs: &[String], certs: &CertDir) -> Self {
        Self::Nodes { addrs: addrs.to_vec(), cert_dir: certs.path().map(PathBuf::from) }
    }

    /// Runs `work`, which may never end, and warns of each rise meanwhile.
    pub async fn watch<T>(&self, work: impl Future<Output = T>) -> T {
        let Some(mut known) = self.format().await.filter(|&known| known < format::CURRENT) else {
            return work.await;
        };
        let mut work = pin!(work);
        let mut checks = 0;
        loop {
            let pause = PAUSES.pause(checks);
            let later = async {
                sleep(pause).await;
                self.format().await
            };
            let (done, found) = tokio::select! {
                done = &mut work => (Some(done), self.format().await),
                found = later => (None, found),
            };
            let found = found.unwrap_or(known).max(known);
            warn_of_rise(known, found);
            match done {
                Some(done) => return done,
                None if found >= format::CURRENT => return work.await,
                None => known = found,
            }
            checks += 1;
        }
    }

    async fn format(&self) -> Option<u32> {
        timeout(ASK_MAX, Box::pin(self.ask())).await.ok()?
    }

    async fn ask(&self) -> Option<u32> {
        match self {
            Self::Router(target) => {
                let admin = client(target).ok()?.admin();
                let caller = admin.whoami().await.ok()?;
                // A router of release 0.3 tells only an admin.
                if caller.data_format.is_some() || !caller.rights.iter().any(|right| right == "admin") {
                    return caller.data_format;
                }
                serde_json::from_slice::<Diagnostics>(&admin.get("diagnostics").await.ok()?).ok()?.data_format
            }
            Self::Nodes { addrs, cert_dir } => {
                let asked = addrs.iter().map(|addr| Box::pin(ask_node(addr.trim(), cert_dir.as_deref())));
                select_ok(asked).await.ok().map(|(format, _)| format)
            }
        }
    }
}

/// A node's map can lag behind a change that it has just acknowledged, so this waits for the meta leader's epoch.
async fn ask_node(addr: &str, cert_dir: Option<&Path>) -> Result<u32> {
    let mut node = cluster_client(channel(addr, cert_dir)?);
    let status = node.status(wire::StatusRequest::default()).await?.into_inner();
    let ClusterStatus { epoch, .. } = serde_json::from_str(&status.json)?;
    loop {
        let found = map(&mut node).await?;
        if found.epoch >= epoch {
            return Ok(found.format.max(borough_proto::format::FIRST));
        }
        sleep(MAP_POLL).await;
    }
}
