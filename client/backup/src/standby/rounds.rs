//! Chooses a standby's next round, and lists its files.

use anyhow::{Context as _, Result, ensure};
use borough_proto::data::positions::HashRange;
use borough_proto::text::age::is_future;
use borough_proto::wire::{self, StandbyRound};

use crate::chains::plan::Plan;
use crate::format::{Bridge, Collection, Damage, DataFile, Subscription};
use crate::{Chain, Storage};

/// The chains that have cuts, from that of the `last` round on. There is at least one.
pub async fn chains(storage: &Storage, last: &StandbyRound) -> Result<Vec<Chain>> {
    let mut chains = Chain::since(storage, &last.chain).await?;
    chains.retain(|chain| !chain.is_deleted() && !chain.cuts.is_empty());
    for chain in &mut chains {
        let Some(number) = chain.last().filter(|&number| number > last.cut) else { continue };
        // The standby stops before such a cut, because installing it would delete the collections that the primary has
        // restored.
        if Damage::split(chain.cut(storage, number).await)?.is_ok_and(|(cut, _)| cut.is_only_history()) {
            chain.cuts.end = number;
        }
    }
    let newest = chains.last().with_context(|| {
        format!("{storage} has no finished backup; use the location given to `borough backup run --to`")
    })?;
    if let Ok(head) = &newest.head {
        ensure!(
            last.number == 0 || head.cluster_id() == last.primary,
            "{storage} holds backups of cluster {}, but the standby follows cluster {}",
            head.cluster_id(),
            last.primary
        );
    }
    Ok(chains)
}

fn bridge(chain: &Chain) -> Option<&Bridge> {
    chain.head.as_ref().ok()?.bridge.as_ref()
}

/// The round after `last`, without what [`begin`] adds. `None` if there is no newer cut.
pub fn next(chains: &[Chain], last: &StandbyRound, now_ms: u64) -> Option<StandbyRound> {
    // Release 0.4 adopted such a time, and dropped all documents that expire before it.
    if is_future(last.time_ms, now_ms) {
        return chains.last().map(|newest| load(newest, last));
    }
    for chain in chains {
        if chain.name == last.chain && chain.last() > Some(last.cut) {
            return Some(round(chain, last.cut + 1, last));
        }
        if bridge(chain).is_some_and(|bridge| bridge.chain == last.chain && bridge.cut == last.cut) {
            return Some(round(chain, chain.cuts.start, last));
        }
    }
    reload(chains, last)
}

/// The round that loads the newest chain in full, unless that is the chain of `last`.
pub fn reload(chains: &[Chain], last: &StandbyRound) -> Option<StandbyRound> {
    chains.last().filter(|chain| chain.name != last.chain).map(|newest| load(newest, last))
}

fn load(chain: &Chain, last: &StandbyRound) -> StandbyRound {
    StandbyRound { full: true, ..round(chain, chain.cuts.start, last) }
}

fn round(chain: &Chain, first_cut: u64, last: &StandbyRound) -> StandbyRound {
    StandbyRound {
        number: last.number + 1,
        primary: last.primary.clone(),
        chain: chain.name.clone(),
        first_cut,
        cut: chain.cuts.end - 1,
        files_before: last.files_before + last.files,
        ..Default::default()
    }
}

/// The files of a round, and the id of their cluster. Fails with [`Damage`] if a list of them is unreadable.
pub async fn plan(storage: &Storage, chains: &[Chain], round: &StandbyRound) -> Result<(Plan, String)> {
    let chain = chains.iter().find(|chain| chain.name == round.chain);
    let chain = chain.ok_or_else(|| Damage::missing(&round.chain))?;
    let cluster = chain.head.clone()?.cluster_id().to_owned();
    let mut plan = Plan::of_cuts(storage, chain, round.first_cut..=round.cut, true).await?;
    plan.damage.pop().map_or(Ok(()), Err)?;
    if !round.full && round.first_cut == chain.cuts.start {
        let bridge = bridge(chain).ok_or_else(|| Damage::missing(&format!("{}/bridge", chain.name)))?;
        plan.check_bridge(chain)?;
        // The bridge and the changes lead to everything else.
        plan.pages.retain(DataFile::is_of_restored);
        plan.changes.splice(..0, bridge.changes.clone());
    }
    Ok((plan, cluster))
}

/// What the cluster needs to know of a round.
pub fn begin(round: StandbyRound, plan: &Plan, now_ms: u64) -> wire::BeginRound {
    let cut = &plan.cut;
    let indexes = cut.collections.iter().flat_map(Collection::definitions);
    let changes = cut.collections.iter().filter_map(|found| Some((found.id, found.changes()?.into())));
    wire::BeginRound {
        round: Some(StandbyRound {
            time_ms: cut.time_ms.min(now_ms),
            floor: cut.positions.highest(HashRange::ALL),
            files: plan.files().count() as u64,
            ..round
        }),
        collections: cut.collections.iter().map(Collection::info).collect(),
        indexes: indexes.collect(),
        changes: changes.collect(),
        subscriptions: cut.subscriptions.iter().flatten().map(Subscription::restored).collect(),
        replaces: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Head;

    #[test]
    fn a_standby_that_has_adopted_a_future_time_loads_its_chain_again() {
        let chains = [Chain { name: "chain".to_owned(), cuts: 1..4, head: Ok(Head::default()) }];
        for (time_ms, expected) in [(10, (false, 3)), (1_000_000, (true, 1))] {
            let last =
                StandbyRound { number: 1, chain: "chain".to_owned(), cut: 2, time_ms, ..Default::default() };
            assert_eq!(next(&chains, &last, 10).map(|round| (round.full, round.first_cut)), Some(expected));
        }
    }
}
