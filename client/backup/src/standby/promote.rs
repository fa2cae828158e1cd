//! Promotes a standby: at a whole cut if it can, and by force with whatever it holds.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::ClusterMap;
use borough_proto::wire::standby::Phase::{Installed, Promoting};
use borough_proto::wire::{self, IndexState, StandbyRound};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{NO_STANDBY, Standby, View, mark, rounds};
use crate::format::Subscription;
use crate::restore::versions;
use crate::restore::{violations, wait_for_index, wait_unless_blocked};
use crate::{Event, Restored, Storage, age, cluster_time_ms};

/// How long a running worker gets to finish its round.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_EVERY: Duration = Duration::from_millis(100);
/// A primary whose cut is younger is probably alive. A continuous backup takes one every 10 seconds.
const RECENT: Duration = Duration::from_secs(15);

/// The result of a promotion.
#[derive(Debug, Clone, Serialize)]
pub struct Promoted {
    #[serde(flatten)]
    pub restored: Restored,
    /// The cluster had been promoted before, and nothing was changed.
    pub repeated: bool,
    /// How the cluster may differ from its primary at the cut. Empty unless force was needed.
    pub caveats: Vec<String>,
}

impl Standby<'_> {
    /// Opens the collections at the newest cut in `storage` or, without one, at the cut that is installed.
    /// With `force`, neither a failing `storage` nor an unfinished cut stops it.
    pub async fn promote(&mut self, storage: Option<&Storage>, force: bool) -> Result<Promoted> {
        self.was_standby = true;
        let repeated = self.view().await?.is_none();
        let standby = match Box::pin(self.begin_promotion(storage, force)).await? {
            Some(view) => Box::pin(self.finish_promotion(view)).await?,
            None => self
                .client
                .map()
                .await?
                .wire()
                .promoted
                .as_deref()
                .cloned()
                .with_context(|| format!("{NO_STANDBY}\nhint: check --router"))?,
        };
        let (map, round) = (self.client.map().await?, standby.round.clone().unwrap_or_default());
        if let Some(storage) = storage {
            if repeated {
                refuse_other_primary(storage, &round).await?;
            }
            // The cluster serves already, so the promotion must not fail here.
            drop(self.report_losses(storage, &round).await);
            // Otherwise the mark expires.
            drop(storage.delete(&mark::file(map.cluster_id())).await);
        }
        let mut caveats = standby.caveats();
        if standby.is_partial() {
            for index in map
                .wire()
                .indexes
                .iter()
                .filter(|index| index.state() != IndexState::Ready && !index.is_hidden())
            {
                let blocking = violations(self.client, index.id).await.ok().flatten();
                caveats.push(unready(&map, index, blocking));
            }
        }
        let restored = Restored {
            cut: round.cut,
            time_ms: round.time_ms,
            collections: map.wire().collections.iter().map(|info| info.name.clone()).collect(),
            subscriptions: map.wire().subscriptions.iter().map(|info| info.name.clone()).collect(),
            erased: 0,
            not_restored: Vec::new(),
        };
        Ok(Promoted { restored, repeated, caveats })
    }

    fn warn(&self, text: impl Into<String>) {
        (self.observer)(Event::Warning(text.into()));
    }

    /// Returns the standby once no round can follow, or `None` if the cluster is no standby.
    async fn begin_promotion(&mut self, mut storage: Option<&Storage>, force: bool) -> Result<Option<View>> {
        let (mut wait_until, mut warned) = (None, false);
        loop {
            if let Some(from) = storage {
                match Box::pin(self.follow(from)).await {
                    Err(error) if force => {
                        self.warn(format!("cannot install the newest backup: {error:#}"));
                        storage = None;
                    }
                    result => drop(result?),
                }
            }
            let view = match self.view().await? {
                Some(view) if view.standby.phase() != Promoting => view,
                other => return Ok(other),
            };
            let is_whole = view.standby.phase() == Installed;
            if !is_whole {
                let deadline = *wait_until.get_or_insert_with(|| Instant::now() + ROUND_WAIT_MAX);
                if storage.is_some() || Instant::now() < deadline {
                    sleep(POLL_EVERY).await;
                    continue;
                }
                check_force(&view, force)?;
            }
            if !std::mem::replace(&mut warned, true) {
                self.warn_of_promotion(&view);
            }
            if is_whole {
                self.client.advance_standby(view.round.number, Promoting).await?;
            } else {
                self.client.force_promotion(view.round.number).await?;
            }
        }
    }

    fn warn_of_promotion(&self, View { round, .. }: &View) {
        self.warn(
            "this cannot be undone: the cluster stops following its primary and accepts writes, and it will never \
             get the primary's later writes",
        );
        let age = age(round.time_ms);
        if age < RECENT {
            self.warn(format!(
                "the primary took backup {} only {:.1} s ago, so it may still be running; stop it, or both clusters \
                 accept writes",
                round.cut,
                age.as_secs_f64()
            ));
        } else {
            // A primary that is backed up every hour looks the same from here as a dead one.
            self.warn(format!(
                "backup {} is {} s old, but that does not prove that the primary has stopped; if it is running, stop it, or \
                 both clusters accept writes",
                round.cut,
                age.as_secs()
            ));
        }
    }

    async fn finish_promotion(&self, View { map, restore, standby, round }: View) -> Result<wire::Standby> {
        let floor = versions::floor(round.floor, map.cluster_id(), self.observer);
        self.client.raise(restore.id, floor, round.time_ms).await?;
        if standby.forced.is_some() {
            self.client.build_standby_indexes().await?;
        }
        for index in standby.indexes.iter().filter(|index| index.state() == IndexState::Ready) {
            if standby.is_partial() || index.reference.is_some() {
                wait_unless_blocked(self.client, index).await?;
            } else {
                wait_for_index(self.client, index).await?;
            }
        }
        self.client.finish_restore(restore.id, false).await?;
        Ok(standby)
    }

    async fn report_losses(&mut self, storage: &Storage, round: &StandbyRound) -> Result<()> {
        let chains = rounds::chains(storage, round).await?;
        if let Some(newest) =
            chains.last().and_then(|chain| chain.last()).filter(|&newest| newest > round.cut)
        {
            self.warn(format!(
                "the primary has gone on to backup {newest}, which this cluster lacks; if it is still running, stop it"
            ));
        }
        let (plan, _) = rounds::plan(storage, &chains, round).await?;
        self.report_defects(&plan.cut, cluster_time_ms(self.client).await?);
        for Subscription { name, missing, .. } in plan.cut.subscriptions.iter().flatten() {
            if *missing > 0 {
                let text = format!("subscription {name} had dropped {missing} events before the backup");
                (self.observer)(Event::Notice(text));
            }
        }
        Ok(())
    }
}

/// Fails unless a standby that is inside a round may be promoted.
fn check_force(View { restore, round, .. }: &View, force: bool) -> Result<()> {
    let cut = round.cut;
    ensure!(
        round.number > 1,
        "backup {cut} is only partly installed, and the standby has no earlier one; finish it with --from\nhint: if the \
         backup storage is lost, stop the nodes, and `borough recover` reads the documents that have arrived"
    );
    let result = if restore.previous.is_some() { "what it held before" } else { "the part that has arrived" };
    ensure!(
        force,
        "backup {cut} is only partly installed; finish it with --from\nhint: if the backup storage is lost, --force promotes the \
         standby with {result}, and reports what may be partial"
    );
    Ok(())
}

/// After a failback, an old promotion must not pass for the one that the caller means.
async fn refuse_other_primary(storage: &Storage, round: &StandbyRound) -> Result<()> {
    let chains = rounds::chains(storage, &StandbyRound::default()).await.unwrap_or_default();
    let primary = chains.last().and_then(|chain| chain.head.as_ref().ok()).map(|head| head.cluster_id());
    ensure!(
        primary.is_none_or(|primary| primary == round.primary),
        "this cluster is not a standby, and its promotion was from other backups than {storage}\nhint: check --router"
    );
    Ok(())
}

fn unready(map: &ClusterMap, index: &wire::IndexInfo, blocking: Option<(u64, Vec<String>)>) -> String {
    let collection = map.wire().collections.iter().find(|info| info.id == index.collection);
    let (name, collection) = (&index.name, collection.map_or("", |info| &info.name));
    let (effect, work, repair) = match index.reference {
        Some(_) => {
            let effect =
                if index.enforce_at_once { "is enforced only for new writes" } else { "is not enforced" };
            (effect, "check", "write the targets of its orphans, or change or delete those")
        }
        None => (
            "serves no queries",
            "build",
            "change or delete the documents that share a unique value with another, or have a wrong type",
        ),
    };
    let start = format!("{} {name} of {collection} {effect} until", index.noun());
    let Some((count, keys)) = blocking else {
        return format!("{start} its {work} has finished");
    };
    let mut named: Vec<_> = keys.iter().map(|key| format!("{collection}/{key}")).collect();
    named.extend(
        Some(count.saturating_sub(keys.len() as u64))
            .filter(|&more| more > 0)
            .map(|more| format!("{more} more")),
    );
    format!("{start} you {repair}: {}", named.join(", "))
}
