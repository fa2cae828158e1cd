//! The gRPC adapter of backup and restore.

use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::backup::{CALL_MAX, TOKEN_HEADER};
use borough_proto::ShardId;
use borough_proto::cluster::format::{Feature, OLDEST};
use borough_proto::cluster::token;
use borough_proto::wire::backup_request::Call;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, Fault, FaultCode, data_reply, data_request};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::authorize::{Peer, Trust};
use super::data::DataService;
use crate::base::clock::now_ms;
use crate::control::{events, meta_leader};
use crate::node::Node;
use crate::operations::backup::cut::{self, Cuts};
use crate::operations::backup::{chain_lost, chains, phases, refuse_standby, source, target};
use crate::operations::reshard::restore::split_for;
use crate::transactions::{Host as _, Leader};

/// How long a call waits for the caller's version of the map.
const MAP_WAIT_MAX: Duration = Duration::from_secs(1);
/// Pages that are read at once (I8).
const READS_MAX: usize = 4;
/// The timeout of a partition's scan or write, which must end before its call does.
const DATA_TIMEOUT_MS: u32 = 8000;
/// The largest reply to a read of documents by their keys.
const READ_BYTES_MAX: u64 = 2 << 20;

/// Serves `borough.v1.Backup`.
pub struct BackupService {
    node: Arc<Node>,
    data: Arc<DataService>,
    cuts: Cuts,
    reads: Semaphore,
}

impl BackupService {
    pub fn new(node: Arc<Node>) -> Self {
        drop(metrics::histogram!(phases::HOLD_SECONDS));
        let data = Arc::new(DataService::new(Arc::clone(&node)));
        Self { node, data, cuts: Cuts::default(), reads: Semaphore::new(READS_MAX) }
    }

    /// The caller's name, if its certificate or token allows the request.
    fn authorize(&self, request: &Request<wire::BackupRequest>) -> Result<String, Status> {
        let only_backs_up = is_part_of_backup(request.get_ref().call.as_ref());
        let denied = || {
            Status::permission_denied(if only_backs_up {
                "this needs the backup or admin certificate, or a token from `borough token create --right backup`"
            } else {
                "a restore or a standby needs the admin certificate, or a token from `borough token create --right admin`"
            })
        };
        if let Some(peer) = request.extensions().get::<Arc<Peer>>()
            && matches!(peer.trust, Trust::Certified { .. })
        {
            // Only these roles and `backup` get this far.
            return (peer.is_admin() || only_backs_up).then(|| peer.name().to_owned()).ok_or_else(denied);
        }
        let map = self.node.map.get();
        if !map.security().tokens_required {
            return Ok("anonymous".to_owned());
        }
        let sent = request.metadata().get_bin(TOKEN_HEADER).and_then(|value| value.to_bytes().ok());
        let digest = token::digest(&String::from_utf8_lossy(&sent.unwrap_or_default()));
        let allowed = map.security().tokens.iter().find(|info| {
            *info.sha256 == digest
                && info.rights.iter().any(|right| right == "admin" || (only_backs_up && right == "backup"))
                && info.expires_ms.is_none_or(|expires_ms| expires_ms > now_ms())
        });
        allowed.map(|info| info.name.clone()).ok_or_else(denied)
    }

    async fn serve(
        &self,
        request: wire::BackupRequest,
        deadline: Instant,
    ) -> Result<wire::BackupReply, Fault> {
        let wire::BackupRequest { first, last, call, format, .. } = request;
        let (leader, done) = (|| self.leader(first, last), |()| wire::BackupReply::default());
        let map = self.node.map.get();
        if call.is_some() && format < OLDEST {
            return Err(Fault::new(
                FaultCode::Invalid,
                "this program is older than release 0.7; upgrade borough",
            ));
        }
        if call.is_some() && map.standby().is_some() {
            check_caller(map.wire(), format)?;
        }
        // Backups go on however full the disks are. Restores do not.
        if let Some(Call::Catalog(_) | Call::CreateIndex(_) | Call::SetChanges(_) | Call::Definitions(_)) =
            call
            && let Some(reason) = self.node.disk.catalog_lacks_space()
            && !is_part_of_backup(call.as_ref())
        {
            return Err(Fault::new(FaultCode::DiskFull, reason));
        }
        let _permit = match call {
            Some(Call::Page(_) | Call::Changes(_) | Call::Read(_)) => self.reads.acquire().await.ok(),
            _ => None,
        };
        match call {
            None => Ok(done(())),
            Some(Call::Time(_)) => {
                let number = self.node.clock.confirmed_ms().unwrap_or(0);
                Ok(wire::BackupReply { number, ..Default::default() })
            }
            Some(Call::Catalog(change)) => {
                if matches!(change.action, Some(wire::backup_change::Action::StartChain(_))) {
                    refuse_standby(map.wire())?;
                    check_caller(map.wire(), format)?;
                }
                self.propose(Change::Backup(wire::BackupChange { stamp_ms: now_ms(), ..change }), deadline)
                    .await
            }
            Some(Call::CreateIndex(index)) => {
                let change = wire::IndexChange { index: Some(index), delete: false, stamp_ms: now_ms() };
                self.propose(Change::Index(change), deadline).await
            }
            Some(Call::SetChanges(set)) => self.propose(Change::SetChanges(set), deadline).await,
            Some(Call::Definitions(batch)) => {
                let change = meta_leader::definitions(&self.node, batch);
                self.propose(change.map_err(|why| Fault::new(FaultCode::Invalid, why))?, deadline).await
            }
            Some(Call::SplitFor(bytes)) => {
                let catalog = Some(Box::pin(split_for(&self.node, bytes)).await?);
                Ok(wire::BackupReply { catalog, ..Default::default() })
            }
            Some(Call::Failure(reason)) => {
                events::record_backup_failure(&self.node.control, &reason);
                Ok(done(()))
            }
            Some(Call::IsHalfFull(chain)) => {
                self.ask_meta_leader(|| chains::is_half_full(&self.node, &chain).into()).await
            }
            Some(Call::LastCutIn(location)) => {
                self.ask_meta_leader(|| chains::last_cut_in(&self.node.control, &location)).await
            }
            Some(Call::Cut(chain)) => {
                check_caller(map.wire(), format)?;
                let reply = self.cuts.take(&self.node, &chain).await?;
                // A worker of release 0.7 would store those collections without their documents.
                if !Feature::RestoredPages.is_in(format)
                    && reply.cut.as_ref().is_some_and(|cut| !cut.installed.is_empty())
                {
                    return Ok(chain_lost());
                }
                // They may have changed since the first check.
                if let Some(definitions) = reply.cut.as_ref().and_then(|cut| cut.definitions.as_ref()) {
                    check_caller(definitions, format)?;
                }
                Ok(reply)
            }
            Some(Call::History(read)) => cut::history(&self.node, read).await,
            Some(Call::Hold(hold)) => chains::hold(&self.node, &leader()?, hold, deadline).await,
            Some(Call::Page(page)) => {
                self.paced(Box::pin(source::page(&leader()?, first..=last, page, deadline))).await
            }
            Some(Call::Changes(read)) => source::changes(&leader()?, first..=last, read, deadline).await,
            Some(Call::Progress(slice)) => source::progress(&leader()?, slice).await,
            Some(Call::IndexProgress(index)) => source::index_progress(&leader()?, index).await,
            Some(Call::Install(install)) if map.standby().is_some() => {
                target::install(&leader()?, install, deadline).await.map(done)
            }
            Some(Call::Install(install)) => {
                self.paced(Box::pin(target::install(&leader()?, install, deadline))).await.map(done)
            }
            Some(Call::Raise(raise)) => target::raise(&leader()?, raise, deadline).await.map(done),
            Some(Call::InPlaceRestores(_)) => {
                let reply = self.ask_meta_leader(|| 0).await?;
                Ok(wire::BackupReply {
                    in_place_restores: self.node.control.catalog.shared().in_place_restores.clone(),
                    ..reply
                })
            }
            Some(Call::Read(read)) => self.serve_data(leader()?.id(), data_request::Op::Read(read)).await,
            Some(Call::Scan(scan)) => self.serve_data(leader()?.id(), data_request::Op::Scan(scan)).await,
            Some(Call::Write(wire::Units { units })) => {
                let command = Some(wire::Command { units, knows_references: true, ..Default::default() });
                self.serve_data(leader()?.id(), data_request::Op::Write(wire::Write { command })).await
            }
        }
    }

    async fn ask_meta_leader(&self, number: impl FnOnce() -> u64) -> Result<wire::BackupReply, Fault> {
        let meta = self.node.meta().ok_or_else(|| Fault::not_leader(None))?;
        meta.read_index().await.map_err(|_| Fault::not_leader(meta.leader_node()))?;
        Ok(wire::BackupReply { number: number(), ..Default::default() })
    }

    /// Serves `op` as if a router had sent it. It gets a task, because a write must not be given up halfway.
    async fn serve_data(&self, shard: ShardId, op: data_request::Op) -> Result<wire::BackupReply, Fault> {
        let epoch = self.node.map.get().shard(shard).map_or(0, |info| info.epoch);
        let request = wire::DataRequest {
            shard: shard.get(),
            epoch,
            timeout_ms: DATA_TIMEOUT_MS,
            reply_bytes_max: matches!(op, data_request::Op::Read(_)).then_some(READ_BYTES_MAX),
            op: Some(op),
            ..Default::default()
        };
        let data = Arc::clone(&self.data);
        let reply = self.node.tasks.spawn(async move { Box::pin(data.answer_one(request)).await }).await;
        match reply.ok().and_then(|reply| reply.result) {
            Some(data_reply::Result::Scan(page)) => {
                Ok(wire::BackupReply { scanned: Some(page), ..Default::default() })
            }
            Some(data_reply::Result::Write(reply)) => {
                Ok(wire::BackupReply { written: reply.units, ..Default::default() })
            }
            Some(data_reply::Result::Read(found)) => {
                Ok(wire::BackupReply { found: Some(found), ..Default::default() })
            }
            Some(data_reply::Result::Fault(fault)) if fault.needs_bytes > 0 => {
                Ok(wire::BackupReply::default())
            }
            Some(data_reply::Result::Fault(fault)) => Err(fault),
            _ => Err(Fault::new(FaultCode::OutcomeUnknown, "the node is stopping")),
        }
    }

    /// Full backups and restores give way to requests. Incremental backups and standbys do not, because they have to
    /// keep up with the writes.
    async fn paced<T>(&self, step: impl Future<Output = T>) -> T {
        let started = Instant::now();
        let result = step.await;
        self.node.admission.pacer.idle_after(started).await;
        result
    }

    fn leader(&self, first: u64, last: u64) -> Result<Leader, Fault> {
        let map = self.node.map.get();
        let info = map.shard_of_hash(first).filter(|info| last <= info.last);
        let shard = info.and_then(|info| self.node.shard(ShardId(info.id)));
        let missing = || Fault::new(FaultCode::WrongEpoch, "the node has no replica of the hash range");
        Leader::new(&self.node, shard.ok_or_else(missing)?)
    }

    async fn propose(&self, change: Change, deadline: Instant) -> Result<wire::BackupReply, Fault> {
        let reply =
            meta_leader::propose(&self.node, wire::CatalogCommand { change: Some(change) }, deadline).await;
        let reply = reply.map_err(|error| Fault::new(FaultCode::OutcomeUnknown, error.to_string()))?;
        if reply.too_early {
            return Err(Fault::new(FaultCode::Busy, reply.refused));
        }
        Ok(wire::BackupReply { catalog: Some(reply), ..Default::default() })
    }
}

/// Whether taking backups needs `call`. Such a call changes only leases, chains and their holds.
fn is_part_of_backup(call: Option<&Call>) -> bool {
    use wire::backup_change::Action::{Lease, RecordCut, RenewChain, StartChain};
    match call {
        None
        | Some(
            Call::Time(_)
            | Call::Failure(_)
            | Call::IsHalfFull(_)
            | Call::LastCutIn(_)
            | Call::Cut(_)
            | Call::History(_)
            | Call::Hold(_)
            | Call::Page(_)
            | Call::Changes(_),
        ) => true,
        Some(Call::Catalog(change)) => {
            matches!(change.action, Some(Lease(_) | StartChain(_) | RenewChain(_) | RecordCut(_)))
        }
        Some(
            Call::CreateIndex(_)
            | Call::SetChanges(_)
            | Call::Definitions(_)
            | Call::SplitFor(_)
            | Call::Progress(_)
            | Call::IndexProgress(_)
            | Call::Install(_)
            | Call::Raise(_)
            | Call::InPlaceRestores(_)
            | Call::Read(_)
            | Call::Scan(_)
            | Call::Write(_),
        ) => false,
    }
}

/// A caller of release 0.7 would drop the Unicode case folding of an index, from a backup or from a standby.
fn check_caller(map: &wire::ClusterMap, format: u32) -> Result<(), Fault> {
    let planned =
        map.restores.iter().flat_map(|restore| &restore.standby).flat_map(|standby| &standby.indexes);
    let Some(index) = map.indexes.iter().chain(planned).find(|index| index.format() > format) else {
        return Ok(());
    };
    let detail = format!(
        "index {} ignores case in all alphabets; upgrade borough to back it up or restore it",
        index.name
    );
    Err(Fault::new(FaultCode::Invalid, detail))
}

fn audit(actor: &str, request: &Request<wire::BackupRequest>) {
    let peer = request.extensions().get::<Arc<Peer>>().map(|peer| peer.addr).or(request.remote_addr());
    let peer = peer.map(tracing::field::display);
    let change = match &request.get_ref().call {
        Some(Call::Catalog(change)) => change,
        // The id is left out, because an erasure could not remove it from the log.
        Some(Call::Write(_)) => {
            return tracing::info!(target: "audit", actor, action = "restore", object = "partition", peer, "backup or restore requested");
        }
        _ => return,
    };
    let action = match change.action {
        Some(wire::backup_change::Action::StartChain(_)) => "backup",
        Some(wire::backup_change::Action::BeginRestore(_)) => "restore",
        Some(wire::backup_change::Action::BeginRound(ref begin))
            if begin.round.as_ref().is_some_and(|round| round.full) =>
        {
            "restore"
        }
        Some(wire::backup_change::Action::AdvanceStandby(advance))
            if advance.phase() == wire::standby::Phase::Promoting =>
        {
            "promote"
        }
        Some(wire::backup_change::Action::ForcePromotion(_)) => "promote",
        _ => return,
    };
    tracing::info!(target: "audit", actor, action, object = change.name, peer, "backup or restore requested");
}

#[tonic::async_trait]
impl wire::backup_server::Backup for BackupService {
    async fn call(
        &self,
        request: Request<wire::BackupRequest>,
    ) -> Result<Response<wire::BackupReply>, Status> {
        let (deadline, epoch) = (Instant::now() + CALL_MAX, request.get_ref().epoch);
        let mut maps = self.node.map.watch();
        if tokio::time::timeout(MAP_WAIT_MAX, maps.wait_for(|map| map.epoch() >= epoch)).await.is_err() {
            return Err(Status::unavailable("its cluster map is out of date"));
        }
        audit(&self.authorize(&request)?, &request);
        let served =
            tokio::time::timeout_at(deadline, Box::pin(self.serve(request.into_inner(), deadline))).await;
        let reply = served.map_err(|_| Status::deadline_exceeded("timed out"))?;
        Ok(Response::new(
            reply.unwrap_or_else(|fault| wire::BackupReply { fault: Some(fault), ..Default::default() }),
        ))
    }

    async fn barrier(
        &self,
        request: Request<wire::BarrierRequest>,
    ) -> Result<Response<wire::BarrierReply>, Status> {
        Ok(Response::new(phases::serve(&self.node, request.get_ref()).await))
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::ClusterMap;
    use borough_proto::data::positions::Positions;
    use borough_proto::wire::op::Action;
    use borough_state::tests::{command, op, put, unit};

    use super::*;
    use crate::shard::tests::Alone;
    use crate::transactions::{background_deadline, erase};

    #[tokio::test(start_paused = true)]
    async fn only_the_cut_that_an_erasure_has_changed_is_overtaken() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let leader = Leader::new(&alone.node, alone.shard.clone()).unwrap();
        let map = wire::ClusterMap {
            epoch: 1,
            format: OLDEST,
            shards: vec![wire::ShardInfo { last: u64::MAX, ..Default::default() }],
            collections: vec![wire::CollectionInfo { id: 1, ..Default::default() }],
            next_collection: 2,
            backup_chains: [("c".to_owned(), 1)].into(),
            ..Default::default()
        };
        assert!(alone.node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap())));
        let service = BackupService::new(Arc::clone(&alone.node));
        let ask = async |format: u32, call: Call| {
            let (last, call) = (u64::MAX, Some(call));
            let request = wire::BackupRequest { epoch: 1, first: 0, last, call, format };
            Box::pin(service.serve(request, background_deadline())).await.map_err(|fault| fault.code())
        };
        let hold = wire::HoldChain { chain: "c".to_owned(), positions: None, keep_ms: 3_600_000 };
        assert_eq!(ask(OLDEST - 1, Call::Hold(hold.clone())).await.err(), Some(FaultCode::Invalid));
        let start = ask(OLDEST, Call::Hold(hold)).await.unwrap().number;
        let is_overtaken = async |index: u64| {
            let at = |position| Some(wire::Positions::from(&Positions::uniform(position)));
            let (after, through) = (at(start), at(leader.machine().header().end_of(index)));
            let read = wire::ReadChain { chain: "c".to_owned(), after, through, ..Default::default() };
            let reply = ask(OLDEST, Call::Changes(read)).await;
            assert!(reply.iter().all(|reply| !reply.records.is_empty()), "{reply:?}");
            reply.map(|reply| reply.overtaken)
        };
        let write = async |id: &str| {
            let mut write = command(0, vec![unit(vec![put(id, "{}")])]);
            leader.propose(&mut write, background_deadline()).await.unwrap().1
        };
        let (untouched, touched) = (write("b").await, write("a").await);

        let all = wire::DeleteAll { collections: vec![1], erase: true, ..Default::default() };
        let mut delete = command(0, vec![unit(vec![op("a", Action::DeleteAll(Box::new(all)))])]);
        let erasure = *erase::requested_by(&delete).unwrap();
        let (mut reply, _) = leader.propose(&mut delete, background_deadline()).await.unwrap();
        let erasing = erase::proceed(&leader, erasure, &mut reply, background_deadline());
        let later = Box::pin(erasing).await.unwrap();

        assert_eq!(is_overtaken(touched).await, Ok(true));
        assert_eq!(is_overtaken(untouched).await, Ok(false));
        assert_eq!(is_overtaken(later).await, Ok(false));
        alone.end().await;
    }
}
