//! Lets one worker at a time write cuts to a location. The lease is in the catalog, because not every
//! S3-compatible server honours conditional writes.

use std::time::Duration;

use anyhow::Result;
use borough_net::exchange::backup::{BackupClient, BackupError};
use tokio::time::{Instant, sleep, timeout};

use crate::format::short_sha256;
use crate::hinted::hinted;
use crate::{Event, Observer, Storage};

pub const BUSY: &str = "wait for the other backup to finish, or stop it";
const TTL: Duration = Duration::from_secs(15);
const RENEW_EVERY: Duration = Duration::from_secs(3);
const RETRY_EVERY: Duration = Duration::from_millis(500);

pub struct Lease<'a> {
    client: &'a BackupClient,
    name: String,
    holder: String,
    /// How long to wait for another holder. The default is long enough for the lease of a killed worker to expire.
    patience: Duration,
}

impl<'a> Lease<'a> {
    pub fn new(client: &'a BackupClient, storage: &Storage) -> Self {
        let name = short_sha256(&storage.identity());
        let holder = format!("process-{}-{:08x}", std::process::id(), rand::random::<u32>());
        Self { client, name, holder, patience: TTL * 2 }
    }

    /// A handle to the same lease that waits only briefly for another holder.
    pub fn impatient(&self) -> Self {
        Self { name: self.name.clone(), holder: self.holder.clone(), patience: RETRY_EVERY * 4, ..*self }
    }

    /// Runs `work` under the lease, and drops it if the lease is lost.
    pub async fn hold<T>(&self, observer: Observer<'_>, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.acquire(observer).await?;
        let lost = async {
            loop {
                sleep(RENEW_EVERY).await;
                if let Err(error) = self.renew().await {
                    return anyhow::Error::new(error).context("cannot renew the backup lease");
                }
            }
        };
        let result = tokio::select! {
            result = work => result,
            error = lost => Err(error),
        };
        self.release().await;
        result
    }

    async fn acquire(&self, observer: Observer<'_>) -> Result<()> {
        let deadline = Instant::now() + self.patience;
        let mut notice = Some("waiting for another backup to this location to end");
        loop {
            match self.renew().await {
                Err(BackupError::Refused(_)) if Instant::now() < deadline => {}
                Err(BackupError::Refused(why)) => {
                    return Err(hinted(why, BUSY));
                }
                result => return Ok(result?),
            }
            if let Some(text) = notice.take() {
                observer(Event::Notice(text.to_owned()));
            }
            sleep(RETRY_EVERY).await;
        }
    }

    pub async fn renew(&self) -> Result<(), BackupError> {
        Box::pin(self.client.lease(&self.name, &self.holder, TTL)).await
    }

    /// If this fails, the lease expires.
    pub async fn release(&self) {
        drop(
            timeout(RENEW_EVERY, Box::pin(self.client.lease(&self.name, &self.holder, Duration::ZERO))).await,
        );
    }
}
