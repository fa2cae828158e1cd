//! What a meta leader remembers between its rounds, so that it waits for the cluster to settle and repeats no plan.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::{GroupId, NodeId, ShardId, wire};
use tokio::time::Instant;

use super::{Act, Allowed, Gathering, Step, next, unfit};
use crate::PlacementConfig;
use crate::observe::{Observed, Standing};
use crate::operations::reshard;

/// Leaders are moved only when no leader and no node has changed for this long: right after a failure the elections
/// sort themselves out, and a node that comes back must first be heard again.
const LEADERS_SETTLE: Duration = Duration::from_secs(5);
/// For every so many shards, the meta leader's periodic work waits for one more period.
const SHARDS_PER_PERIOD: usize = 2048;

/// The factor for the periods of work that reads all shards' reports. It bounds that work's share of a core.
pub fn slowdown(map: &wire::ClusterMap) -> u32 {
    u32::try_from(map.shards.len().div_ceil(SHARDS_PER_PERIOD).max(1)).unwrap_or(u32::MAX)
}

/// A value, and when it last changed.
#[derive(Debug)]
struct Since<T>(Option<(T, Instant)>);

impl<T> Default for Since<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: PartialEq> Since<T> {
    fn age(&mut self, value: T, now: Instant) -> Duration {
        self.0.take_if(|(last, _)| *last != value);
        now.saturating_duration_since(self.0.get_or_insert((value, now)).1)
    }
}

/// The inputs of a plan for leaders.
#[derive(Debug, PartialEq)]
struct Leading {
    epoch: u64,
    standings: Vec<Standing>,
    picture: Vec<Option<NodeId>>,
    unfit: BTreeSet<(GroupId, NodeId)>,
    together: bool,
}

/// Plans the rounds of a meta leader.
#[derive(Debug, Default)]
pub struct Planner {
    term: u64,
    /// The catalog, the standings and whether to rebalance, as of the last plan that found no move missing.
    complete: Option<(Arc<wire::Catalog>, Vec<Standing>, bool)>,
    /// The inputs of the last plan that found the leaders evenly spread.
    even: Option<Leading>,
    gathering: Gathering,
    leaders: Since<Vec<Option<NodeId>>>,
    members: Since<Vec<Standing>>,
}

impl Planner {
    /// The steps of the next round of the meta leader of `term`. A `catalog` in a new allocation counts as changed.
    pub fn round(
        &mut self,
        term: u64,
        catalog: &Arc<wire::Catalog>,
        observed: &mut Observed,
        settings: &PlacementConfig,
        (now, now_ms): (Instant, u64),
    ) -> Vec<Step> {
        let Some(map) = &catalog.map else { return Vec::new() };
        if std::mem::replace(&mut self.term, term) != term {
            (self.complete, self.even, self.gathering) = (None, None, Gathering::default());
        }
        observed.lead(term).tick(map);
        let judge = observed.knows_all(map);
        if judge && settings.spread_leaders == Some(false) {
            observed.keeps_leaders_together = self.gathering.is_wanted(map, observed, now);
        }
        let standings = observed.standings(map);
        let rebalance = self.members.age(standings.clone(), now) >= settings.settle
            && settings.rebalance
            && !reshard::precedes_moves(catalog, observed, settings, now_ms);
        let leading = Leading {
            epoch: map.epoch,
            standings: standings.clone(),
            picture: picture(map, observed),
            unfit: unfit(map, observed),
            together: observed.keeps_leaders_together,
        };
        let leaders = self.leaders.age(leading.picture.clone(), now) >= LEADERS_SETTLE
            && self.even.as_ref() != Some(&leading);
        let plan = self.complete.as_ref().is_none_or(|last| {
            !Arc::ptr_eq(&last.0, catalog) || (&last.1, last.2) != (&standings, rebalance)
        });
        let allowed =
            Allowed { judge, plan, rebalance, leaders, moves_max: settings.moves_max.unwrap_or(usize::MAX) };
        let (steps, outlook) = next(catalog, observed, allowed);
        if let Some(outlook) = outlook {
            observed.expects(outlook);
        }
        if leaders && !steps.iter().any(|step| matches!(step, Step::Start(_) | Step::Transfer { .. })) {
            self.even = Some(leading);
        }
        let changes = |step: &Step| matches!(step, Step::Start(_) | Step::Move { act: Act::TakeBack, .. });
        if plan && judge && !steps.iter().any(changes) {
            self.complete = Some((Arc::clone(catalog), standings, rebalance));
        }
        steps
    }
}

/// Who leads what, and who is up.
fn picture(map: &wire::ClusterMap, observed: &Observed) -> Vec<Option<NodeId>> {
    let leaders = map.shards.iter().map(|info| observed.leader(ShardId(info.id)));
    let up = map.nodes.iter().map(|info| Some(NodeId(info.id)).filter(|&node| observed.is_up(node)));
    leaders.chain(up).collect()
}
