//! What two nodes answer to the messages of one stream.

use std::net::SocketAddr;
use std::slice;
use std::time::Duration;

use borough_net::exchange::channel::{ChannelSettings, cluster_client, data_client};
use borough_net::exchange::{ForwardSettings, Forwarder, local};
use borough_net::metrics::recorder;
use borough_proto::{ClusterMap, GroupId, ReplicaId, ShardId, wire};
use borough_state::tests::{command, merge, put, unit};
use borough_state::txn::step_unit;
use futures::stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wire::data_reply::Result as Answer;
use wire::data_request::Op;
use wire::{FaultCode, OpStatus, Outcome};

use super::read::documents;
use super::{Origin, RequestMemory, allows_lease, read_failed, serve_write};
use crate::base::config::{Config, EngineKind};
use crate::base::opening::Progress;
use crate::lifecycle::InProcess;
use crate::raft::proposal;
use crate::raft::tests::growth::{Running, boxed, config, until};
use crate::raft::tests::runtime;
use crate::shard::tests::Alone;
use crate::shard::{Clock, Shard, Wait};
use crate::transactions::{self, Leader};

const SHARDS: u32 = 4;
/// Reads of one shard in one message. More than are answered at once, and more than may be queued.
const SAME: u64 = 1_500;
const COLLECTION: u32 = 1;
const BODY: &str = "{\"n\":1}";

fn read(shard: u32, ids: &[&str]) -> wire::DataRequest {
    let key = |id: &&str| wire::DocumentKey { collection: COLLECTION, id: (*id).to_owned(), sort: None };
    let read = wire::Read { keys: ids.iter().map(key).collect(), ..Default::default() };
    wire::DataRequest { shard, timeout_ms: 20_000, op: Some(Op::Read(read)), ..Default::default() }
}

fn change_read(mut request: wire::DataRequest, change: impl FnOnce(&mut wire::Read)) -> wire::DataRequest {
    let Some(Op::Read(read)) = &mut request.op else { panic!("no read: {request:?}") };
    change(read);
    request
}

/// Sends `requests` as one message and closes the stream. Returns all replies.
async fn answers(address: &str, requests: Vec<wire::DataRequest>) -> Vec<wire::DataReply> {
    answers_timed(address, requests).await.into_iter().map(|(reply, _)| reply).collect()
}

/// [`answers`], each with its arrival time.
async fn answers_timed(address: &str, requests: Vec<wire::DataRequest>) -> Vec<(wire::DataReply, Instant)> {
    let count = requests.len();
    let number = |(call, request)| wire::DataRequest { call: call as u64, ..request };
    let requests = requests.into_iter().enumerate().map(number).collect();
    let mut client = data_client(ChannelSettings::default().lazy(address).unwrap());
    let message = stream::iter([wire::DataRequests { requests }]);
    let mut messages = client.exchange(message).await.unwrap().into_inner();
    let mut replies = Vec::new();
    while let Some(message) = messages.message().await.unwrap() {
        let now = Instant::now();
        replies.extend(message.replies.into_iter().map(|reply| (reply, now)));
    }
    replies.sort_by_key(|(reply, _)| reply.call);
    let calls: Vec<_> = replies.iter().map(|(reply, _)| reply.call).collect();
    assert_eq!(calls, (0..count as u64).collect::<Vec<_>>(), "each call is answered once");
    replies
}

fn fault(reply: &wire::DataReply) -> Option<FaultCode> {
    match &reply.result {
        Some(Answer::Fault(fault)) => Some(fault.code()),
        _ => None,
    }
}

/// The bodies that a read found.
fn bodies(reply: &wire::DataReply) -> Vec<Option<String>> {
    let Some(Answer::Read(read)) = &reply.result else { panic!("no read: {reply:?}") };
    let body = |item: &wire::ReadItem| {
        let document = item.document.as_ref()?;
        Some(String::from_utf8(document.body.to_vec()).unwrap())
    };
    read.items.iter().map(body).collect()
}

/// An id that lies in `shard`.
fn id(map: &ClusterMap, shard: u32, name: &str) -> String {
    let mut ids = (0..).map(|n| format!("{name}{n}"));
    ids.find(|id| map.shard_of_id(id).is_some_and(|info| info.id == shard)).unwrap()
}

/// A proxy in front of a node. While it is closed, it holds all traffic.
async fn serve(listener: TcpListener, to: SocketAddr, open: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    while let Ok((from, _)) = listener.accept().await {
        let open = open.clone();
        connections.spawn(async move {
            let Ok(to) = TcpStream::connect(to).await else { return };
            let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
            tokio::join!(carry(from_read, to_write, open.clone()), carry(to_read, from_write, open));
        });
    }
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut open: watch::Receiver<bool>) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        if open.wait_for(|open| *open).await.is_err() || to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}

struct Two {
    running: Vec<Running>,
    /// The nodes' own addresses. Their peers reach them through the proxies.
    addresses: Vec<String>,
    open: watch::Sender<bool>,
    forwarder: std::sync::Arc<Forwarder>,
    stop: CancellationToken,
    /// For each shard, an id that has been written.
    ids: Vec<String>,
    /// The log index of that write.
    index: Vec<u64>,
}

impl Two {
    async fn start(dirs: &[tempfile::TempDir], tasks: &TaskTracker) -> Self {
        let stop = CancellationToken::new();
        let open = watch::Sender::new(true);
        let behind = async |config: Config| {
            // Another loopback address has the proxy's port free.
            let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
            let proxy = listener.local_addr().unwrap();
            let listen = SocketAddr::from(([127, 0, 0, 2], proxy.port()));
            tasks.spawn(stop.clone().run_until_cancelled_owned(serve(listener, listen, open.subscribe())));
            Config { listen, advertise: proxy.to_string(), ..config }
        };
        let alone = behind(config(dirs[0].path(), EngineKind::Sled, &[])).await;
        let mut addresses = vec![alone.listen.to_string()];
        let first = Running::start(tasks, alone);
        let address = first.address().await;
        let mut cluster = cluster_client(ChannelSettings::default().lazy(&address).unwrap());
        let init = wire::InitRequest { shards: SHARDS, replicas: 2, ..Default::default() };
        cluster.init(init).await.unwrap();
        let joining = behind(config(dirs[1].path(), EngineKind::Fjall, slice::from_ref(&address))).await;
        addresses.push(joining.listen.to_string());
        let second = Running::start(tasks, joining);
        second.address().await;
        let collection = wire::CollectionInfo { name: "users".to_owned(), ..Default::default() };
        let request = wire::PutCollectionRequest { collection: Some(collection), kept: None };
        let made = cluster.put_collection(request).await.unwrap().into_inner();
        assert_eq!(made.collection.unwrap().id, COLLECTION);
        let forwarder = Forwarder::start(vec![address], ForwardSettings::default(), tasks, &stop);
        until("every shard has two voters", async || {
            let map = forwarder.watch().map();
            let voter = |replica: &wire::ReplicaInfo| replica.role() == wire::ReplicaRole::Voter;
            let both = |shard: &wire::ShardInfo| shard.replicas.iter().filter(|r| voter(r)).count() == 2;
            map.shards().len() == SHARDS as usize && map.shards().iter().all(both)
        })
        .await;
        let map = forwarder.watch().map();
        let ids: Vec<_> = (0..SHARDS).map(|shard| id(&map, shard, "there")).collect();
        let mut two =
            Self { running: vec![first, second], addresses, forwarder, open, stop, ids, index: Vec::new() };
        for shard in 0..SHARDS {
            let op = put(&two.ids[shard as usize], BODY);
            let index = two.write(shard, op).await;
            two.index.push(index);
        }
        two
    }

    async fn write(&self, shard: u32, op: wire::Op) -> u64 {
        let mut index = None;
        until("a write is acknowledged", async || {
            let deadline = Instant::now() + Duration::from_secs(10);
            let units = vec![unit(vec![op.clone()])];
            let answer = self.forwarder.write(ShardId(shard), units, deadline).await;
            index = answer.ok().map(|answer| answer.index);
            index.is_some()
        })
        .await;
        index.unwrap()
    }

    /// The position of the node that leads `shard` now.
    async fn leader(&self, shard: u32) -> usize {
        let mut found = None;
        until("a node leads the shard", async || {
            for (place, address) in self.addresses.iter().enumerate() {
                let replies = answers(address, vec![read(shard, &[&self.ids[shard as usize]])]).await;
                if fault(&replies[0]).is_none() {
                    found = Some(place);
                }
            }
            found.is_some()
        })
        .await;
        found.unwrap()
    }

    async fn end(self) {
        self.stop.cancel();
        for node in self.running {
            node.stop().await;
        }
    }
}

#[test]
fn each_request_of_a_mixed_message_gets_its_own_reply() {
    runtime().block_on(boxed(async {
        let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
        let two = Two::start(&dirs, &TaskTracker::new()).await;
        let map = two.forwarder.watch().map();
        let (shard, other) = (2, 1);
        let there = two.ids[shard as usize].as_str();
        let (absent, gone, new) =
            (id(&map, shard, "absent"), id(&map, shard, "gone"), id(&map, shard, "new"));
        two.write(shard, wire::Op { ttl_ms: Some(1), ..put(&gone, BODY) }).await;

        let freshness = wire::Freshness { max_stale_ms: None, min_index: Some(two.index[shard as usize]) };
        let command = wire::Command { units: vec![unit(vec![put(&new, BODY)])], ..Default::default() };
        let mut requests: Vec<_> = (0..SAME).map(|_| read(shard, &[there, &absent])).collect();
        requests.extend([
            change_read(read(shard, &[there]), |read| read.keys[0].collection = 99),
            wire::DataRequest { epoch: u64::MAX, ..read(shard, &[there]) },
            read(shard, &[there, &two.ids[other as usize]]),
            read(77, &[there]),
            change_read(read(shard, &[there]), |read| read.freshness = Some(freshness)),
            wire::DataRequest {
                op: Some(Op::Write(wire::Write { command: Some(command) })),
                ..read(shard, &[])
            },
            read(shard, &[&gone]),
            read(shard, &[]),
            wire::DataRequest { op: None, ..read(shard, &[]) },
        ]);
        until("the shard kept its leader for a message and a document has expired", async || {
            let leader = two.leader(shard).await;
            let replies = answers(&two.addresses[leader], requests.clone()).await;
            let moved = [FaultCode::NotLeader, FaultCode::NotFresh, FaultCode::OutcomeUnknown].map(Some);
            if replies.iter().any(|reply| moved.contains(&fault(reply))) {
                return false;
            }
            let (same, rest) = replies.split_at(SAME as usize);
            for reply in same {
                assert_eq!(bodies(reply), [Some(BODY.to_owned()), None]);
                assert!(reply.index > 0 && reply.epoch > 0);
                assert_eq!(reply.node, leader as u64 + 1);
            }
            let faults: Vec<_> = rest.iter().map(fault).collect();
            assert_eq!(
                faults,
                [
                    Some(FaultCode::UnknownCollection),
                    Some(FaultCode::WrongEpoch),
                    Some(FaultCode::WrongEpoch),
                    Some(FaultCode::WrongEpoch),
                    None,
                    None,
                    None,
                    None,
                    Some(FaultCode::Invalid),
                ]
            );
            assert_eq!(bodies(&rest[4]), [Some(BODY.to_owned())]);
            assert!(matches!(&rest[5].result, Some(Answer::Write(_))), "{:?}", rest[5]);
            assert!(bodies(&rest[7]).is_empty());

            // A follower serves no linearizable read.
            let follower = &two.addresses[1 - leader];
            let replies = answers(follower, requests[..3].to_vec()).await;
            let refused = replies.iter().all(|reply| fault(reply) == Some(FaultCode::NotLeader));
            refused && bodies(&rest[6]) == [None]
        })
        .await;
        two.end().await;
    }));
}

/// Without a quorum no linearizable read succeeds. While the confirmation hangs, each read fails at its own
/// deadline, however many there are and whatever the rest of the message waits for.
#[test]
fn without_a_quorum_each_read_of_a_message_ends_at_its_own_deadline() {
    runtime().block_on(boxed(async {
        let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
        let two = Two::start(&dirs, &TaskTracker::new()).await;
        let of_shard = |timeout_ms: u32| {
            let ids = &two.ids;
            let reads = (0..SHARDS).map(move |shard| read(shard, &[&ids[shard as usize]]));
            reads.map(move |read| wire::DataRequest { timeout_ms, ..read })
        };
        until("a read is answered before the question is given up", async || {
            let leader = two.leader(0).await;
            // The connections stay open, but the peer never replies.
            two.open.send_replace(false);
            let mut some_in_time = false;
            let short = read(0, &[&two.ids[0]]);
            let short = (0..SAME).map(|_| wire::DataRequest { timeout_ms: 5, ..short.clone() });
            let requests = short.chain([5, 10, 3_000].into_iter().flat_map(of_shard)).collect();
            let first = Instant::now();
            let replies = answers_timed(&two.addresses[leader], requests).await;
            for (reply, at) in replies {
                let Some(Answer::Fault(fault)) = &reply.result else { panic!("answered: {reply:?}") };
                let codes = [FaultCode::DeadlineExceeded, FaultCode::NotLeader, FaultCode::NotFresh];
                assert!(codes.contains(&fault.code()), "{fault:?}");
                if fault.code() == FaultCode::DeadlineExceeded {
                    assert_eq!(fault.outcome(), Outcome::NotApplied);
                    some_in_time |= at - first < Duration::from_millis(100);
                }
            }
            two.open.send_replace(true);
            some_in_time
        })
        .await;
        two.end().await;
    }));
}

#[test]
fn the_scan_of_a_router_that_knows_no_leases_gets_none() {
    let allows = |scan| allows_lease(Some(&Op::Scan(scan)));
    assert!(!allows(wire::Scan::default()));
    assert!(allows(wire::Scan { allow_lease: true, ..Default::default() }));
}

/// The reads that `proof` has served in this process. No other test has leases or vouches.
fn served_by(proof: &str) -> u64 {
    let series = format!("borough_linearizable_reads_total{{proof=\"{proof}\"}} ");
    let page = recorder::render(&ClusterMap::default());
    page.lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap()
}

#[test]
fn an_embedded_router_reads_by_a_vouch_at_the_follower_and_by_a_lease_at_the_leader() {
    runtime().block_on(boxed(async {
        let dirs: Vec<_> = (0..2).map(|_| tempfile::tempdir().unwrap()).collect();
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let (mut running, mut routers, mut seeds) = (Vec::new(), Vec::new(), Vec::new());
        for dir in &dirs {
            let mut config = config(dir.path(), EngineKind::Sled, &seeds);
            config.raft.lease_reads = true;
            let local: &'static InProcess = Box::leak(Box::new(InProcess::new(Progress::default())));
            let node = Running::beside(&tasks, config, local);
            let address = node.address().await;
            if seeds.is_empty() {
                let mut cluster = cluster_client(ChannelSettings::default().lazy(&address).unwrap());
                cluster
                    .init(wire::InitRequest { shards: 1, replicas: 2, ..Default::default() })
                    .await
                    .unwrap();
                let collection = wire::CollectionInfo { name: "users".to_owned(), ..Default::default() };
                let request = wire::PutCollectionRequest { collection: Some(collection), kept: None };
                cluster.put_collection(request).await.unwrap();
                seeds.push(address);
            }
            let mut settings = ForwardSettings::default();
            local::enable(&mut settings.pool.channel, local);
            routers.push(Forwarder::start(seeds.clone(), settings, &tasks, &stop));
            running.push(node);
        }
        let keys = || vec![wire::DocumentKey { collection: COLLECTION, id: "a".to_owned(), sort: None }];
        // Single reads and batches leave the pool in different ways.
        for is_batch in [false, true] {
            let (vouched, leased) = (served_by("vouch"), served_by("lease"));
            until("a vouch and a lease have served reads", async || {
                for router in &routers {
                    let deadline = Instant::now() + Duration::from_secs(10);
                    if is_batch {
                        router.read_many(&[(ShardId(0), None)], |_| keys(), deadline).await;
                    } else {
                        let read = wire::Read { keys: keys(), ..Default::default() };
                        let _ = router.read(ShardId(0), read, deadline).await;
                    }
                }
                served_by("vouch") > vouched && served_by("lease") > leased
            })
            .await;
        }
        until("a read after a pause has found a lease", async || {
            let before = served_by("lease");
            // Longer than a lease.
            tokio::time::sleep(Duration::from_millis(600)).await;
            for router in &routers {
                let read = wire::Read { keys: keys(), ..Default::default() };
                let _ = router.read(ShardId(0), read, Instant::now() + Duration::from_secs(10)).await;
            }
            served_by("lease") > before
        })
        .await;
        stop.cancel();
        for node in running {
            node.stop().await;
        }
    }));
}

/// The replies to operations that are sent in one command, each in its own unit.
async fn written(alone: &Alone, shard: &Shard, ops: Vec<wire::Op>) -> Result<Vec<wire::OpReply>, FaultCode> {
    let units = ops.into_iter().map(|op| unit(vec![op])).collect();
    let command = wire::Command { units, ..Default::default() };
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut room = RequestMemory::new(&alone.node, &wire::DataRequest::default(), Origin::Network);
    match serve_write(&alone.node, &alone.node.map.get(), shard.clone(), &mut room, command, deadline).await {
        Ok((Answer::Write(reply), _)) => Ok(reply.units.into_iter().flat_map(|unit| unit.ops).collect()),
        Ok((other, _)) => panic!("no write: {other:?}"),
        Err(fault) => Err(fault.code()),
    }
}

/// A hundred small patches can produce documents that together exceed the message size limit.
#[tokio::test(start_paused = true)]
async fn only_a_single_patch_returns_the_merged_document() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let write = async |ops| written(&alone, &alone.shard, ops).await;
    write(vec![put("a", BODY)]).await.unwrap();
    let one = write(vec![merge("a", "{}")]).await.unwrap();
    assert_eq!((one[0].status(), &one[0].document[..]), (OpStatus::Merged, BODY.as_bytes()));
    for reply in write(vec![merge("a", "{}"), merge("a", "{}")]).await.unwrap() {
        assert_eq!(reply.status(), OpStatus::Merged);
        assert!(reply.version > one[0].version && reply.document.is_empty());
    }
    let large = format!(r#"{{"x":"{}"}}"#, "x".repeat(1 << 19));
    write(vec![put("a", &large)]).await.unwrap();
    assert_eq!(write(vec![merge("a", "{}"); 200]).await, Err(FaultCode::Invalid));
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_writes_only_where_the_shard_is_led() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    alone.node.open(GroupId(2), ReplicaId(2), None, 1).await.unwrap();
    let following = alone.node.shard(ShardId(1)).unwrap();
    alone.node.disk.full.store(true, std::sync::atomic::Ordering::Relaxed);
    let write = async |shard| written(&alone, shard, vec![put("a", BODY)]).await;
    assert_eq!(write(&alone.shard).await, Err(FaultCode::DiskFull));
    assert_eq!(write(&following).await, Err(FaultCode::NotLeader), "the leader may have room");
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_lasting_lock_holds_up_only_its_own_key_if_the_reader_allows_that() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    written(&alone, &alone.shard, vec![put("a", BODY), put("locked", BODY), put("b", BODY)]).await.unwrap();
    let prepare = step_unit(wire::Txn { nonce: 1, expires_ms: u64::MAX }, wire::step::Kind::Prepare(1));
    let prepare = wire::Unit { ops: vec![put("locked", "{}")], ..prepare };
    alone.shard.group.propose(proposal(&command(1, vec![prepare]))).await.unwrap();
    let found = async |skips_locked| {
        let request = read(0, &["a", "locked", "none", "b"]);
        let mut room = RequestMemory::new(&alone.node, &request, Origin::Network);
        let Some(Op::Read(read)) = request.op else { unreachable!() };
        let (read, deadline) =
            (wire::Read { skips_locked, ..read }, Instant::now() + Duration::from_millis(250));
        let reading = documents(&alone.shard, &read, Wait::ForOutcomes(Clock::Leader), &mut room, deadline);
        let (items, _) = reading.await.ok()?;
        Some(Vec::from_iter(items.iter().map(|item| (item.document.is_some(), item.locked))))
    };
    assert_eq!(found(true).await, Some(vec![(true, false), (false, true), (false, false), (true, false)]));
    assert_eq!(found(false).await, None);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn requests_in_flight_on_a_replica_that_moves_away_are_sent_elsewhere() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let (shard, leader) = (&alone.shard, &Leader::new(&alone.node, alone.shard.clone()).unwrap());
    // With a lock on its document, a write is planned by a coordinator, which reads the replica.
    let prepare = step_unit(wire::Txn { nonce: 1, expires_ms: u64::MAX }, wire::step::Kind::Prepare(1));
    let prepare = wire::Unit { ops: vec![put("locked", BODY)], ..prepare };
    shard.group.propose(proposal(&command(1, vec![prepare]))).await.unwrap();
    alone.node.groups.remove(ReplicaId(1)).await.unwrap();

    let key = [wire::DocumentKey { collection: COLLECTION, id: "a".to_owned(), sort: None }];
    let (other, deadline) = (COLLECTION + 1, Instant::now() + Duration::from_secs(60));
    let scan = wire::Scan { collection: other, ..Default::default() };
    let count = wire::IndexScan { collection: other, count: true, ..Default::default() };
    let write = command(0, vec![unit(vec![put("locked", BODY)])]);
    let faults = [
        shard.read(&key, 1, Wait::ForOutcomes(Clock::Leader), usize::MAX).await.map_err(read_failed).err(),
        shard.scan(scan, 1, Wait::ForOutcomes(Clock::Leader)).await.map_err(read_failed).err(),
        shard.index_scan(&count, 1, Wait::ForOutcomes(Clock::Leader), None).await.map_err(read_failed).err(),
        transactions::write(leader, write, deadline).await.err(),
        // Pulls, backups and splits read this way.
        transactions::scan(leader, |storage| borough_state::load_header(&storage.space)).await.err(),
    ];
    let faults = faults.map(|fault| fault.map(|fault| (fault.code(), fault.outcome())));
    assert_eq!(faults, [Some((FaultCode::NotLeader, Outcome::NotApplied)); 5]);
    alone.end().await;
}
