//! Plays a [`Scene`]: deposes a leader behind its back, writes at its successor, and then reads at the old leader.
//!
//! Elections take 100 ms here, plus 120 ms for each voter before the candidate. So a successor is there well within a
//! lease of 450 ms, unless promises hold it back. With the default timeouts, Raft's own wait would hide most defects.

use std::sync::Arc;

use anyhow::{Context as _, bail};
use borough_proto::{ClusterMap, GroupId, NodeId, ShardId, wire};

use super::Cluster;
use crate::host::FROZEN;
use crate::load::{self, COLLECTION};
use crate::network::{self, HostId, TICK_NS};
use crate::probe::{self, Document};
use crate::schedule::{DRIFT_MAX, Fault, Scene};
use crate::{system, vouchers};

/// Each take has another leader than the last, and so other candidates.
const TAKES: usize = 3;
/// For restarted nodes to be admitted, and broken streams to be opened again.
const RECOVER_MS: u64 = 1500;
/// For the leases and promises of the last take to end.
const QUIET_MS: u64 = 600;
const ELECTION_MAX_NS: u64 = 30_000_000_000;
/// A transfer that takes longer has waited for a promise.
const TRANSFER_MAX_NS: u64 = 300_000_000;
/// Above every term of the meta group, whose leader the scenes stand in for.
const META_TERM: u64 = 1 << 40;

/// The cluster at the beginning of a take.
struct Cast {
    map: Arc<ClusterMap>,
    shard: wire::ShardInfo,
    document: Document,
    leader: HostId,
    /// In the order of their replicas, which is the order in which they campaign.
    followers: Vec<HostId>,
}

impl Cast {
    fn replica(&self, host: HostId) -> anyhow::Result<wire::ReplicaInfo> {
        let found = self.shard.replicas.iter().find(|replica| host_of(&self.map, replica) == Some(host));
        found.copied().with_context(|| format!("h{host} has no replica"))
    }

    /// The replicas in the ring of node ids, from the leader on. It asks the next ones for their promises.
    fn ring(&self) -> anyhow::Result<Vec<wire::ReplicaInfo>> {
        let leader = self.replica(self.leader)?;
        let mut ring = self.shard.replicas.clone();
        ring.sort_by_key(|replica| replica.node.wrapping_sub(leader.node));
        Ok(ring)
    }

    /// An order of the meta leader that changes nothing yet.
    fn order(&self) -> wire::ReconfigureRequest {
        let group = GroupId::from(ShardId(self.shard.id)).get();
        wire::ReconfigureRequest { group, epoch: self.shard.epoch, term: META_TERM, ..Default::default() }
    }
}

fn host_of(map: &ClusterMap, replica: &wire::ReplicaInfo) -> Option<HostId> {
    network::host_at(&map.node(NodeId(replica.node))?.addr)
}

/// Breaks the streams between the two sides. Nothing waits for a timeout then, and the clients still reach both.
fn cut(side: &[HostId], others: &[HostId]) {
    for &one in side {
        for &other in others {
            network::refuse(one, other);
            network::refuse(other, one);
        }
    }
}

impl Cluster {
    /// Plays the takes of `scene`, until one shows a violation.
    pub(super) fn play(&mut self, scene: Scene) -> anyhow::Result<()> {
        let map = self.grown()?;
        let takes = if scene.hosts() == 3 { TAKES } else { 1 };
        for take in 1..=takes {
            let cast = self.cast(&map)?;
            let is_shown = match scene {
                Scene::Isolation => self.isolation(&cast)?,
                Scene::Restart => self.restart(&cast, take == takes)?,
                Scene::Transfer => self.transfer(&cast)?,
                Scene::Freeze => self.freeze(&cast)?,
                Scene::Members => self.members(&cast)?,
                Scene::Vouch => self.vouch(&cast)?,
                Scene::Minority => self.minority(&cast)?,
            };
            self.shown += usize::from(is_shown);
            if !self.violations.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Shown if the lease has served a read that no voter could have confirmed.
    fn isolation(&mut self, cast: &Cast) -> anyhow::Result<bool> {
        self.ask(cast.leader, [cast.document.read()])?;
        cut(&[cast.leader], &cast.followers);
        let [alone] = self.ask(cast.leader, [cast.document.read()])?;
        self.depose(cast, &cast.followers)?;
        Ok(alone.is_some())
    }

    /// Shown if the voter that restarts had given a lease.
    fn restart(&mut self, cast: &Cast, turns_leases_off: bool) -> anyhow::Result<bool> {
        let ring: Vec<_> = cast.ring()?.iter().filter_map(|replica| host_of(&cast.map, replica)).collect();
        let &[_, voter, candidate] = ring.as_slice() else { bail!("the scene needs three voters") };
        cut(&[cast.leader], &[candidate]);
        self.ask(cast.leader, [cast.document.read()])?;
        // A starting node probes its own address, and a real port would be closed then.
        cut(&[cast.leader, voter], &[voter]);
        self.suffer(Fault::Kill(voter, 0))?;
        if turns_leases_off {
            self.hosts.get_mut(&voter).context("no such host")?.config.raft.lease_reads = false;
        }
        self.suffer(Fault::Start(voter))?;
        let [alone] = self.ask(cast.leader, [cast.document.read()])?;
        self.depose(cast, &cast.followers)?;
        Ok(alone.is_some())
    }

    /// Shown if the transfer has overridden the promises.
    fn transfer(&mut self, cast: &Cast) -> anyhow::Result<bool> {
        let successor = cast.replica(*cast.followers.first().context("no follower")?)?;
        self.ask(cast.leader, [cast.document.read()])?;
        // The transfer still leaves, but the successor's request for a vote never arrives.
        cast.followers.iter().for_each(|&follower| network::block(follower, cast.leader));
        let begun = system::now_ns();
        let order = wire::ReconfigureRequest { leader: successor.id, ..cast.order() };
        let is_done = self.wait(load::reconfigure(cast.leader, order))?;
        let (_, written) = self.write_at(&cast.followers, cast.document)?;
        let took = system::now_ns() - begun;
        self.check_reads(cast, written)?;
        Ok(is_done && took < TRANSFER_MAX_NS)
    }

    /// Shown if a caller's read was stale, as the manual says it may be. No other read may be.
    fn freeze(&mut self, cast: &Cast) -> anyhow::Result<bool> {
        let document = cast.document;
        self.ask(cast.leader, [document.read()])?;
        cut(&[cast.leader], &cast.followers);
        self.suffer(Fault::Drift(cast.leader, FROZEN))?;
        let (_, written) = self.write_at(&cast.followers, document)?;
        self.suffer(Fault::Drift(cast.leader, 0))?;
        let [caller, claim, feed] =
            self.ask(cast.leader, [document.read(), document.read_for_claim(), document.scan(true)])?;
        self.check("the read for a claim", claim, written);
        self.check("the scan for a feed", feed, written);
        Ok(caller.is_some_and(|version| version < written))
    }

    /// Shown if the voters that gave the lease were removed.
    fn members(&mut self, cast: &Cast) -> anyhow::Result<bool> {
        let leader = cast.replica(cast.leader)?;
        let mut voters: Vec<_> = cast.ring()?.into_iter().skip(3).collect();
        let remaining: Vec<_> = voters.iter().filter_map(|replica| host_of(&cast.map, replica)).collect();
        voters.push(leader);
        self.ask(cast.leader, [cast.document.read()])?;
        let order = wire::ReconfigureRequest { voters, ..cast.order() };
        let is_done = self.wait(load::reconfigure(cast.leader, order))?;
        cut(&[cast.leader], &cast.followers);
        self.depose(cast, &remaining)?;
        Ok(is_done)
    }

    /// Shown if vouches have served reads that no voter could have confirmed.
    fn vouch(&mut self, cast: &Cast) -> anyhow::Result<bool> {
        let (&[first, second], document) = (cast.followers.as_slice(), cast.document) else {
            bail!("the scene needs three voters")
        };
        let early = vouchers::vouched(first, document.read());
        let scan = vouchers::vouched(second, document.scan(false));
        cut(&[cast.leader], &cast.followers);
        let alone = self.ask(cast.leader, [early.clone(), scan])?;
        let (successor, written) = self.write_at(&cast.followers, document)?;
        let late = vouchers::vouched(if successor == first { second } else { first }, document.read());
        // The first read began before the write and was only slow, so it may miss the write.
        let [_, plain, late] = self.ask(cast.leader, [early, document.read(), late])?;
        self.check("a read beside a vouched one", plain, written);
        self.check("a read with a later vouch", late, written);
        Ok(alone.iter().all(Option::is_some))
    }

    /// Shown if the follower has still vouched for the old leader.
    fn minority(&mut self, cast: &Cast) -> anyhow::Result<bool> {
        let (&loyal, majority) = cast.followers.split_last().context("no follower")?;
        cut(&[cast.leader, loyal], majority);
        let (_, written) = self.write_at(majority, cast.document)?;
        let (read, leader) = (vouchers::vouched(loyal, cast.document.read()), cast.replica(cast.leader)?);
        let is_loyal = read.vouches.iter().any(|vouch| vouch.leader == leader.id);
        let [version] = self.ask(cast.leader, [read])?;
        self.check("a read with one vouch of five", version, written);
        Ok(is_loyal)
    }

    /// Waits for a write at one of `successors`, and reads at the old leader.
    fn depose(&mut self, cast: &Cast, successors: &[HostId]) -> anyhow::Result<()> {
        let (_, written) = self.write_at(successors, cast.document)?;
        self.check_reads(cast, written)
    }

    /// A node batches reads and serves scans one by one, so both are tried.
    fn check_reads(&mut self, cast: &Cast, written: u64) -> anyhow::Result<()> {
        let [read, scan] = self.ask(cast.leader, [cast.document.read(), cast.document.scan(false)])?;
        self.check("a read", read, written);
        self.check("a scan", scan, written);
        Ok(())
    }

    fn check(&mut self, what: &str, found: Option<u64>, written: u64) {
        if let Some(found) = found.filter(|&found| found < written) {
            self.violations.push(format!("stale: {what} found version {found} after {written} was written"));
        }
    }

    /// Waits until every host has a voter of the shard, and nothing is under way.
    fn grown(&mut self) -> anyhow::Result<Arc<ClusterMap>> {
        let (load, shared) = (self.schedule.load, Arc::clone(&self.shared));
        self.wait(async move {
            load::replicated(load).await;
            load::whole(load, &shared).await
        })
    }

    /// Ends the faults of the last take, and lets the leader's clock be as slow as allowed and the others' as fast.
    fn cast(&mut self, map: &Arc<ClusterMap>) -> anyhow::Result<Cast> {
        let shard = map.shards().first().context("no shard")?.clone();
        let collection = map.collection(COLLECTION).context("no collection")?.id;
        let document = Document { shard: shard.id, collection };
        let mut replicas = shard.replicas.clone();
        replicas.sort_by_key(|replica| replica.id);
        let mut followers: Vec<_> = replicas.iter().filter_map(|replica| host_of(map, replica)).collect();
        self.suffer(Fault::Heal)?;
        self.tick_until(RECOVER_MS * TICK_NS, |_| false)?;
        let (leader, _) = self.write_at(&followers, document)?;
        followers.retain(|&host| host != leader);
        self.suffer(Fault::Drift(leader, -DRIFT_MAX))?;
        for &follower in &followers {
            self.suffer(Fault::Drift(follower, DRIFT_MAX))?;
        }
        self.tick_until(QUIET_MS * TICK_NS, |_| false)?;
        Ok(Cast { map: Arc::clone(map), shard, document, leader, followers })
    }

    /// Tries `hosts` in turn until one acknowledges a write. Returns that host and the new version.
    fn write_at(&mut self, hosts: &[HostId], document: Document) -> anyhow::Result<(HostId, u64)> {
        let end = system::now_ns() + ELECTION_MAX_NS;
        for &host in hosts.iter().cycle().take_while(|_| system::now_ns() < end) {
            if let [Some(version)] = self.ask(host, [document.write()])? {
                return Ok((host, version));
            }
        }
        bail!("none of the hosts {hosts:?} has acknowledged a write")
    }

    fn ask<const N: usize>(
        &mut self,
        host: HostId,
        requests: [wire::DataRequest; N],
    ) -> anyhow::Result<[Option<u64>; N]> {
        let versions = self.wait(probe::send(host, requests.into()))?;
        versions.try_into().ok().context("a request has no result")
    }
}
