//! What the meta group has to do as the cluster grows: the size of the catalog, of the map and of its changes, and how long
//! its leader takes for a step of a move, a node's report, a look for the next steps and the status document.
//! Other tables have the meta leader's CPU time for its periodic work, with indexes and quotas, and the rounds and bytes
//! that it takes to repair, drain and double.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "a benchmark may end with a panic")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use borough_node::Config;
use borough_node::control::status_document;
use borough_placement::model::Model;
use borough_placement::observe::Observed;
use borough_placement::plan::{self, Allowed};
use borough_placement::{catalog, status};
use borough_proto::wire::catalog_command::Change;
use borough_proto::{ClusterMap, wire};
use prost::Message as _;

/// Nodes and shards.
const SIZES: [(u64, u32); 4] = [(10, 320), (100, 3_200), (300, 9_600), (1_000, 16_384)];
const REPLICAS: u32 = 3;
const TIMES: usize = 15;
/// Nodes, shards and collections with a quota.
const LEADER_SIZES: [(u64, u32, u32); 6] = [
    (50, 1_024, 0),
    (50, 1_024, 200),
    (500, 4_096, 0),
    (500, 4_096, 200),
    (500, 16_384, 0),
    (500, 16_384, 200),
];
/// Each has two indexes.
const COLLECTIONS: u32 = 250;
/// How often a small cluster's meta leader plans and raises conditions, and how often each node reports.
const PLANS_PER_SECOND: f64 = 5.0;
const CONDITIONS_PER_SECOND: f64 = 2.0;
const REPORTS_PER_SECOND: f64 = 2.0;

/// A cluster in which each node has what is even.
fn cluster(nodes: u64, shards: u32) -> wire::Catalog {
    let mut catalog = wire::Catalog::default();
    let mut apply = |change| {
        let reply = catalog::apply(&mut catalog, wire::CatalogCommand { change: Some(change) });
        assert_eq!(reply.refused, "");
    };
    let join = |node: u64| wire::JoinRequest {
        incarnation: format!("incarnation-{node}"),
        addr: format!("10.{}.{}.1:7070", node / 250, node % 250),
        admin_addr: format!("10.{}.{}.1:7071", node / 250, node % 250),
        zone: format!("zone-{}", node % 3),
        ..Default::default()
    };
    apply(Change::Init(wire::InitCatalog {
        cluster_id: "a cluster that is measured".to_owned(),
        shards,
        replicas: REPLICAS,
        node: Some(join(1)),
        meta_replica: 1,
        ..Default::default()
    }));
    for node in 2..=nodes {
        apply(Change::Join(join(node)));
    }
    let map = catalog.map.as_mut().expect("it was initialised");
    for info in &mut map.shards {
        let place = |replica: u64| wire::ReplicaInfo {
            id: u64::from(info.id) * 10 + replica + 100,
            node: (u64::from(info.id) * 7 + replica * 331) % nodes + 1,
            role: wire::ReplicaRole::Voter.into(),
        };
        info.replicas = (0..u64::from(REPLICAS)).map(place).collect();
    }
    catalog.next_replica = 1_000_000;
    catalog
}

fn reports(map: &wire::ClusterMap) -> Vec<wire::NodeReport> {
    let replica = |info: &wire::ShardInfo, replica: &wire::ReplicaInfo| wire::ReplicaReport {
        shard: info.id,
        replica: replica.id,
        leader: info.replicas.first().is_some_and(|first| first.id == replica.id),
        term: 17,
        applied_index: 123_456_789,
        keys: 61_035,
        bytes: 18_310_546,
        reads_per_second: 812.5,
        writes_per_second: 40.25,
        voters: info.replicas.iter().map(|replica| replica.id).collect(),
        learners: Vec::new(),
        meta: false,
        ..Default::default()
    };
    let mut reports: Vec<wire::NodeReport> =
        map.nodes.iter().map(|node| wire::NodeReport { node: node.id, ..Default::default() }).collect();
    for info in &map.shards {
        for held in &info.replicas {
            let at = usize::try_from(held.node - 1).unwrap_or_default();
            if let Some(report) = reports.get_mut(at) {
                report.replicas.push(replica(info, held));
            }
        }
    }
    reports
}

/// The median time of `work`, in milliseconds.
fn median<T>(mut work: impl FnMut() -> T) -> f64 {
    let mut times: Vec<f64> = (0..TIMES)
        .map(|_| {
            let begin = Instant::now();
            std::hint::black_box(work());
            begin.elapsed().as_secs_f64() * 1e3
        })
        .collect();
    times.sort_by(f64::total_cmp);
    times.get(TIMES / 2).copied().unwrap_or_default()
}

fn add_definitions(map: &mut wire::ClusterMap, quotas: u32) {
    for number in 0..COLLECTIONS {
        let (id, max_bytes) = (map.next_collection, (number < quotas).then_some(1 << 60));
        let name = format!("collection-{number}");
        map.collections.push(wire::CollectionInfo { id, name, max_bytes, ..Default::default() });
        map.indexes.extend([(1, "email"), (2, "city")].map(|(offset, path)| wire::IndexInfo {
            id: id + offset,
            collection: id,
            name: path.to_owned(),
            fields: vec![wire::IndexField { path: path.to_owned(), ..Default::default() }],
            unique: offset == 1,
            state: wire::IndexState::Ready.into(),
            ..Default::default()
        }));
        map.next_collection += 3;
    }
    map.epoch += 1;
}

/// The meta leader's work for an idle cluster in which every collection has documents in every shard, and its plan
/// once a node has died. The network's share is not included.
fn meta_leader(nodes: u64, shards: u32, quotas: u32) {
    let mut model = Model::new(nodes, shards, 3);
    add_definitions(Arc::make_mut(&mut model.catalog).map.as_mut().expect("it was initialised"), quotas);
    let map = model.catalog.map.clone().unwrap_or_default();
    let limited = map.collections.iter().filter(|info| info.max_bytes.is_some());
    let sizes = wire::CollectionSizes { bytes: limited.map(|info| (info.id, 16_000_000)).collect() };
    let encode = |mut report: wire::NodeReport| {
        let of_shards = report.replicas.iter_mut().filter(|replica| !replica.meta && quotas > 0);
        of_shards.for_each(|replica| replica.sizes = Some(sizes.clone()));
        report.encode_to_vec()
    };
    let sent: Vec<Vec<u8>> = model.reports().into_iter().map(encode).collect();
    let reports = median(|| {
        for bytes in &sent {
            let report = wire::NodeReport::decode(bytes.as_slice()).expect("a report");
            std::hint::black_box(model.observed.remote_sizes(&map, &report));
            model.observed.report(report);
            std::hint::black_box(model.observed.full_groups(&map));
        }
    });
    let round = median(|| model.plan());
    let config = Config::default();
    let conditions = median(|| {
        model.observed.tick(&map);
        status_document(&model.catalog, &model.observed, &config, 0)
    });
    let periodic =
        (round * PLANS_PER_SECOND + conditions * CONDITIONS_PER_SECOND) / f64::from(plan::slowdown(&map));
    let cores = (reports * REPORTS_PER_SECOND + periodic) / 1e3;
    model.kill(2);
    let repair = median(|| model.plan());
    println!(
        "{nodes:>5} {shards:>6} {quotas:>6} | {reports:>8.1} {round:>7.1} {conditions:>7.1} {repair:>7.1} | {cores:.2}"
    );
}

/// Unlike the times, these are the same on every machine.
fn rounds(nodes: u64, shards: u32) {
    let work = |change: &dyn Fn(&mut Model)| {
        let mut model = Model::new(nodes, shards, 1);
        change(&mut model);
        let work = model.run(|_| {});
        format!("{:>4} {:>7}", work.rounds, work.bytes / 1_000_000_000)
    };
    let (repair, drain) = (work(&|model| model.kill(2)), work(&|model| model.drain(2)));
    println!("{nodes:>5} {shards:>6} | {repair} | {drain} | {}", work(&|model| model.join(nodes)));
}

fn main() {
    println!("nodes shards | rounds and GB: repair one node | drain one | double");
    for (nodes, shards) in [(5, 400), (50, 4_000), (500, 16_384)] {
        rounds(nodes, shards);
    }
    println!(
        "nodes shards quotas | ms: all nodes' reports, a round, the conditions, a repair's plan | idle cores"
    );
    for (nodes, shards, quotas) in LEADER_SIZES {
        meta_leader(nodes, shards, quotas);
    }
    println!(
        "nodes shards | bytes: catalog, map, one change of it, a report, status | ms: a step, a report, a look, status"
    );
    for (nodes, shards) in SIZES {
        let mut catalog = cluster(nodes, shards);
        let map = catalog.map.clone().unwrap_or_default();
        let reports = reports(&map);
        let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
        observed.lead(1);
        for report in &reports {
            observed.report(report.clone());
        }
        // A move under way, as there is whenever something changes.
        let (from, to) = (map.shards[0].replicas[0].node, 1 + map.shards[0].replicas[2].node % nodes);
        let moves = vec![wire::Move { group: 1, from, to, bytes: 18_310_546, ..Default::default() }];
        let start = wire::StartOperation { asked: true, kind: 1, moves, ..Default::default() };
        catalog::apply(&mut catalog, wire::CatalogCommand { change: Some(Change::StartOperation(start)) });
        let begin = wire::BeginMove { operation: 1, r#move: 0, epoch: map.shards[0].epoch };
        let command = wire::CatalogCommand { change: Some(Change::BeginMove(begin)) };
        let before = ClusterMap::try_from(map.clone()).expect("a map");
        // What a member of the meta group does for one entry: a copy, the change, the record, the map for all.
        let step = || {
            let mut next = catalog.clone();
            catalog::apply(&mut next, command.clone());
            let record = next.encode_to_vec();
            let map = ClusterMap::try_from(next.map.clone().unwrap_or_default());
            (next, record, map)
        };
        let (next, record, after) = step();
        let after = after.expect("a map");
        assert!(after.epoch() > before.epoch(), "the step changed nothing");
        let change = after.update_since(&before).encoded_len();
        let report = reports.first().cloned().unwrap_or_default();
        let told = median(|| observed.report(report.clone()));
        let document = || serde_json::to_string(&status::document(&next, &observed)).expect("a document");
        let document_bytes = document().len();
        let look = Allowed { judge: true, plan: false, rebalance: true, leaders: false, moves_max: 4 };
        println!(
            "{nodes:>5} {shards:>6} | {:>9} {:>9} {change:>6} {:>7} {document_bytes:>9} | {:>7.2} {:>7.3} {:>7.2} {:>7.2}",
            record.len(),
            map.encoded_len(),
            report.encoded_len(),
            median(step),
            told,
            median(|| plan::next(&catalog.clone(), &observed, look)),
            median(document),
        );
    }
}
