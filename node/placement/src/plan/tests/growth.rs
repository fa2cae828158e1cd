//! What the status says while the planner gives new nodes their share.

use borough_proto::cluster::format;
use borough_proto::rest::http_api::Growth;
use borough_proto::wire::reshard_change::Action;

use super::*;
use crate::operations::reshard;
use crate::{PlacementConfig, growth};

/// The documents of the whole cluster.
const BYTES: u64 = 4000;
const SECOND_MS: u64 = 1000;
const HOUR_MS: u64 = 3600 * SECOND_MS;

/// A cluster that started small, in which each step takes a second.
struct Site {
    catalog: wire::Catalog,
    settings: PlacementConfig,
    now_ms: u64,
}

fn joining(node: u64) -> wire::JoinRequest {
    let version = format!("1+f{}.a", format::V4);
    wire::JoinRequest { incarnation: format!("i{node}"), version, ..Default::default() }
}

impl Site {
    /// An hour after its last node has got its share.
    fn of(nodes: u64) -> Self {
        let mut catalog = wire::Catalog::default();
        let init = wire::InitCatalog {
            cluster_id: "c".to_owned(),
            shards: 1,
            replicas: 3,
            node: Some(joining(1)),
            meta_replica: 1,
            format: format::V4,
            start_small: true,
            ..Default::default()
        };
        commit(&mut catalog, Change::Init(init));
        let mut site = Self { catalog, settings: PlacementConfig::default(), now_ms: HOUR_MS };
        (2..=nodes).for_each(|node| site.join(node));
        site.finish();
        site.now_ms += HOUR_MS;
        site
    }

    fn join(&mut self, node: u64) {
        assert_eq!(commit(&mut self.catalog, Change::Join(joining(node))).refused, "");
    }

    fn map(&self) -> &wire::ClusterMap {
        self.catalog.map.as_ref().unwrap()
    }

    /// It is built anew each time, as by a new meta leader.
    fn observed(&self) -> Observed {
        let mut observed = Observed::new(Duration::from_secs(60), Duration::from_secs(120));
        for node in &self.map().nodes {
            let led = self.map().shards.iter().filter(|info| info.replicas[0].node == node.id);
            let replicas = led.map(|info| wire::ReplicaReport {
                shard: info.id,
                leader: true,
                term: 1,
                bytes: BYTES >> (info.last - info.first).leading_zeros(),
                ..Default::default()
            });
            observed.report(wire::NodeReport {
                node: node.id,
                replicas: replicas.collect(),
                disk_free_bytes: 1 << 40,
                ..Default::default()
            });
        }
        observed
    }

    fn shown(&self) -> Option<Growth> {
        growth::describe(&self.catalog, &self.observed(), &self.settings, self.now_ms)
    }

    fn reshard(&self, id: u64, action: Action) -> Change {
        Change::Reshard(wire::ReshardChange { stamp_ms: self.now_ms, id, action: Some(action) })
    }

    /// Records what the meta leader does next. Returns whether that is anything.
    fn step(&mut self) -> bool {
        self.now_ms += SECOND_MS;
        let (observed, stamp_ms) = (self.observed(), self.now_ms);
        let mut changes: Vec<Change> =
            decided(&self.catalog, &observed, ALL).into_iter().filter_map(recorded).collect();
        if let Some(running) = self.map().running_reshard() {
            changes = vec![self.reshard(running.id, Action::Commit(true))];
        } else if changes.is_empty()
            && let Some((shard, _)) = reshard::due(
                &self.catalog,
                &observed,
                &crate::config::PlacementConfig { split_bytes: u64::MAX, ..Default::default() },
                stamp_ms,
                |_| false,
            )
        {
            let start = reshard::start(self.map(), &observed, shard, false).unwrap();
            changes.push(self.reshard(0, Action::Start(start)));
        }
        let has_changes = !changes.is_empty();
        for mut change in changes {
            if let Change::StartOperation(start) = &mut change {
                start.stamp_ms = stamp_ms;
            } else if let Change::EndOperation(end) = &mut change {
                end.stamp_ms = stamp_ms;
            }
            commit(&mut self.catalog, change);
        }
        has_changes
    }

    /// What the status says before each step, until nothing is left to do.
    fn finish(&mut self) -> Vec<Option<Growth>> {
        let mut shown = vec![self.shown()];
        while self.step() {
            shown.push(self.shown());
            assert!(shown.len() < 1000, "the plan does not come to rest");
        }
        shown
    }
}

#[test]
fn the_splits_and_moves_for_a_fourth_node_are_one_growth() {
    let mut site = Site::of(3);
    assert_eq!(site.shown(), None);
    site.join(4);
    let first = site.shown().unwrap();
    // One split, and three of four shards move.
    assert_eq!(first.bytes_total, BYTES + BYTES / 4 * 3);
    assert_eq!(first.to_string(), "growing onto node 4: 0 B of 6.84 KiB");

    let all = site.finish();
    assert_eq!((site.map().shards.len(), all.last()), (4, Some(&None)));
    let shown: Vec<&Growth> = all.iter().map_while(Option::as_ref).collect();
    assert_eq!(shown.len(), all.iter().flatten().count(), "it seemed to have ended: {all:#?}");
    assert!(shown.is_sorted_by_key(|growth| growth.bytes_done), "{shown:#?}");
    for growth in &shown {
        assert!(growth.nodes == [4] && growth.waits.is_none(), "{growth:?}");
        assert!(growth.bytes_done < growth.bytes_total, "{growth:?}");
        assert_eq!(growth.seconds_left.is_some(), growth.bytes_done > 0, "{growth:?}");
    }
    let operations: BTreeSet<&String> = shown.iter().flat_map(|growth| &growth.operations).collect();
    assert!(operations.len() > 1 && shown.last().unwrap().bytes_done >= BYTES, "{shown:#?}");
}

#[test]
fn a_later_growth_starts_afresh_and_includes_nodes_that_join_meanwhile() {
    let mut site = Site::of(4);
    site.join(5);
    let first = site.shown().unwrap();
    assert_eq!((first.nodes, first.bytes_done), (vec![5], 0));
    site.step();
    site.join(6);
    assert_eq!(site.shown().unwrap().nodes, [5, 6]);
    assert_eq!(site.finish().last(), Some(&None));
}

#[test]
fn a_second_copy_is_a_growth_and_a_node_that_gets_nothing_is_none() {
    let mut site = Site::of(1);
    site.join(2);
    assert_eq!(site.shown().unwrap().bytes_total, BYTES);

    let mut site = Site::of(3);
    site.settings.auto_split = Some(false);
    site.join(4);
    assert_eq!(site.shown(), None);
}

#[test]
fn a_growth_says_why_it_waits_after_a_failed_split() {
    let mut site = Site::of(3);
    site.join(4);
    while site.map().running_reshard().is_none() {
        assert!(site.step(), "no split has started");
    }
    let id = site.map().running_reshard().unwrap().id;
    let failure = site.reshard(id, Action::Fail("a test".to_owned()));
    commit(&mut site.catalog, failure);
    let shown = site.shown().unwrap();
    assert_eq!((shown.bytes_done, shown.seconds_left), (0, None));
    assert!(shown.waits.unwrap().contains("has failed"));
}

#[test]
fn a_dead_node_without_replicas_is_not_a_new_one() {
    let mut site = Site::of(3);
    [4, 5].into_iter().for_each(|node| site.join(node));
    let mut observed = site.observed();
    observed.lose(NodeId(4));
    assert_eq!(growth::describe(&site.catalog, &observed, &site.settings, site.now_ms).unwrap().nodes, [5]);
}
