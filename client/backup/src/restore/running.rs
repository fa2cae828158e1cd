//! Shows that a restore is running: marks in the storage keep its files from `--keep`, and a lease in the catalog keeps
//! the cluster from raising an alarm. A restore is urgent, so it goes on if either fails.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use borough_net::exchange::backup::BackupClient;
use tokio::time::{sleep, timeout};

use super::{Job, fingerprint};
use crate::Chain;
use crate::chains::retention::{self, MARK_LIFETIME};
use crate::format::short_sha256;

const LEASE_TTL: Duration = Duration::from_secs(30);
const RENEW_EVERY: Duration = Duration::from_secs(5);

impl Job<'_> {
    /// Runs `work` while the chains that it reads are marked. The storage may be read-only.
    pub(super) async fn with_marks<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let (storage, cut) = (self.storage, &self.plan.cut);
        // A moment between two chains needs both.
        let listed = Chain::list(storage).await?.into_iter().filter(|chain| chain.cuts.contains(&cut.number));
        let chains: BTreeSet<_> = listed.map(|chain| chain.name).chain([cut.chain.clone()]).collect();
        let target = format!("{} {}", self.client.map().await?.cluster_id(), fingerprint(cut, self.options));
        let mark = |chain: &str| format!("{chain}/restores/{}", short_sha256(&target));
        let mut work = Box::pin(work);
        let result = loop {
            for chain in &chains {
                drop(storage.write(&mark(chain), Vec::new()).await);
            }
            if let Ok(result) = timeout(MARK_LIFETIME / 4, &mut work).await {
                break result;
            }
        };
        // The marks stay if there may be something to resume.
        if result.is_ok() || self.client.map().await.is_ok_and(|map| map.wire().restores.is_empty()) {
            for chain in &chains {
                drop(retention::release(storage, chain, &mark(chain)).await);
            }
        }
        result
    }
}

/// Runs `work` under the lease of the restore `name`. The lease outlasts it, unless it fails.
pub(crate) async fn with_lease<T>(
    client: &BackupClient,
    name: &str,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    lease(client, name, LEASE_TTL).await;
    let mut work = Box::pin(work);
    let result = loop {
        let renew = async {
            sleep(RENEW_EVERY).await;
            lease(client, name, LEASE_TTL).await;
        };
        tokio::select! {
            result = &mut work => break result,
            () = renew => {}
        }
    };
    if result.is_err() {
        lease(client, name, Duration::ZERO).await;
    }
    result
}

/// All commands are the same holder, so that a repeated one need not wait for the lease of a killed one.
pub(crate) async fn lease(client: &BackupClient, name: &str, ttl: Duration) {
    drop(timeout(RENEW_EVERY, Box::pin(client.lease(name, "restore", ttl))).await);
}
