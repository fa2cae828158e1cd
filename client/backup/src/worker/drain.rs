//! Stores the changes while a full backup copies the documents, so that the shards need not hold them all until its cut.
//!
//! The worker stores the changes in rounds, and lets the shards release them after each. The changes have priority, so
//! no new page is started during a round. If the worker is too slow even for the changes alone, the shards soon drop
//! some, and the backup fails then instead of hours later.

use std::time::Duration;

use anyhow::Result;
use borough_proto::data::positions::Positions;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::Worker;
use crate::Chain;
use crate::format::{Cut, Damage, DataFile, Head};
use crate::keys::Keys;

/// The pause between two rounds is the time since draining began, divided by this. Each round leaves a file, so a long
/// backup needs longer pauses.
const PAUSES_PER_AGE: u32 = 16;
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// This is short enough, because no worker could keep up with a shard that fills its default limit in this time.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// `CHAIN/progress/changes.json`. The files hold every change from the chain's start up to the positions.
#[derive(Serialize, Deserialize)]
pub(super) struct Drained {
    pub positions: Positions,
    pub files: Vec<DataFile>,
    /// In an encrypted chain, shows that a worker wrote this file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mac: Option<String>,
}

impl Drained {
    pub fn none_after(positions: Positions) -> Self {
        Self { positions, files: Vec::new(), mac: None }
    }

    fn expected_mac(&self, keys: &Keys, file: &str, head: &Head) -> Option<String> {
        keys.mac(serde_json::json!([file, head.start, self.positions, self.files]).to_string().as_bytes())
    }
}

impl Worker<'_> {
    /// Returns the pages, and the changes that were stored meanwhile.
    pub(super) async fn copy_pages_draining(
        &self,
        chain: &Chain,
        head: &mut Head,
    ) -> Result<(Vec<DataFile>, Drained)> {
        let (is_copied, begun) = (CancellationToken::new(), head.clone());
        let pages = async {
            let _ends_draining = is_copied.clone().drop_guard();
            Box::pin(self.complete_bridge(chain, head)).await?;
            Box::pin(self.copy_pages(chain, head)).await
        };
        tokio::try_join!(pages, Box::pin(self.drain(chain, &begun, &is_copied)))
    }

    async fn drain(&self, chain: &Chain, head: &Head, is_copied: &CancellationToken) -> Result<Drained> {
        let (file, keys) = (format!("{}/progress/changes.json", chain.name), &self.storage.keys);
        // The files are stored with the pages, because a resumed run deletes the files in `changes` that no cut lists.
        let stem = format!("{}/pages/changes", chain.name);
        let saved = Damage::split(self.storage.read_json::<Drained>(&file).await)?.ok();
        let saved = saved.filter(|saved| saved.mac == saved.expected_mac(keys, &file, head));
        let mut drained = saved.unwrap_or_else(|| Drained::none_after(head.start.clone()));
        let started = Instant::now();
        let pause = || sleep((started.elapsed() / PAUSES_PER_AGE).clamp(PAUSE_MIN, PAUSE_MAX));
        while is_copied.run_until_cancelled(pause()).await.is_some() {
            let _no_pages = self.draining.lock().await;
            let mut positions = self.client.positions().await?;
            positions.join(&drained.positions);
            if positions == drained.positions {
                continue;
            }
            let subscriptions = head.subscriptions.then(Vec::new);
            let until = Cut { chain: chain.name.clone(), positions, subscriptions, ..Cut::default() };
            // No erasure matters here, because the first cut is taken later.
            self.copy_changes(&until, &drained.positions, head, &stem, &mut drained.files, &drop).await?;
            drained.positions = until.positions;
            drained.mac = drained.expected_mac(keys, &file, head);
            self.storage.write_json(&file, &drained).await?;
            self.client.renew_chain(&chain.name, &drained.positions, self.options.record_for, None).await?;
        }
        Ok(drained)
    }
}
