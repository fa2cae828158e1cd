//! Plays a [`Loss`]: loses two hosts under the ledger's transactions, revives their shards, and checks the report.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use borough_node_storage::store::Space;
use borough_proto::rest::http_api::Revival;
use borough_proto::wire::revivals_client::RevivalsClient;
use borough_proto::{ClusterMap, wire};
use borough_state::txn::Table;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::Cluster;
use crate::ledger::check::{self, Comparison, Counts, Report};
use crate::ledger::{self, Ledger};
use crate::load::{self, Load, NodeOrder, PAUSE, Shared};
use crate::network::{self, HostId};
use crate::schedule::{Fault, Loss};
use crate::{system, trace, verdict};

/// The meta group keeps its quorum without any two of these.
const META_VOTERS: usize = 5;
/// How long a prepare is waited for. There may be none while the shard is being split.
const PREPARE_MAX_NS: u64 = 2_000_000_000;
/// A lost host that is back must have stopped within this, and a revived shard must have served.
const REACTION_MAX_NS: u64 = 30_000_000_000;
/// For one call of the command, which first has to find the lost nodes silent.
const CALL_MAX: Duration = Duration::from_secs(15);

/// What a loss has come to.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LossOutcome {
    pub revived_shards: usize,
    /// Prepares in other shards that waited for the lost shard's decision.
    pub coordinated: usize,
    /// Prepares that the survivor held.
    pub taken_part: usize,
    #[serde(flatten)]
    pub counts: Counts,
    /// Unique values that several documents had afterwards.
    pub duplicates: usize,
    /// Lost hosts that came back, and stopped.
    pub returned: usize,
}

/// The roles in a loss.
struct Cast {
    shard: u32,
    survivor: HostId,
    lost: Vec<HostId>,
    lost_nodes: Vec<u64>,
    /// The other hosts, with the survivor.
    rest: Vec<HostId>,
    /// The survivor's replica.
    own: Arc<dyn Space>,
    /// One replica of each other shard.
    others: Vec<Arc<dyn Space>>,
}

impl Cast {
    fn taken_part(&self) -> usize {
        Table::load(&*self.own).map_or(0, |table| table.prepared.len())
    }

    fn coordinated(&self) -> usize {
        let tables = self.others.iter().filter_map(|space| Table::load(&**space).ok());
        tables
            .flat_map(|table| table.prepared.into_values())
            .filter(|it| it.coordinator == self.shard)
            .count()
    }
}

/// Gives the command once.
async fn command(host: HostId, nodes: Vec<u64>) -> anyhow::Result<Revival> {
    let mut client = RevivalsClient::new(load::channel().lazy(&network::address(host))?);
    let request = wire::ReviveRequest { nodes, ..Default::default() };
    let reply = timeout(CALL_MAX, client.revive(request)).await??.into_inner();
    anyhow::ensure!(reply.result() == wire::operate_reply::Result::Ok, "{reply:?}");
    Ok(serde_json::from_str(&reply.json)?)
}

/// Repeats the command until the revival is done.
async fn revive(hosts: Vec<HostId>, nodes: Vec<u64>, shared: Arc<Shared>) -> Revival {
    loop {
        for &host in &hosts {
            match Box::pin(command(host, nodes.clone())).await {
                Ok(revival) if revival.state == "done" => return revival,
                Ok(revival) => *shared.waits_for.lock() = format!("{revival:?}"),
                Err(error) => *shared.waits_for.lock() = format!("{error:#}"),
            }
            trace::event(format_args!("the revival waits: {}", shared.waits_for.lock()));
            sleep(2 * PAUSE).await;
        }
    }
}

/// Waits until the replicas have spread over all hosts. Returns the map, and each shard's leader.
async fn spread(load: Load, shared: Arc<Shared>) -> (Arc<ClusterMap>, Vec<Option<u64>>) {
    loop {
        let map = load::whole(load, &shared).await;
        if map.nodes().len() == load.hosts
            && map.meta().is_some_and(|meta| meta.replicas.len() == META_VOTERS)
            && let Some(status) = load::details_from(1).await
        {
            return (map, status.base.shards.iter().map(|shard| shard.leader).collect());
        }
        sleep(PAUSE).await;
    }
}

/// Nothing from `from` reaches `to`.
fn silence(from: &[HostId], to: &[HostId]) {
    from.iter().for_each(|&from| to.iter().for_each(|&to| network::block(from, to)));
}

impl Cluster {
    pub(super) fn lose_and_revive(&mut self, loss: Loss) -> anyhow::Result<()> {
        let client = self.shared.client.get().context("no client")?.clone();
        self.wait(ledger::open(client))?;
        let cast = self.cast_for(loss)?;
        if self.wait(command(cast.survivor, cast.lost_nodes.clone()))?.is_ok() {
            self.violations.push("nodes that respond were accepted as lost".to_owned());
            return Ok(());
        }
        let ledger = Arc::new(Ledger::default());
        let writers = self.clients.spawn(Arc::clone(&ledger).run(self.schedule.load));
        self.lose(loss, &cast)?;
        let lost_ns = system::now_ns();
        self.pass(loss.delay)?;
        let (coordinated, taken_part) = (cast.coordinated(), cast.taken_part());
        let ordered_ns = system::now_ns();
        let Some(revival) = self.revive(loss, &cast)? else { return Ok(()) };
        trace::event(format_args!("{revival:?}"));
        let report = Report::of(&revival)?;
        let returned = self.let_return(loss, &cast)?;
        self.tick_until(REACTION_MAX_NS, |_| report.is_served_since(&ledger.entries.lock(), ordered_ns))?;
        ledger.is_closed.store(true, Ordering::Relaxed);
        self.wait(writers)???;
        if self.await_explanations()?.is_none() {
            return Ok(());
        }
        let mut outcome = self.check_ledger(&ledger, &report, lost_ns, ordered_ns)?;
        (outcome.coordinated, outcome.taken_part, outcome.returned) = (coordinated, taken_part, returned);
        self.loss = Some(outcome);
        Ok(())
    }

    fn pass(&mut self, time: Duration) -> anyhow::Result<()> {
        self.tick_until(time.as_nanos() as u64, |_| false).map(drop)
    }

    fn cast_for(&mut self, loss: Loss) -> anyhow::Result<Cast> {
        let (map, leaders) = self.wait(spread(self.schedule.load, Arc::clone(&self.shared)))?;
        let (shard, leader) =
            map.shards().iter().zip(leaders).cycle().nth(loss.position).context("no shard")?;
        let mut replicas = shard.replicas.clone();
        replicas.sort_by_key(|replica| (Some(replica.node) == leader) != loss.survivor_leads);
        let (kept, gone) = replicas.split_first().context("no replica")?;
        let engines = self.engines();
        let space = |replica| verdict::space_of(&map, replica, &engines).map_err(anyhow::Error::msg);
        let (survivor, own) = space(kept)?;
        let lost = gone.iter().map(|replica| Ok(space(replica)?.0)).collect::<anyhow::Result<Vec<_>>>()?;
        let lost_nodes: Vec<_> = gone.iter().map(|replica| replica.node).collect();
        let others = map.shards().iter().filter(|other| other.id != shard.id);
        let others =
            others.filter_map(|other| other.replicas.iter().find(|it| !lost_nodes.contains(&it.node)));
        let others = others.map(|replica| Ok(space(replica)?.1)).collect::<anyhow::Result<_>>()?;
        let rest = self.hosts.keys().copied().filter(|host| !lost.contains(host)).collect();
        Ok(Cast { shard: shard.id, survivor, lost, lost_nodes, rest, own, others })
    }

    fn lose(&mut self, loss: Loss, cast: &Cast) -> anyhow::Result<()> {
        self.pass(Duration::from_secs(1))?;
        if let Some(time) = loss.split {
            self.suffer(Fault::Order(NodeOrder::Reshard { position: loss.position, merge: false }))?;
            self.pass(time)?;
        }
        if let Some(lag) = loss.lag {
            self.tick_until(PREPARE_MAX_NS, |_| cast.taken_part() > 0)?;
            trace::event(format_args!("h{} hears no more from {:?}", cast.survivor, cast.lost));
            silence(&cast.lost, &[cast.survivor]);
            self.pass(lag)?;
        }
        self.tick_until(PREPARE_MAX_NS, |_| cast.coordinated() > 0)?;
        if let Some(isolation) = loss.isolation {
            trace::event(format_args!("only the clients hear from {:?}", cast.lost));
            silence(&cast.lost, &cast.rest);
            self.pass(isolation)?;
        }
        self.lost.clone_from(&cast.lost);
        cast.lost.iter().try_for_each(|&host| self.suffer((loss.end)(host)))
    }

    fn revive(&mut self, loss: Loss, cast: &Cast) -> anyhow::Result<Option<Revival>> {
        let revival = revive(cast.rest.clone(), cast.lost_nodes.clone(), Arc::clone(&self.shared));
        let revival = self.clients.spawn(revival);
        if let Some((after, of_survivor)) = loss.interruption {
            let other = cast.rest.iter().copied().find(|&host| (host == cast.survivor) == of_survivor);
            let host = other.context("no host")?;
            self.pass(after)?;
            self.suffer(Fault::CutPower(host, 0))?;
            self.pass(PAUSE)?;
            self.suffer(Fault::Start(host))?;
        }
        Ok(self.await_or("the revival has not ended", revival)?.transpose()?)
    }

    /// Delivers what the lost hosts have sent long ago, and perhaps starts both. Returns how many then stop.
    fn let_return(&mut self, loss: Loss, cast: &Cast) -> anyhow::Result<usize> {
        self.suffer(Fault::Heal)?;
        let mut stopped = 0;
        if loss.returns {
            // Together they are a quorum of the old group, which may serve until one has heard from a member.
            silence(&[0], &cast.lost);
            silence(&cast.lost, &[0]);
            for &host in &cast.lost {
                self.suffer(Fault::Resume(host))?;
                self.suffer(Fault::Start(host))?;
            }
            let running = |cluster: &Self| cast.lost.iter().filter(|&&host| cluster.is_running(host)).count();
            if !self.tick_until(REACTION_MAX_NS, |cluster| running(cluster) == 0)? {
                self.violations.push(format!("of the lost hosts {:?}, some still run", cast.lost));
            }
            stopped = cast.lost.len() - running(self);
        }
        self.hosts.values_mut().filter(|host| cast.lost.contains(&host.id)).for_each(|host| host.retire());
        self.suffer(Fault::Heal)?;
        Ok(stopped)
    }

    /// Compares the documents with the ledger, removes the duplicates, and shows that the unique index is right again.
    fn check_ledger(
        &mut self,
        ledger: &Ledger,
        report: &Report,
        lost_ns: u64,
        ordered_ns: u64,
    ) -> anyhow::Result<LossOutcome> {
        let client = self.shared.client.get().context("no client")?.clone();
        let (load, shared) = (self.schedule.load, Arc::clone(&self.shared));
        let entries = std::mem::take(&mut *ledger.entries.lock());
        let found = self.wait(ledger::read(client.clone()))?;
        let comparison = Comparison { entries: &entries, found: &found, report, lost_ns, ordered_ns };
        let counts = comparison.run(&mut self.violations);
        let owners = check::owners(&found);
        let surplus: Vec<_> = report.surplus.iter().filter_map(|id| found.get(id)).cloned().collect();
        let duplicates = owners.values().filter(|all| all.len() > 1).count();
        let parts = entries.into_iter().flat_map(|entry| entry.parts).chain(ledger::stock());
        let names: BTreeSet<String> = parts.filter_map(|part| part.name).collect();
        let unowned: BTreeSet<String> =
            names.iter().filter(|&it| !owners.contains_key(it)).cloned().collect();
        let free = self.await_or("not whole after the duplicates were removed", async move {
            ledger::clear_names(client.clone(), surplus).await;
            load::whole(load, &shared).await;
            ledger::claim(client, Vec::from_iter(names)).await
        })?;
        if let Some(free) = free.map(BTreeSet::from_iter).filter(|free| *free != unowned) {
            let (twice, never) = (Vec::from_iter(&free - &unowned), Vec::from_iter(&unowned - &free));
            self.violations.push(format!("the unique index gave out {twice:?} again, and refused {never:?}"));
        }
        Ok(LossOutcome { revived_shards: report.ranges.len(), counts, duplicates, ..LossOutcome::default() })
    }
}
