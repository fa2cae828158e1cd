//! Builds of indexes whose claims are in all shards, and writes whose claims are in their own.

use std::sync::Arc;

use borough_node_storage::fault::defect::{Defect, PLANTED};
use borough_proto::cluster::format;
use borough_proto::wire::{self, OpStatus};
use borough_query::index::row::{claim_owner, claims_of};
use borough_state::index::{Index, violations};
use borough_state::tests::{command, delete, put, ttl, unit};

use super::cluster::{Cluster, SHARDS, in_ms, sleep_ms};
use super::invariants;
use super::workload::{EMAIL_INDEX, email_index, key, recover};
use crate::transactions::{Host, backfill, claims, recovery};

/// The documents of shard 0, each with an email of its own.
const USERS: usize = 60;

fn id(cluster: &Cluster, number: usize) -> String {
    cluster.id_in(0, &format!("u{number}-"))
}

fn user(id: &str, email: usize) -> wire::Op {
    put(id, &format!(r#"{{"email":"e{email}"}}"#))
}

/// Applies operations that need no claim.
fn apply(cluster: &Arc<Cluster>, ops: Vec<wire::Op>) {
    let (reply, _) = cluster.append(cluster.shard_of(&ops[0].id), &command(0, vec![unit(ops)]));
    assert!(reply.units[0].ops.iter().all(wire::OpReply::succeeded), "{reply:?}");
}

fn with_users() -> Arc<Cluster> {
    let cluster = Cluster::new(0);
    apply(&cluster, (0..USERS).map(|number| user(&id(&cluster, number), number)).collect());
    cluster
}

async fn define(cluster: &Arc<Cluster>, info: wire::IndexInfo, format: u32) {
    let map = wire::ClusterMap { indexes: vec![info], format, ..cluster.map.load().wire().clone() };
    cluster.map.store(Arc::new(map.try_into().unwrap()));
    for shard in 0..SHARDS {
        backfill::sync_definitions(&cluster.leader(shard)).await.unwrap();
    }
}

fn index(cluster: &Arc<Cluster>, shard: usize) -> Arc<Index> {
    Arc::clone(cluster.leader(shard).machine().indexes.load().get(1, EMAIL_INDEX).unwrap())
}

async fn step(cluster: &Arc<Cluster>, shard: usize) -> Result<bool, wire::Fault> {
    backfill::step(&cluster.leader(shard), &index(cluster, shard), 1000).await
}

/// How many claims the document of `id` holds, which must be all that it needs.
fn held_by(cluster: &Arc<Cluster>, id: &str) -> usize {
    let stored = |key: &wire::DocumentKey| cluster.leader(cluster.shard_of(&key.id)).replica.stored(key);
    let needed = claims_of(&index(cluster, 0).info, (&stored(&key(id)).unwrap()).into());
    for claim in &needed {
        assert_eq!(stored(claim).and_then(|claim| claim_owner(&claim.body)), Some(key(id)));
    }
    needed.len()
}

#[tokio::test(start_paused = true)]
async fn a_step_is_one_transaction_for_all_of_its_claims() {
    for (unique, global) in [(true, false), (false, true), (true, true)] {
        let cluster = with_users();
        define(&cluster, wire::IndexInfo { unique, global, ..email_index() }, format::CURRENT).await;
        let entries = || cluster.shards.each_ref().map(|shard| shard.lock().log.len());
        let before = entries();
        step(&cluster, 0).await.unwrap();
        assert_eq!(entries(), [before[0] + 1, before[1] + 2, before[2] + 2]);
        assert_eq!(cluster.leader(0).machine().locks.table().decisions.len(), 1);
        assert!(index(&cluster, 0).built);
        for number in 0..USERS {
            assert_eq!(held_by(&cluster, &id(&cluster, number)), usize::from(unique) + usize::from(global));
        }
        invariants::replicas(&cluster).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn only_live_duplicates_are_listed_in_either_format() {
    for format in [format::V7, format::CURRENT] {
        let cluster = with_users();
        let others = Vec::from_iter((0..12).map(|number| cluster.id_in(1, &format!("other{number}-"))));
        apply(&cluster, others.iter().enumerate().map(|(email, id)| user(id, email)).collect());
        // Half of these values' owners have expired, and so has a second owner of each of the next values.
        apply(&cluster, (0..6).map(|number| ttl(user(&id(&cluster, number), number), 10)).collect());
        apply(&cluster, (12..24).map(|email| ttl(user(&id(&cluster, USERS + email), email), 10)).collect());
        define(&cluster, email_index(), format).await;
        for shard in 0..SHARDS {
            step(&cluster, shard).await.unwrap();
            assert!(index(&cluster, shard).built);
        }
        sleep_ms(50).await;
        let listed = violations(&cluster.leader(1).storage().space, EMAIL_INDEX, &[], 100).unwrap();
        let mut listed =
            Vec::from_iter(listed.iter().map(|(key, _)| borough_state::parse_key(key).unwrap().id));
        listed.sort_by_key(|id| others.iter().position(|other| other == id));
        assert_eq!((&listed[..], index(&cluster, 0).violations), (&others[6..], 0));
        for id in (6..USERS).map(|number| id(&cluster, number)).chain(others[..6].iter().cloned()) {
            assert_eq!(held_by(&cluster, &id), 1);
        }
        invariants::replicas(&cluster).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_build_survives_a_change_of_leader_at_any_moment() {
    for (shard, after_ms) in (0..SHARDS).flat_map(|shard| (0..30).map(move |after_ms| (shard, after_ms))) {
        let cluster = with_users();
        define(&cluster, email_index(), format::CURRENT).await;
        let crash = async {
            sleep_ms(after_ms).await;
            cluster.change_leader(shard, true);
        };
        let _ = tokio::join!(step(&cluster, 0), crash);
        sleep_ms(50).await;
        for shard in 0..SHARDS {
            recover(cluster.leader(shard)).await;
        }
        step(&cluster, 0).await.unwrap();
        assert_eq!((index(&cluster, 0).built, index(&cluster, 0).violations), (true, 0));
        assert!((0..USERS).all(|number| held_by(&cluster, &id(&cluster, number)) == 1));
        assert!((0..SHARDS).all(|shard| !cluster.leader(shard).machine().locks.in_use()));
    }
}

#[tokio::test(start_paused = true)]
async fn documents_that_are_deleted_during_a_step_leave_no_claim() {
    for after_ms in 0..20 {
        let cluster = with_users();
        define(&cluster, email_index(), format::CURRENT).await;
        let clean = async || {
            let applied = cluster.shards[0].lock().log.len() as u64;
            claims::clean(&cluster.leader(0), EMAIL_INDEX, applied).await.unwrap();
        };
        let delete_all = async {
            sleep_ms(after_ms).await;
            apply(&cluster, (0..USERS).map(|number| delete(&id(&cluster, number))).collect());
            clean().await;
        };
        tokio::join!(step(&cluster, 0), delete_all).0.unwrap();
        clean().await;
        recovery::close_records(&cluster.leader(0)).await.unwrap();
        invariants::nothing_left(&cluster).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_with_claims_in_its_own_shard_keeps_its_order_with_or_without_transactions() {
    use OpStatus::{Created, Replaced, Taken};
    for format in [format::V7, format::CURRENT] {
        let cluster = Cluster::new(0);
        define(&cluster, wire::IndexInfo { partition_scope: true, ..email_index() }, format).await;
        let tenant = id(&cluster, 0);
        let write = async |items: &[(&str, usize)]| {
            let item = |&(sort, email): &(&str, usize)| {
                unit(vec![wire::Op { sort: Some(sort.to_owned()), ..user(&tenant, email) }])
            };
            let (reply, _) =
                cluster.write(command(0, items.iter().map(item).collect()), in_ms(1000)).await.unwrap();
            Vec::from_iter(reply.units.iter().map(|reply| reply.ops[0].status()))
        };
        assert_eq!(write(&[("a", 1), ("b", 2)]).await, [Created; 2]);
        let (_, entry) = cluster.shards[0].lock().log.last().cloned().unwrap();
        let entry: wire::Command = prost::Message::decode(entry).unwrap();
        assert_eq!(entry.units.iter().all(|unit| unit.step.is_none()), format == format::CURRENT);
        assert_eq!(write(&[("c", 3), ("d", 3), ("e", 1), ("f", 4)]).await, [Created, Taken, Taken, Created]);
        assert_eq!(write(&[("a", 5), ("g", 1), ("h", 1), ("i", 5)]).await, [Replaced, Created, Taken, Taken]);
        invariants::replicas(&cluster).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn apply_gives_a_value_of_its_own_shard_to_one_owner() {
    for (defect, status) in [(None, OpStatus::Taken), (Some(Defect::OwnClaimUnchecked), OpStatus::Created)] {
        let cluster = Cluster::new(0);
        define(&cluster, wire::IndexInfo { partition_scope: true, ..email_index() }, format::CURRENT).await;
        let write = async |sort: &str| {
            let item = wire::Op { sort: Some(sort.to_owned()), ..user(&id(&cluster, 0), 1) };
            let (reply, _) = cluster.write(command(0, vec![unit(vec![item])]), in_ms(1000)).await.unwrap();
            reply.units[0].ops[0].status()
        };
        PLANTED.set(defect);
        let statuses = [write("a").await, write("b").await];
        PLANTED.set(None);
        assert_eq!(statuses, [OpStatus::Created, status]);
    }
}
