//! Straight to the shards' leaders: what a router does for a call, done here, with the same answers.
//!
//! Attempts, leaders and sessions against double writes are the forwarder's. A caller's idempotency key is
//! sent along; keys of the client's own are not made, because the sessions do their work at a fraction of the cost.

mod batch;
mod list;
mod ops;
mod query;
mod transact;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use borough_net::backoff::Backoff;
use borough_net::exchange::channel::ChannelSettings;
use borough_net::exchange::pool::{Caller, PoolSettings};
use borough_net::exchange::{Answer, ForwardError, ForwardSettings, Forwarder};
use borough_net::load::admission::sheds;
use borough_net::tls::{ClusterTls, ClusterTlsConfig, Credentials, Role};
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::rest::error::{Outcome, Problem, ProblemType};
use borough_proto::text::units;
use borough_proto::{ClusterMap, ShardId, wire};
use borough_query::writes::write;
use borough_query::writes::write::create::{self, Create};
use borough_query::writes::write::status::Named;
use borough_query::writes::{add, update};
use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::{Action, Call, Key, RawWritten, WriteRule};
use crate::builder::BuildError;
use crate::document::RawDoc;
use crate::error::{Error, Result};

/// How long a call waits for the map to name a collection that was perhaps made just now.
const NEW_COLLECTION: Duration = Duration::from_secs(1);
/// The pauses of a call that admission control holds back. Only the call's deadline limits them.
const OVERLOAD_PAUSES: Backoff = Backoff { first: Duration::from_millis(100), max: DEADLINE_MAX };

/// The nodes. The forwarder starts with the first call, within the caller's runtime.
pub(crate) struct Direct {
    seeds: Vec<String>,
    channel: ChannelSettings,
    tls: Option<Arc<Credentials>>,
    running: OnceLock<Running>,
}

struct Running {
    forwarder: Arc<Forwarder>,
    /// Ends the forwarder's tasks.
    _stop: DropGuard,
}

impl fmt::Debug for Direct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Direct").field("seeds", &self.seeds).finish_non_exhaustive()
    }
}

/// One call on its way: what it needs to know of the cluster, and its one deadline (I8).
struct Way<'a> {
    call: &'a Call,
    forwarder: &'a Forwarder,
    map: Arc<ClusterMap>,
    until: Instant,
}

impl Direct {
    pub fn new(
        seeds: Vec<String>,
        mut channel: ChannelSettings,
        tls: &ClusterTlsConfig,
    ) -> Result<Self, BuildError> {
        if seeds.is_empty() {
            return Err(BuildError::NowhereToGo);
        }
        for addr in &seeds {
            channel
                .endpoint(addr)
                .map_err(|error| BuildError::BadNode { addr: addr.clone(), reason: error.to_string() })?;
        }
        let tls = ClusterTls::enable(&mut channel, tls, Role::Client)
            .map_err(|error| BuildError::NodeTls { source: error.into() })?;
        Ok(Self { seeds, channel, tls, running: OnceLock::new() })
    }

    fn forwarder(&self) -> &Forwarder {
        let start = || {
            let stop = CancellationToken::new();
            let pool =
                PoolSettings { channel: self.channel, caller: Caller::Client, ..PoolSettings::default() };
            let settings = ForwardSettings { pool, ..ForwardSettings::default() };
            let forwarder = Forwarder::start(self.seeds.clone(), settings, &TaskTracker::new(), &stop);
            if let Some(tls) = self.tls.clone() {
                TaskTracker::new().spawn(stop.clone().run_until_cancelled_owned(tls.watch()));
            }
            Running { forwarder, _stop: stop.drop_guard() }
        };
        &self.running.get_or_init(start).forwarder
    }

    /// Sets out once there is a map.
    async fn way<'a>(&'a self, call: &'a Call) -> Result<Way<'a>> {
        self.way_to(call, None).await
    }

    /// [`Self::way`], which also holds the call back while the nodes of `id` are overloaded.
    async fn way_to<'a>(&'a self, call: &'a Call, id: Option<&str>) -> Result<Way<'a>> {
        let (forwarder, until) = (self.forwarder(), Instant::now() + call.deadline);
        if !forwarder.watch().reached(1, until).await {
            let detail = format!("timed out waiting for the cluster map from {}", self.seeds.join(", "));
            return Err(Error::refused(&call.operation, ProblemType::Unavailable, detail));
        }
        borough_proto::cluster::format::check_served(&forwarder.watch().map())
            .map_err(|detail| Error::refused(&call.operation, ProblemType::Unavailable, detail))?;
        let mut pauses = 0;
        while sheds(forwarder.shed_percent(id, call.max_stale.is_some())) {
            let pause = OVERLOAD_PAUSES.pause(pauses);
            if Instant::now() + pause * 2 >= until {
                let detail = "overloaded: requests wait longer than limits.queue-delay-max on a node";
                return Err(Error::refused(&call.operation, ProblemType::Overloaded, detail));
            }
            tokio::time::sleep(pause).await;
            pauses += 1;
        }
        Ok(Way { call, forwarder, map: forwarder.watch().map(), until })
    }

    pub async fn get(&self, call: &Call, key: &Key) -> Result<Option<RawDoc>> {
        let mut way = self.way_to(call, Some(&key.id)).await?;
        let collection = way.collection(&key.collection, key.sort.is_some()).await?;
        let shard = way.shard(&key.id)?;
        let keys =
            vec![wire::DocumentKey { collection: collection.id, id: key.id.clone(), sort: key.sort.clone() }];
        let answer = way.read(shard, keys).await?;
        let item = answer.body.items.into_iter().next();
        let hit = item.as_ref().map(|item| item.cache_hit);
        let Some(mut document) = item.and_then(|item| item.document) else { return Ok(None) };
        if call.stored {
            document.flags = 0;
        }
        Ok(Some(RawDoc { cache_hit: hit, ..ops::shown(document) }))
    }

    pub async fn write(
        &self,
        call: &Call,
        key: &Key,
        action: &Action,
        rule: &WriteRule,
    ) -> Result<RawWritten> {
        let mut way = self.way_to(call, Some(&key.id)).await?;
        let info = way.collection(&key.collection, key.sort.is_some()).await?;
        let unit =
            ops::write(key, action, rule).and_then(|write| write.into_unit(&info, call.key().as_ref()));
        let named = Named::new(&key.collection, &key.id, key.sort.as_deref());
        let mut unit = unit.map_err(|problem| call.refused(problem))?;
        if rule.minimal {
            write::omit_documents(&way.map, &mut unit);
        }
        way.write_document(unit, named).await
    }

    pub async fn create(
        &self,
        call: &Call,
        collection: &str,
        body: &Bytes,
        ttl: Option<&str>,
    ) -> Result<RawWritten> {
        let refused = |problem: Problem| call.refused(problem);
        let mut way = self.way(call).await?;
        let info = way.any_collection(collection).await?;
        let create = Create::new(&info, body, None, || uuid::Uuid::now_v7().to_string()).map_err(refused)?;
        let planned = write::ttl(ttl).and_then(|ttl_ms| create.unit(ttl_ms, call.key().as_ref()));
        let (mut unit, claim) = planned.map_err(refused)?;
        if let Some((id, unit)) = create.with_claim(&way.map, &unit, call.key().as_ref()) {
            let reply = way.write_one(unit).await?.ops.pop().unwrap_or_default();
            if !create::must_claim(&reply) {
                let written = way.written(&reply, Named::new(collection, &id, None));
                return Ok(RawWritten { id: Some(id), ..written.map_err(Error::of_if_absent)? });
            }
        }
        let id = match way.claim(info.id, claim).await? {
            Some(note) => create::resume(&mut unit, note).map_err(refused)?,
            None => create.id().to_owned(),
        };
        let written = way.write_document(unit, Named::new(collection, &id, None)).await;
        Ok(RawWritten { id: Some(id), ..written.map_err(Error::of_if_absent)? })
    }
}

impl Way<'_> {
    async fn write_document(&self, unit: wire::Unit, named: Named<'_>) -> Result<RawWritten> {
        update::check_conditions(&self.map, &unit.ops).map_err(|problem| self.call.refused(problem))?;
        let added = unit.ops.first().map(add::fields).unwrap_or_default();
        let reply = self.write_one(unit).await?.ops.pop().unwrap_or_default();
        let mut named = named;
        named.added = &added;
        self.written(&reply, named)
    }

    fn written(&self, reply: &wire::OpReply, named: Named<'_>) -> Result<RawWritten> {
        named.status(reply, &self.forwarder.watch().map()).map_err(|refused| self.call.refused(refused))?;
        Ok(ops::written(reply, named.id, named.sort))
    }

    /// Claims the caller's key for a request whose body decides the shards. Returns the note of the first claim.
    async fn claim(&self, collection: u32, claim: Option<wire::Idempotency>) -> Result<Option<Bytes>> {
        let Some(key) = claim else { return Ok(None) };
        let claimed = self.forwarder.claim(self.shard(&key.key)?, collection, key, self.until).await;
        let mut reply = self.seen(claimed)?.body;
        match Named::new("", "", None).status(&reply.ops.pop().unwrap_or_default(), &self.map) {
            Ok(_) => Ok(reply.note),
            Err(refused) => Err(self.call.refused(refused.problem.with_outcome(Outcome::NotApplied))),
        }
    }

    /// The collection of that name. One that the map does not know may be new: the map is asked for once more, and
    /// waited for, since the next news may be of something else.
    async fn any_collection(&mut self, name: &str) -> Result<Arc<wire::CollectionInfo>> {
        if self.map.collection(name).is_none() {
            let watch = self.forwarder.watch();
            watch.refresh();
            let patience = self.until.min(Instant::now() + NEW_COLLECTION);
            while self.map.collection(name).is_none() && watch.reached(self.map.epoch() + 1, patience).await {
                self.map = watch.map();
            }
        }
        write::collection(&self.map, name).cloned().map_err(|problem| self.call.refused(problem))
    }

    /// The collection, which must be sorted exactly if the call has a sort key.
    async fn collection(&mut self, name: &str, sorted: bool) -> Result<Arc<wire::CollectionInfo>> {
        let info = self.any_collection(name).await?;
        write::check_sort(&info, sorted.then_some("")).map_err(|problem| self.call.refused(problem))?;
        Ok(info)
    }

    fn shard(&self, id: &str) -> Result<ShardId> {
        write::shard_of(&self.map, id).map_err(|problem| self.call.refused(problem))
    }

    /// How fresh a read of `shard` has to be: `None` is linearizable.
    fn freshness(&self, shard: ShardId) -> Option<wire::Freshness> {
        let min_index =
            match self.call.session.as_ref().and_then(|session| session.seen(self.map.cluster_id())) {
                // `None`: the session saw more shards than a token can name.
                Some(seen) => Some(seen.min_index_in(&self.map, shard)?).filter(|&index| index > 0),
                None => None,
            };
        let max_stale_ms = self.call.max_stale.map(units::millis_u32);
        // A session that never saw the shard says nothing about it: without leave to be stale the read is linearizable.
        (max_stale_ms.is_some() || min_index.is_some()).then_some(wire::Freshness { max_stale_ms, min_index })
    }

    async fn read(&self, shard: ShardId, keys: Vec<wire::DocumentKey>) -> Result<Answer<wire::ReadReply>> {
        let read = wire::Read { keys, freshness: self.freshness(shard), ..Default::default() };
        self.seen(self.forwarder.read(shard, read, self.until).await)
    }

    /// Reads of several shards at once; `keys` are those of the shard in a place of `shards`, and the results are in the
    /// order of `shards`.
    async fn read_many(
        &self,
        shards: &[ShardId],
        keys: impl Fn(usize) -> Vec<wire::DocumentKey> + Send + Sync,
    ) -> Vec<Result<Answer<wire::ReadReply>>> {
        // Once: what the session sees meanwhile must not make a read that is sent again a weaker one.
        let shards: Vec<_> = shards.iter().map(|&shard| (shard, self.freshness(shard))).collect();
        let answers = self.forwarder.read_many(&shards, keys, self.until).await;
        answers.into_iter().map(|answer| self.seen(answer)).collect()
    }

    async fn scan(&self, shard: ShardId, scan: wire::Scan) -> Result<Answer<wire::ScanReply>> {
        let scan = wire::Scan { freshness: self.freshness(shard), ..scan };
        self.seen(self.forwarder.scan(shard, scan, self.until).await)
    }

    async fn write(&self, shard: ShardId, units: Vec<wire::Unit>) -> Result<Answer<wire::CommandReply>> {
        let answer = self.seen(self.forwarder.write(shard, units, self.until).await)?;
        if let Some(session) = &self.call.session {
            let participants = answer.body.units.iter().flat_map(|unit| &unit.participants);
            session.observe(self.map.cluster_id(), participants.map(|one| (ShardId(one.shard), one.entry)));
        }
        Ok(answer)
    }

    async fn write_one(&self, unit: wire::Unit) -> Result<wire::UnitReply> {
        let shard = self.shard(unit.ops.first().map_or("", |op| &op.id))?;
        let answer = self.write(shard, vec![unit]).await?;
        answer.body.units.into_iter().next().ok_or_else(|| self.misanswered())
    }

    /// Takes an answer into the session, and turns a failure into the error that a router's answer would be.
    fn seen<T>(&self, answer: Result<Answer<T>, ForwardError>) -> Result<Answer<T>> {
        let answer = answer.map_err(|error| self.failed(error))?;
        if let Some(session) = &self.call.session {
            session.observe(self.map.cluster_id(), answer.seen());
        }
        Ok(answer)
    }

    fn failed(&self, error: ForwardError) -> Error {
        let problem = Problem::new(error.kind(), error.detail).with_outcome(error.outcome);
        let mut refusal = self.call.refusal(problem.into());
        refusal.retry_after = error.retry_after.or(refusal.retry_after);
        Error::from_refusal(refusal)
    }

    /// A node answered something else than was asked.
    fn misanswered(&self) -> Error {
        let problem = Problem::new(ProblemType::Internal, "the node's response does not match the request");
        self.call.refused(problem.with_outcome(Outcome::Unknown))
    }
}
