//! Carries a schedule out on a running cluster, takes every fault down, and undoes it.
//!
//! Each nemesis goes through its own schedule beside the others, so faults of several overlap whatever each takes. Only
//! what changes every node in turn, or who belongs to the cluster, is one at a time: two of these would wait for each other.
//! Nodes that a fault has ended with every right are started again meanwhile, as a supervisor does.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::field::Field;
use super::machine::{self, Order, restart_excused};
use super::processes::{choose, kill, kill_router, launch, launch_router, roll, roll_back};
use super::{
    Event, Nemesis, Phase, ProductFailure, addresses, conversion, copies, damage, membership, partitions,
    purge, reorder, reshape, resharding, router_links, wrong_clock, zones,
};
use crate::cluster::{Cluster, HEAL_LIMIT};
use crate::fault::breakpoint::Breakpoint;
use crate::record::{Kind, NEMESIS, Recorder};
use crate::wait::until;

/// For a router to tell who leads, while other faults last.
const STATUS_LIMIT: Duration = Duration::from_secs(5);
/// Between two looks at whether a fault has ended a node.
const SUPERVISE_EVERY: Duration = Duration::from_millis(500);
/// The same while the cluster heals.
const LOOK_LIMIT: Duration = Duration::from_secs(5);
/// How long to wait for a leader to coordinate a transaction, and how many leaders to try.
const BREAKPOINT_LIMIT: Duration = Duration::from_secs(2);
const BREAKPOINT_ATTEMPTS: u32 = 10;

/// How a fault is undone.
#[derive(Debug, Clone)]
enum Undo {
    /// Positions of nodes that were killed.
    Launch(Vec<usize>),
    Resume(usize),
    LaunchRouter(usize),
    LaunchZone(zones::Killed),
    Links,
    /// With the calls that were cut before.
    Callers(u64),
    /// Everything goes back to the other build.
    Build,
    /// Messages keep their order again.
    Reorder(reorder::Order),
    /// To the library that is preloaded.
    Order(Order),
    /// Nodes of which an fsync failed; whatever it is that they do then, they are started again, by this seed without what
    /// they had not synced.
    Failing(Order, u64),
    /// Nodes with a flipped bit.
    Damaged(Vec<usize>),
}

/// What has been done so far.
#[derive(Debug, Default)]
struct Done {
    open: BTreeMap<usize, (Nemesis, Undo)>,
    paused: BTreeSet<usize>,
    /// Faults that took effect, by nemesis.
    injected: BTreeMap<&'static str, usize>,
    failures: Vec<String>,
}

/// Makes the faults of a run.
#[derive(Debug)]
pub struct Director {
    pub(crate) recorder: Recorder,
    /// For `upgrade`.
    other_binary: Option<PathBuf>,
    /// Whether leaders are killed or paused in the middle of a transaction.
    interrupts_transactions: bool,
    done: Mutex<Done>,
    /// Held by what goes through all nodes.
    in_turn: tokio::sync::Mutex<()>,
}

impl Director {
    pub fn new(recorder: Recorder, other_binary: Option<PathBuf>, interrupts_transactions: bool) -> Self {
        Self {
            recorder,
            other_binary,
            interrupts_transactions,
            done: Mutex::default(),
            in_turn: tokio::sync::Mutex::default(),
        }
    }

    fn done<T>(&self, work: impl FnOnce(&mut Done) -> T) -> T {
        work(&mut self.done.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Faults that took effect.
    pub fn injected(&self) -> usize {
        self.done(|done| done.injected.values().sum())
    }

    /// Faults of one nemesis that took effect.
    pub fn injected_by(&self, nemesis: Nemesis) -> usize {
        self.done(|done| done.injected.get(nemesis.name()).copied().unwrap_or(0))
    }

    /// Why others did not.
    pub fn failures(&self) -> Vec<String> {
        self.done(|done| done.failures.clone())
    }

    /// Carries out the schedule, and waits for the end of the run.
    ///
    /// # Errors
    /// What the cluster should have survived: a node or router that does not start again.
    pub async fn run(&self, cluster: &mut Cluster, events: &[Event], length: Duration) -> anyhow::Result<()> {
        let (mut field, started) = (Field::new(cluster), Instant::now());
        let lanes: BTreeSet<usize> = events.iter().map(|event| event.lane).collect();
        field.faults_overlap = lanes.len() > 1;
        let lanes = lanes.into_iter().map(|lane| {
            let events: Vec<&Event> = events.iter().filter(|event| event.lane == lane).collect();
            self.run_lane(&field, events, started, length)
        });
        let faults = async {
            try_join_all(lanes).await?;
            tokio::time::sleep_until((started + length).into()).await;
            Ok(())
        };
        self.supervised(&field, faults).await
    }

    /// Does `work`; meanwhile nodes that a fault of before has ended are started again.
    async fn supervised(
        &self,
        field: &Field<'_>,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let supervise = async {
            loop {
                tokio::time::sleep(SUPERVISE_EVERY).await;
                if let Err(error) = self.restart_ended(field).await {
                    return error;
                }
            }
        };
        tokio::select! {
            done = work => done,
            error = supervise => Err(error),
        }
    }

    /// Starts nodes again that a fault of before has ended; whether there were any.
    ///
    /// # Errors
    /// The end of a node or router that nothing entitled to it.
    async fn restart_ended(&self, field: &Field<'_>) -> anyhow::Result<bool> {
        field.with(Cluster::ends_are_explained)?;
        let again = restart_excused(field, &self.ordered()).await?;
        if !again.is_empty() {
            self.record("started again", json!({"met": again}), None);
        }
        Ok(!again.is_empty())
    }

    /// Nodes under a fault that may end them, and that would end them again.
    fn ordered(&self) -> BTreeSet<usize> {
        self.done(|done| {
            let orders = done.open.values().filter_map(|(_, undo)| match undo {
                Undo::Order(order) | Undo::Failing(order, _) => Some(order.nodes()),
                _ => None,
            });
            orders.flatten().collect()
        })
    }

    /// One nemesis' part of the schedule.
    async fn run_lane(
        &self,
        field: &Field<'_>,
        events: Vec<&Event>,
        started: Instant,
        length: Duration,
    ) -> anyhow::Result<()> {
        for event in events {
            tokio::time::sleep_until((started + event.at.min(length)).into()).await;
            match event.phase {
                // Behind the schedule: what ends a fault counts, what begins one comes too late.
                Phase::Begin if started.elapsed() > length => {}
                Phase::Begin => Box::pin(self.begin(field, event)).await?,
                Phase::End => Box::pin(self.end(field, event.fault)).await?,
            }
        }
        Ok(())
    }

    fn record(&self, f: &str, value: Value, error: Option<String>) {
        self.recorder.end(NEMESIS, Kind::Info, f, "", value, error);
    }

    async fn begin(&self, field: &Field<'_>, event: &Event) -> anyhow::Result<()> {
        let (name, fault) = (event.nemesis.name(), event.fault);
        let long = event.nemesis.takes_time();
        if long {
            self.record(name, json!({"phase": "start", "fault": fault}), None);
        }
        let phase = match (long, event.nemesis.ends_by_itself()) {
            (_, true) => "end",
            (true, false) => "done",
            (false, false) => "start",
        };
        match Box::pin(self.inject(field, event)).await {
            Ok((undo, met)) => {
                self.done(|done| {
                    *done.injected.entry(name).or_default() += 1;
                    if let Some(undo) = undo {
                        done.open.insert(fault, (event.nemesis, undo));
                    }
                });
                self.record(name, json!({"phase": phase, "fault": fault, "met": met}), None);
                Ok(())
            }
            Err(error) => {
                let told = format!("{error:#}");
                if !error.is::<ProductFailure>() {
                    self.done(|done| done.failures.push(format!("{name}: {told}")));
                }
                let phase = if long { phase } else { "failed" };
                self.record(name, json!({"phase": phase, "fault": fault}), Some(told));
                if error.is::<ProductFailure>() { Err(error.context(name)) } else { Ok(()) }
            }
        }
    }

    async fn end(&self, field: &Field<'_>, fault: usize) -> anyhow::Result<()> {
        let Some((nemesis, undo)) = self.done(|done| done.open.remove(&fault)) else { return Ok(()) };
        let mut ended = json!({"phase": "end", "fault": fault});
        let met = |met: Value| json!({"phase": "end", "fault": fault, "met": met});
        match undo {
            Undo::Launch(nodes) => {
                for node in nodes {
                    launch(field, node).await?;
                }
            }
            Undo::Resume(node) => self.resume(field, node)?,
            Undo::LaunchRouter(at) => launch_router(field, at).await?,
            Undo::LaunchZone(killed) => zones::restore(field, killed).await?,
            Undo::Links => {
                let effects: u64 =
                    field.with(|cluster| cluster.links.iter().map(|links| links.clear(fault)).sum());
                self.took_effect(nemesis, effects);
                ended = met(json!({"times": effects}));
            }
            Undo::Callers(before) => {
                let cuts = field.with(|cluster| {
                    let callers = cluster.callers.as_ref();
                    callers
                        .inspect(|callers| callers.clear(fault))
                        .map_or(0, crate::fault::callers::Callers::cuts)
                });
                self.took_effect(nemesis, cuts - before);
                ended = met(json!({"callsCut": cuts - before}));
            }
            Undo::Build => {
                let _in_turn = self.in_turn.lock().await;
                roll_back(field, self.other_binary.as_deref().context("there is no other build")?).await?;
            }
            Undo::Reorder(order) => {
                let overtaken = reorder::end(field, &order).await?;
                self.took_effect(nemesis, overtaken);
                ended = met(json!({"overtaken": overtaken}));
            }
            Undo::Order(order) => {
                let effects = field.with(|cluster| order.take_back(cluster))?;
                self.took_effect(nemesis, effects.values().sum());
                let again = restart_excused(field, &self.ordered()).await?;
                ended = met(json!({"times": effects, "startedAgain": again}));
            }
            Undo::Failing(order, seed) => {
                let effects = field.with(|cluster| order.take_back(cluster))?;
                self.took_effect(nemesis, effects.values().sum());
                ended = met(machine::after_failed_syncs(field, &order.nodes(), seed).await?);
            }
            Undo::Damaged(nodes) => damage::restart(field, &nodes).await?,
        }
        self.record(nemesis.name(), ended, None);
        Ok(())
    }

    /// An order that nothing was done upon was no fault.
    fn took_effect(&self, nemesis: Nemesis, effects: u64) {
        if effects == 0 {
            self.done(|done| {
                let injected = done.injected.entry(nemesis.name()).or_default();
                *injected = injected.saturating_sub(1);
                done.failures.push(format!("{}: the fault had no effect", nemesis.name()));
            });
        }
    }

    /// Undoes everything, and waits until the cluster is whole.
    ///
    /// # Errors
    /// What does not start again or does not become whole.
    pub async fn heal(&self, cluster: &mut Cluster) -> anyhow::Result<()> {
        let field = Field::new(cluster);
        for fault in self.done(|done| done.open.keys().copied().collect::<Vec<_>>()) {
            Box::pin(self.end(&field, fault)).await?;
        }
        field.with(|cluster| {
            cluster.links.iter().for_each(borough_launch::proxy::Links::heal);
            cluster.callers.iter().for_each(crate::fault::callers::Callers::heal);
        });
        self.record("heal", json!({"phase": "start"}), None);
        for node in 0..field.with(|cluster| cluster.nodes.len()) {
            launch(&field, node).await?;
        }
        self.supervised(&field, resharding::finish(&field)).await.context("finish splits and merges")?;
        self.supervised(&field, membership::finish(&field)).await.context("finish drains")?;
        self.supervised(&field, conversion::finish(&field)).await.context("finish conversions and purges")?;
        self.supervised(&field, Box::pin(resharding::finish_automatic(&field))).await?;
        self.wait_whole(cluster).await?;
        self.record("heal", json!({"phase": "end"}), None);
        Ok(())
    }

    /// Splits a shard, merges two and replaces a node of the healed cluster.
    ///
    /// # Errors
    /// When one of these does not succeed.
    pub async fn reshape(&self, cluster: &mut Cluster, seed: u64) -> anyhow::Result<()> {
        let field = Field::new(cluster);
        self.supervised(&field, Box::pin(reshape::run(&field, &self.recorder, seed))).await?;
        self.supervised(&field, Box::pin(resharding::finish_automatic(&field))).await?;
        self.wait_whole(cluster).await
    }

    /// Waits until all is whole. What a fault has done to a node may end it only now.
    async fn wait_whole(&self, cluster: &mut Cluster) -> anyhow::Result<()> {
        let started = Instant::now();
        while let Err(error) = cluster.wait_whole(LOOK_LIMIT).await {
            let again = self.restart_ended(&Field::new(cluster)).await?;
            if !again && started.elapsed() > HEAL_LIMIT {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Starts nodes again that a fault has ended after all was healed, and waits until all is whole; whether there were any.
    ///
    /// # Errors
    /// As [`Self::heal`].
    pub async fn revive(&self, cluster: &mut Cluster) -> anyhow::Result<bool> {
        let again = self.restart_ended(&Field::new(cluster)).await?;
        if again {
            self.wait_whole(cluster).await?;
        }
        Ok(again)
    }

    fn resume(&self, field: &Field<'_>, at: usize) -> anyhow::Result<()> {
        self.done(|done| done.paused.remove(&at));
        field.with(|cluster| {
            let node = cluster.nodes.get_mut(at).context("no such node")?;
            // Killed meanwhile by another fault, or ended by one after a new start.
            if !node.running() || node.process()?.ended()?.is_some() {
                return Ok(());
            }
            node.signal(Signal::SIGCONT)
        })
    }

    /// Nodes that run and are not paused.
    fn awake(&self, field: &Field<'_>) -> Vec<usize> {
        let running = field.running();
        self.done(|done| running.into_iter().filter(|at| !done.paused.contains(at)).collect())
    }

    /// The same once there are any: another fault may have all of them for a moment.
    async fn some_awake(&self, field: &Field<'_>) -> anyhow::Result<Vec<usize>> {
        until(STATUS_LIMIT, "a node that is running and not paused", || async {
            let awake = self.awake(field);
            ensure!(!awake.is_empty(), "none is");
            Ok(awake)
        })
        .await
    }

    async fn inject(&self, field: &Field<'_>, event: &Event) -> anyhow::Result<(Option<Undo>, Value)> {
        let mut rng = StdRng::seed_from_u64(event.pick);
        let killed = |nodes: Vec<usize>| kill(field, &nodes).map(|met| (Some(Undo::Launch(nodes)), met));
        match event.nemesis {
            Nemesis::None | Nemesis::Mix => anyhow::bail!("this nemesis has no fault of its own"),
            Nemesis::KillMinority => {
                let members = field.with(|cluster| cluster.nodes.iter().filter(|node| !node.retired).count());
                let count = members.saturating_sub(1) / 2;
                killed(choose(&mut rng, &self.some_awake(field).await?, count.max(1))?)
            }
            Nemesis::KillAll => killed(self.some_awake(field).await?),
            Nemesis::KillLeader => killed(vec![self.coordinator(field, &mut rng).await?.0]),
            Nemesis::KillMeta => {
                killed(vec![until(STATUS_LIMIT, "a meta leader", || field.meta_leader()).await?])
            }
            Nemesis::KillRouter => {
                let at = kill_router(field, &mut rng)?;
                Ok((Some(Undo::LaunchRouter(at)), json!(format!("router-{}", at + 1))))
            }
            Nemesis::Pause => {
                let node = choose(&mut rng, &self.some_awake(field).await?, 1)?;
                self.pause(field, *node.first().context("no node")?, false)
            }
            Nemesis::PauseLeader => {
                let (leader, stopped) = self.coordinator(field, &mut rng).await?;
                self.pause(field, leader, stopped)
            }
            Nemesis::PartitionMajority
            | Nemesis::PartitionMinority
            | Nemesis::PartitionOneWay
            | Nemesis::PartitionRing
            | Nemesis::PartitionBridge
            | Nemesis::LinkDelay
            | Nemesis::LinkLoss => field.with(|cluster| {
                let (rules, met) = partitions::rules(event.nemesis, cluster, &mut rng)?;
                cluster.links.as_ref().context("links have no proxies")?.set(event.fault, rules);
                Ok((Some(Undo::Links), met))
            }),
            Nemesis::LinkReorder => {
                let (order, met) = reorder::begin(field, &self.some_awake(field).await?, &mut rng).await?;
                Ok((Some(Undo::Reorder(order)), met))
            }
            Nemesis::CutCallers => {
                let share = rng.random_range(0.02..0.25);
                field.with(|cluster| {
                    let callers = cluster.callers.as_ref().context("callers have no proxies")?;
                    callers.set(event.fault, share);
                    Ok((Some(Undo::Callers(callers.cuts())), json!({"ofCalls": share})))
                })
            }
            Nemesis::Membership => {
                let _in_turn = self.in_turn.lock().await;
                let met = membership::replace_one(field, &self.some_awake(field).await?, &mut rng).await?;
                Ok((None, met))
            }
            Nemesis::RollingRestart => {
                let _in_turn = self.in_turn.lock().await;
                let met = roll(field, &self.some_awake(field).await?).await?;
                Ok((None, met))
            }
            Nemesis::CopiedDirectory => Ok((None, copies::start_copies(field, event.fault, &mut rng).await?)),
            Nemesis::RouterLinks => Ok((None, router_links::cut(field, event.fault, &mut rng).await?)),
            Nemesis::PartitionDefinitions => {
                Ok((None, super::definitions::change(field, event.fault).await?))
            }
            Nemesis::Zones => {
                let zone = rng.random_range(0..zones::NAMES.len());
                if rng.random_bool(0.5) {
                    return Ok((Some(Undo::Links), zones::isolate(field, event.fault, zone)?));
                }
                let (killed, met) = zones::kill(field, &self.some_awake(field).await?, zone)?;
                Ok((Some(Undo::LaunchZone(killed)), met))
            }
            Nemesis::Split | Nemesis::Reshard => {
                Ok((None, resharding::series(field, event.nemesis == Nemesis::Reshard, &mut rng).await?))
            }
            Nemesis::Convert => Ok((None, conversion::convert(field, &mut rng).await?)),
            Nemesis::Purge => Ok((None, Box::pin(purge::run(field, &mut rng)).await?)),
            Nemesis::WrongClock => {
                let leader = self.leader(field, &mut rng).await?;
                Ok((None, Box::pin(wrong_clock::run(field, leader, &self.awake(field), &mut rng)).await?))
            }
            Nemesis::NewAddresses => {
                let _in_turn = self.in_turn.lock().await;
                Ok((None, addresses::change(field, event.fault, &mut rng).await?))
            }
            Nemesis::Upgrade => {
                let _in_turn = self.in_turn.lock().await;
                // Before it begins: what is done in part must be undone as well.
                self.done(|done| done.open.insert(event.fault, (event.nemesis, Undo::Build)));
                let awake = self.some_awake(field).await?;
                let nodes = choose(&mut rng, &awake, awake.len())?;
                let met = roll(field, &nodes).await?;
                Ok((Some(Undo::Build), met))
            }
            Nemesis::DiskFull
            | Nemesis::SlowFsync
            | Nemesis::FailingFsync
            | Nemesis::PowerLoss
            | Nemesis::PowerLossAll
            | Nemesis::BitFlip
            | Nemesis::ClockJump
            | Nemesis::ClockDrift => self.inject_into_machine(field, event.nemesis, &mut rng).await,
        }
    }

    /// Faults of disk and clocks.
    async fn inject_into_machine(
        &self,
        field: &Field<'_>,
        nemesis: Nemesis,
        rng: &mut StdRng,
    ) -> anyhow::Result<(Option<Undo>, Value)> {
        if nemesis == Nemesis::BitFlip {
            damage::repaired(field).await?;
            let (nodes, met) = damage::flip(field, &self.some_awake(field).await?, rng).await?;
            return Ok((Some(Undo::Damaged(nodes)), met));
        }
        let awake = self.some_awake(field).await?;
        if matches!(nemesis, Nemesis::PowerLoss | Nemesis::PowerLossAll) {
            let count = if nemesis == Nemesis::PowerLoss { 1 } else { awake.len() };
            let nodes = choose(rng, &awake, count)?;
            let met = field.with(|cluster| machine::lose_power(cluster, &nodes, rng))?;
            return Ok((Some(Undo::Launch(nodes)), met));
        }
        let (order, met) = field.with(|cluster| machine::order(nemesis, cluster, &awake, rng))?;
        let failing = nemesis == Nemesis::FailingFsync;
        let undo = if failing { Undo::Failing(order, rng.random()) } else { Undo::Order(order) };
        Ok((Some(undo), met))
    }

    /// The leader of a random shard, as long as it is awake.
    async fn leader(&self, field: &Field<'_>, rng: &mut StdRng) -> anyhow::Result<usize> {
        let pick: usize = rng.random_range(0..usize::MAX);
        until(STATUS_LIMIT, "a leader", || async {
            let status = field.status().await?;
            let leaders: Vec<u64> = status.shards.iter().filter_map(|shard| shard.leader).collect();
            let leader = leaders.get(pick % leaders.len().max(1)).context("no shard has a leader")?;
            let at = field.position(*leader)?;
            ensure!(self.awake(field).contains(&at), "node {leader} is already stopped or paused");
            Ok(at)
        })
        .await
    }

    /// A leader, and whether it has stopped itself just before or after committing a transaction.
    async fn coordinator(&self, field: &Field<'_>, rng: &mut StdRng) -> anyhow::Result<(usize, bool)> {
        let attempts = if self.interrupts_transactions { BREAKPOINT_ATTEMPTS } else { 0 };
        for _ in 0..attempts {
            let at = self.leader(field, rng).await?;
            let point = if rng.random_bool(0.5) { "prepared" } else { "committed" };
            let breakpoint = field
                .with(|cluster| Breakpoint::set(cluster.nodes.get(at).context("no such node")?, point))?;
            if breakpoint.hit_during(tokio::time::sleep(BREAKPOINT_LIMIT)).await {
                return Ok((at, true));
            }
        }
        Ok((self.leader(field, rng).await?, false))
    }

    fn pause(&self, field: &Field<'_>, at: usize, stopped: bool) -> anyhow::Result<(Option<Undo>, Value)> {
        let name = field.with(|cluster| {
            let node = cluster.nodes.get(at).context("no such node")?;
            // If this signal overtook its own, the node would stop again after resuming.
            if !stopped {
                node.signal(Signal::SIGSTOP)?;
            }
            anyhow::Ok(node.name().to_owned())
        })?;
        self.done(|done| done.paused.insert(at));
        Ok((Some(Undo::Resume(at)), json!(name)))
    }
}
