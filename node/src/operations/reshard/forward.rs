//! Answers requests for a shard that was split or merged by passing them on to its successors.
//!
//! So no caller has to plan a request again, and callers that know nothing of splits see no error. A sealed shard never
//! changes, so any of its replicas can tell which writes it has applied. The others go on under a session that is derived
//! from the caller's, and the successors recognise their resends (I9).

use borough_net::exchange::{ForwardError, Forwarder, Why};
use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::ShardId;
use borough_proto::cluster::cluster_map::required_epoch;
use borough_proto::cluster::key::hash_id;
use borough_proto::limits::{PAGE_BYTES_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use borough_proto::wire::data_reply::Result as Answer;
use borough_proto::wire::data_request::Op;
use borough_proto::wire::subscription_call::Call;
use borough_proto::wire::{self, Fault, FaultCode, HashRange, Outcome};
use borough_state::reshard::Phase;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::base::fault::planted;
use crate::node::Node;
use crate::shard::Shard;
use crate::transactions::{fault_code, participant, unreadable};

/// One request for a replaced shard.
pub struct Forward<'a> {
    forwarder: &'a Forwarder,
    replica: Shard,
    source: &'a wire::ShardInfo,
    is_first: bool,
    /// Each with the hashes that it has taken over from the source, in order.
    successors: Vec<(ShardId, HashRange)>,
    deadline: Instant,
    seen: Mutex<Vec<wire::Participant>>,
}

fn mismatch() -> Fault {
    Fault::new(FaultCode::Internal, "a successor's response does not match the request")
}

impl<'a> Forward<'a> {
    /// # Errors
    /// Unless this node has a replica of `source` that has applied the seal.
    pub fn new(
        node: &'a Node,
        (reshard, source): (&wire::Reshard, &'a wire::ShardInfo),
        deadline: Instant,
    ) -> Result<Self, Fault> {
        let is_sealed = |replica: &Shard| {
            let header = replica.machine.header();
            header.reshard == reshard.id && header.phase() == Phase::Sealed
        };
        let replica = node.shard(ShardId(source.id)).filter(is_sealed);
        let replica =
            replica.ok_or_else(|| Fault::new(FaultCode::NotFresh, "the shard was split or merged"))?;
        let part = |to: &wire::ShardInfo| {
            Some((ShardId(to.id), HashRange::of_shard(to).intersect(HashRange::of_shard(source))?))
        };
        let successors = reshard.targets.iter().filter_map(part).collect();
        Ok(Self {
            forwarder: node.forwarder(),
            replica,
            source,
            is_first: reshard.sources.first() == Some(source),
            successors,
            deadline,
            seen: Mutex::default(),
        })
    }

    /// The answer, and what a session has seen of the successors with it. All reads are linearizable.
    ///
    /// # Errors
    /// A fault whose outcome says whether anything may have been applied.
    pub async fn serve(self, op: Op) -> Result<(Answer, Vec<wire::Participant>), Fault> {
        let answer = match op {
            Op::Read(read) => Answer::Read(self.read(read).await?),
            Op::Write(write) => Answer::Write(self.write(write.command.unwrap_or_default()).await?),
            Op::Scan(scan) => Answer::Scan(self.scan(scan).await?),
            Op::IndexScan(scan) if scan.select.is_some() || scan.moment.is_some() => {
                Answer::IndexScan(self.select(scan).await?)
            }
            Op::IndexScan(scan) if scan.count || scan.index == 0 => {
                Answer::IndexScan(self.count(scan).await?)
            }
            Op::IndexScan(scan) => Answer::IndexScan(self.index_scan(scan).await?),
            Op::Steps(steps) => Answer::Write(participant::answer_for_gone(&steps)),
            Op::Subscription(call) => Answer::Subscription(Box::new(self.subscription(call).await?)),
        };
        Ok((answer, self.seen.into_inner()))
    }

    async fn send(&self, shard: ShardId, op: Op) -> Result<Answer, Fault> {
        let answer = self.forwarder.pass_on(shard, op, self.deadline).await.map_err(fault)?;
        self.seen
            .lock()
            .extend(answer.seen().map(|(shard, entry)| wire::Participant { shard: shard.get(), entry }));
        Ok(answer.body)
    }

    /// Sends each successor the items that it has, and returns their results in the order of the items.
    async fn scatter<T: Clone, R>(
        &self,
        items: &[T],
        hash: impl Fn(&T) -> u64,
        request: impl Fn(Vec<T>) -> Op,
        mut results: impl FnMut(Answer) -> Result<Vec<R>, Fault>,
    ) -> Result<Vec<R>, Fault> {
        let own = HashRange::of_shard(self.source);
        if !items.iter().all(|item| own.contains(hash(item))) {
            return Err(Fault::new(
                FaultCode::WrongEpoch,
                "an id in the request does not belong to the shard",
            ));
        }
        let mut merged = Vec::with_capacity(items.len());
        for &(shard, hashes) in &self.successors {
            let part = items.iter().enumerate().filter(|(_, item)| hashes.contains(hash(item)));
            let (places, part): (Vec<usize>, Vec<T>) =
                part.map(|(place, item)| (place, item.clone())).unzip();
            if !part.is_empty() {
                let op = request(part);
                // An earlier part may have been applied.
                let tainted = !merged.is_empty() && !matches!(op, Op::Read(_));
                let answer = self.send(shard, op).await.and_then(&mut results);
                let answer = answer
                    .map_err(|fault| if tainted { fault.with_outcome(Outcome::Unknown) } else { fault })?;
                merged.extend(places.into_iter().zip(answer));
            }
        }
        if merged.len() != items.len() {
            return Err(mismatch());
        }
        merged.sort_by_key(|(place, _)| *place);
        Ok(merged.into_iter().map(|(_, result)| result).collect())
    }

    async fn read(&self, read: wire::Read) -> Result<wire::ReadReply, Fault> {
        if defect::has(Defect::ServeReleased) {
            let (space, now_ms) = (self.replica.group.state.space(), self.replica.machine.header().time_ms);
            return Ok(planted::stale_read(&read, |key| {
                borough_state::read(&space.space, key, now_ms).ok().flatten()
            })
            .await);
        }
        let (for_claim, skips_locked) = (read.for_claim, read.skips_locked);
        let request = |keys| Op::Read(wire::Read { keys, freshness: None, for_claim, skips_locked });
        let items = |answer| if let Answer::Read(reply) = answer { Ok(reply.items) } else { Err(mismatch()) };
        Ok(wire::ReadReply { items: self.scatter(&read.keys, |key| hash_id(&key.id), request, items).await? })
    }

    /// The session in the successors, and what the source has recorded for the caller's.
    fn resume(
        &self,
        session: Option<wire::Session>,
    ) -> Result<(Option<wire::Session>, Option<wire::CommandReply>), Fault> {
        let Some(session) = session else { return Ok((None, None)) };
        let recorded = borough_state::recorded_reply(&self.replica.group.state.space().space, &session);
        let recorded =
            recorded.map_err(|error| unreadable(&error))?.filter(|_| !defect::has(Defect::ForwardApplied));
        // Sequences are counted by shard, so each source needs a session of its own.
        Ok((
            Some(wire::Session { id: hash_id(&format!("{}/{}", session.id, self.source.id)), ..session }),
            recorded,
        ))
    }

    async fn write(&self, command: wire::Command) -> Result<wire::CommandReply, Fault> {
        borough_state::validate(&command).map_err(|detail| Fault::new(FaultCode::Invalid, detail))?;
        let (session, recorded) = self.resume(command.session)?;
        let blocked = || wire::CommandReply {
            units: command.units.iter().map(borough_state::txn::blocked).collect(),
            ..Default::default()
        };
        let mut reply = recorded.unwrap_or_else(blocked);
        let open = command.units.iter().zip(&reply.units).filter(|(_, reply)| reply.is_blocked());
        let open: Vec<_> = open.map(|(unit, _)| unit.clone()).collect();
        let hash = |unit: &wire::Unit| unit.ops.first().map_or(0, |op| hash_id(&op.id));
        let wire::Command { age_ms, map_epoch, knows_references, .. } = command;
        let request = |units: Vec<wire::Unit>| {
            let map_epoch = map_epoch.max(required_epoch(&self.forwarder.watch().map(), &units));
            let command =
                wire::Command { session, units, age_ms, map_epoch, knows_references, ..Default::default() };
            Op::Write(wire::Write { command: Some(command) })
        };
        let units = |answer| match answer {
            Answer::Write(reply) if reply.stale_duplicate => Err(Fault::new(
                FaultCode::DeadlineExceeded,
                "the shard no longer has the result of this write",
            )),
            Answer::Write(reply) => Ok(reply.units),
            _ => Err(mismatch()),
        };
        let partly_applied = open.len() < command.units.len();
        let answered = self.scatter(&open, hash, request, units).await;
        let answered = answered
            .map_err(|fault| if partly_applied { fault.with_outcome(Outcome::Unknown) } else { fault })?;
        reply
            .units
            .iter_mut()
            .filter(|reply| reply.is_blocked())
            .zip(answered)
            .for_each(|(place, unit)| *place = unit);
        if command.units.iter().map(|unit| unit.ops.len()).sum::<usize>() > 1 {
            reply.omit_merged_documents();
        }
        Ok(reply)
    }

    /// The successors that have some of `hashes`, each with its share.
    fn within(&self, hashes: Option<HashRange>) -> Vec<(ShardId, Option<HashRange>)> {
        let wanted = hashes.unwrap_or(HashRange::ALL);
        self.successors
            .iter()
            .filter_map(|&(shard, own)| Some((shard, Some(own.intersect(wanted)?))))
            .collect()
    }

    async fn scan(&self, mut scan: wire::Scan) -> Result<wire::ScanReply, Fault> {
        let mut parts = self.within(scan.partition.as_deref().map(HashRange::of_id).or(scan.hashes));
        if scan.reverse {
            parts.reverse();
        }
        if defect::has(Defect::ListByMap) {
            parts.truncate(1);
        }
        scan.limit = if scan.limit == 0 { PAGE_SIZE_DEFAULT } else { scan.limit.min(PAGE_SIZE_MAX) };
        scan.limit_bytes = if scan.limit_bytes == 0 { PAGE_BYTES_MAX } else { scan.limit_bytes };
        let mut page = wire::ScanReply::default();
        for (shard, hashes) in parts {
            page.more |= scan.limit == 0 || scan.limit_bytes == 0;
            if page.more {
                break;
            }
            let request = Op::Scan(wire::Scan { hashes, freshness: None, ..scan.clone() });
            let Answer::Scan(part) = self.send(shard, request).await? else { return Err(mismatch()) };
            for item in &part.items {
                scan.limit = scan.limit.saturating_sub(1);
                scan.limit_bytes = scan.limit_bytes.saturating_sub(item.body.len() as u32);
            }
            page.more = part.more;
            page.items.extend(part.items);
        }
        Ok(page)
    }

    async fn rows(&self, shard: ShardId, scan: wire::IndexScan) -> Result<wire::IndexScanReply, Fault> {
        let scan = wire::IndexScan { freshness: None, others: Vec::new(), ..scan };
        let answer = self.send(shard, Op::IndexScan(scan)).await?;
        if let Answer::IndexScan(reply) = answer { Ok(reply) } else { Err(mismatch()) }
    }

    async fn count(&self, scan: wire::IndexScan) -> Result<wire::IndexScanReply, Fault> {
        let mut total = wire::IndexScanReply { selected: true, ..Default::default() };
        for (shard, hashes) in self.within(scan.hashes) {
            let mut resume = Some(scan.start.clone());
            while let Some(start) = resume {
                let part = self.rows(shard, wire::IndexScan { hashes, start, ..scan.clone() }).await?;
                (total.count, resume) = (total.count + part.count, part.resume);
            }
        }
        Ok(total)
    }

    async fn index_scan(&self, scan: wire::IndexScan) -> Result<wire::IndexScanReply, Fault> {
        let (mut page, mut unfinished) = (wire::IndexScanReply::default(), Vec::new());
        for (shard, hashes) in self.within(scan.hashes) {
            let part = self.rows(shard, wire::IndexScan { hashes, ..scan.clone() }).await?;
            unfinished.extend(part.items.last().filter(|_| part.more).map(|last| last.position.clone()));
            page.items.extend(part.items);
        }
        page.items.sort_by(|one, other| one.position.cmp(&other.position));
        if scan.reverse {
            page.items.reverse();
        }
        // Past the last row of a successor that has more, rows may be missing.
        if let Some(last) = page.items.iter().position(|item| unfinished.contains(&item.position)) {
            page.items.truncate(last + 1);
            page.more = true;
        }
        Ok(page)
    }

    /// Successors stop at different ranks, and only what lies before all of those can be reported, or counted.
    /// With a fold or a moment, each has its own part of the reply instead.
    async fn select(&self, mut scan: wire::IndexScan) -> Result<wire::IndexScanReply, Fault> {
        let (counts, reverse) = (scan.moment.is_none() && std::mem::take(&mut scan.count), scan.reverse);
        if let Some(select) = scan.select.as_mut().filter(|_| counts) {
            (select.ranks_only, scan.limit) = (true, u32::MAX);
        }
        if let Some(select) = &mut scan.select {
            // An item that stands for several matches could not be cut.
            select.stride = 0;
        }
        let order = |one: &Bytes, other: &Bytes| if reverse { other.cmp(one) } else { one.cmp(other) };
        let (mut all, mut folds) = (wire::IndexScanReply { selected: true, ..Default::default() }, true);
        for (shard, hashes) in self.within(scan.hashes) {
            let mut part = self.rows(shard, wire::IndexScan { hashes, ..scan.clone() }).await?;
            wire::PathCheck::merge(&mut all.checks, std::mem::take(&mut part.checks));
            all.rows_read += part.rows_read;
            all.bytes_read += part.bytes_read;
            folds &= part.folded;
            if part.folded || scan.moment.is_some() {
                all.parts.push(wire::SuccessorReply { hashes, reply: Some(part) });
                continue;
            }
            all.resume = all.resume.into_iter().chain(part.resume).min_by(order);
            all.items.extend(part.items);
        }
        all.folded = folds;
        all.items
            .retain(|item| all.resume.as_ref().is_none_or(|resume| order(&item.position, resume).is_le()));
        all.items.sort_by(|one, other| order(&one.position, &other.position));
        if counts {
            all.count = std::mem::take(&mut all.items).len() as u64;
        }
        Ok(all)
    }

    async fn subscription(&self, mut call: wire::SubscriptionCall) -> Result<wire::SubscriptionReply, Fault> {
        let recorded;
        (call.session, recorded) = self.resume(call.session)?;
        if let Some(mut recorded) = recorded {
            let outcome = recorded.units.pop().and_then(|unit| unit.leases).map(|outcome| *outcome);
            let outcome = outcome.ok_or_else(|| {
                Fault::new(FaultCode::DeadlineExceeded, "the shard no longer has the result of this call")
            })?;
            let records = borough_state::subscriptions::records(
                &self.replica.group.state.space().space,
                call.subscription,
                &outcome.leases,
            );
            let records = records.map_err(|error| unreadable(&error))?;
            return Ok(wire::SubscriptionReply { outcome: Some(outcome), records, ..Default::default() });
        }
        let reply =
            |answer| if let Answer::Subscription(reply) = answer { Ok(*reply) } else { Err(mismatch()) };
        match &call.call {
            Some(Call::Update(update)) => {
                let request = |leases| {
                    let update = wire::UpdateLeases { leases, ..*update };
                    Op::Subscription(wire::SubscriptionCall { call: Some(Call::Update(update)), ..call })
                };
                let mut until_ms = u64::MAX;
                let accepted = |answer| {
                    let outcome = reply(answer)?.outcome.unwrap_or_default();
                    until_ms = until_ms.min(outcome.until_ms);
                    Ok(outcome.accepted)
                };
                let accepted = self.scatter(&update.leases, |lease| lease.hash, request, accepted).await?;
                let outcome = wire::LeaseOutcome { accepted, until_ms, leases: Vec::new() };
                Ok(wire::SubscriptionReply { outcome: Some(outcome), ..Default::default() })
            }
            Some(Call::Peek(_)) => {
                // The router asks again at once, by then with the successors in its map.
                let mut total = wire::ShardBacklog { retry_in_ms: Some(0), ..Default::default() };
                // Both sources of a merge are asked, and only the first one counts the backlog.
                for &(shard, _) in self.successors.iter().filter(|_| self.is_first) {
                    let part = reply(self.send(shard, Op::Subscription(call.clone())).await?)?;
                    let Some(backlog) = part.backlog else { return Ok(part) };
                    total.events += backlog.events;
                    total.bytes += backlog.bytes;
                    total.waiting += backlog.waiting;
                    total.leased += backlog.leased;
                    total.missing += backlog.missing;
                    total.seeking |= backlog.seeking;
                    total.oldest_ms = total.oldest_ms.into_iter().chain(backlog.oldest_ms).min();
                }
                Ok(wire::SubscriptionReply { backlog: Some(total), ..Default::default() })
            }
            // A pull may find nothing at any time, and a redrive without an outcome is sent again.
            Some(Call::Pull(_) | Call::Redrive(_)) | None => Ok(wire::SubscriptionReply::default()),
        }
    }
}

fn fault(error: ForwardError) -> Fault {
    let outcome = if error.outcome == borough_proto::rest::error::Outcome::Unknown {
        Outcome::Unknown
    } else {
        Outcome::NotApplied
    };
    // Another replica may reach the successor.
    let code = if error.why == Why::Unavailable { FaultCode::NotFresh } else { fault_code(error.why) };
    Fault::new(code, format!("shard {}: {}", error.shard.get(), error.detail)).with_outcome(outcome)
}
