//! Checks writes, transaction steps and subscription calls, and hands them to the shard's leader.

use std::sync::Arc;

use borough_net::load::costly::check_request;
use borough_proto::cluster::format;
use borough_proto::limits::PAGE_BYTES_MAX;
use borough_proto::wire::data_reply::Result as Answer;
use borough_proto::wire::op::Action;
use borough_proto::wire::subscription_call::Call;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_proto::{ClusterMap, CollectionId};
use borough_query::writes::write::delete_all;
use borough_state::index::{Indexes, Survey};
use prost::Message as _;
use tokio::time::Instant;

use super::RequestMemory;
use crate::node::Node;
use crate::raft::Shortcuts;
use crate::shard::Shard;
use crate::transactions::subscriptions::Subscription;
use crate::transactions::{self, Host, Leader, backfill, bulk, erase, participant};

pub(super) async fn serve_write(
    node: &Arc<Node>,
    map: &ClusterMap,
    shard: Shard,
    room: &mut RequestMemory<'_>,
    mut command: wire::Command,
    deadline: Instant,
) -> Result<(Answer, u64), Fault> {
    let checked = check_request(command.encoded_len(), deadline, || borough_state::validate(&command)).await;
    let late =
        |detail| Fault::new(FaultCode::DeadlineExceeded, detail).with_outcome(wire::Outcome::NotApplied);
    checked.map_err(|error| late(error.detail))?.map_err(|detail| Fault::new(FaultCode::Invalid, detail))?;
    // Check leadership first, because a follower's reasons to refuse need not apply to the leader.
    let leader = Leader::new(node, shard)?.on_behalf_of(room.caller);
    // See `required_epoch`.
    if command.map_epoch > map.epoch() {
        return Err(Fault::new(FaultCode::NotFresh, "this node has not received the cluster map yet"));
    }
    check_cascades(&leader.shard.machine.indexes.load(), &mut command)?;
    if let Some(Action::DeleteAll(all)) =
        command.units.first_mut().and_then(|unit| unit.ops.first_mut()?.action.as_mut())
    {
        choose_collections(map, all)?;
    }
    if command.units.iter().flat_map(|unit| &unit.ops).any(wire::Op::returns_document) {
        // Repeating a read is harmless, and a session would store its documents.
        command.session = None;
    }
    if let Some(reply) = crate::transactions::idempotency::misplaced_claim(map, leader.id(), &command) {
        return Ok((Answer::Write(reply), 0));
    }
    crate::transactions::idempotency::admit(map, &leader.shard, &mut command)?;
    room.require(leader.shard.reply_bytes(map, &command).await, deadline).await?;
    if let Some(op) =
        command.units.first_mut().and_then(|unit| unit.ops.first_mut()).filter(|op| op.in_steps().is_some())
    {
        let planned = Box::pin(find_obstacles(&leader, map, op, deadline)).await;
        planned.map_err(|fault| fault.with_outcome(wire::Outcome::NotApplied))?;
    }
    let several = command.units.iter().map(|unit| unit.ops.len()).sum::<usize>() > 1;
    let erasure = erase::requested_by(&command);
    let (mut reply, mut index) = if bulk::is_bulk(&leader.shard, &command, deadline) {
        Box::pin(bulk::write(&leader, command, deadline)).await?
    } else {
        transactions::write(&leader, command, deadline).await?
    };
    if let Some(erasure) = erasure {
        index = index.max(Box::pin(erase::proceed(&leader, *erasure, &mut reply, deadline)).await?);
    }
    if several {
        // Only a single patch returns its document. Several together could exceed the message size limit.
        reply.omit_merged_documents();
    }
    Ok((Answer::Write(reply), index))
}

/// Refuses a deletion that can reach a collection for which its sender has not checked the caller's rights. References
/// count while they are checked, because they may be enforced by the time the deletion gets its locks.
fn check_cascades(indexes: &Indexes, command: &mut wire::Command) -> Result<(), Fault> {
    let knows_references = std::mem::take(&mut command.knows_references);
    for unit in &mut command.units {
        let checked = match unit.checked_cascades.take() {
            Some(checked) => checked.collections,
            None if knows_references => continue,
            None => Vec::new(),
        };
        let is_checked = |op: &wire::Op| {
            let reached = indexes.cascades(std::iter::once(op));
            reached
                .iter()
                .all(|other| other.collection == op.collection || checked.contains(&other.collection))
        };
        if unit.ops.iter().all(is_checked) {
            continue;
        }
        return Err(if knows_references {
            let detail = "a reference has changed since the router checked the rights of this deletion";
            Fault::new(FaultCode::WrongEpoch, detail)
        } else {
            let detail = "this deletion can cascade through a reference; upgrade this router or client";
            Fault::new(FaultCode::OutdatedNode, detail)
        });
    }
    Ok(())
}

/// Adds to a deletion in steps what would stop it halfway, if its sender asks for that. Refusing it is left to apply,
/// which knows whether the request repeats one that has succeeded.
async fn find_obstacles(
    leader: &Leader,
    map: &ClusterMap,
    op: &mut wire::Op,
    deadline: Instant,
) -> Result<(), Fault> {
    if !op.in_steps().is_some_and(|steps| steps.check) {
        return Ok(());
    }
    let late = || Fault::new(FaultCode::DeadlineExceeded, "the deadline passed while looking for a restrict");
    let machine = &leader.shard.machine;
    let _turn = tokio::time::timeout_at(deadline, machine.surveying.lock()).await.map_err(|_| late())?;
    super::barrier(map, &leader.shard, None, Shortcuts::NONE, deadline).await?;
    let spares_shared = map.has(format::Feature::SharedReferrers);
    let (mut more, mut survey) =
        (true, Survey::new(machine.indexes.load_full(), op, leader.now_ms(), spares_shared));
    if survey.must_wait() {
        return Err(Fault::new(FaultCode::NotFresh, "a new reference has not read all its documents yet"));
    }
    while more {
        if Instant::now() >= deadline {
            return Err(late());
        }
        (more, survey) =
            transactions::scan(leader, move |storage| Ok((survey.next_page(&storage.space)?, survey)))
                .await?;
    }
    op.options.get_or_insert_default().in_steps =
        Some(wire::InSteps { check: false, obstacles: survey.obstacles });
    Ok(())
}

/// Brings the collections of a `:deleteAll` up to date with the leader's map, and into the order of their deletion.
fn choose_collections(map: &ClusterMap, all: &mut wire::DeleteAll) -> Result<(), Fault> {
    if std::mem::take(&mut all.include_new) {
        delete_all::include_new(map, all);
    }
    // A deleted collection is swept.
    all.collections.retain(|&id| !map.is_deleted(id));
    all.protected.retain(|&id| !map.is_deleted(id));
    if all.erase && all.collections.iter().chain(&all.protected).any(|&id| map.restore_of(id).is_some()) {
        return Err(transactions::closed_by_restore(map, "a collection that the erasure covers"));
    }
    // A restore that the sender did not know of is ordered after its request.
    all.collections.retain(|&id| map.restore_of(id).is_none());
    // An id's own document, such as a tenant's, goes last, so that an interrupted deletion can be found by it.
    all.collections
        .sort_by_key(|&id| map.collection_by_id(CollectionId(id)).is_some_and(|info| !info.sort_key));
    Ok(())
}

pub(super) async fn serve_subscription(
    node: &Arc<Node>,
    shard: Shard,
    room: &mut RequestMemory<'_>,
    call: wire::SubscriptionCall,
    deadline: Instant,
) -> Result<(Answer, u64), Fault> {
    // A leader without a quorum must not attract pulls, or report that no dead letters are left.
    if matches!(call.call, Some(Call::Peek(_) | Call::Redrive(_))) {
        super::barrier(&node.map.get(), &shard, None, Shortcuts::NONE, deadline).await?;
    }
    let leader = &Leader::new(node, shard)?.on_behalf_of(room.caller);
    if let Some(Call::Pull(pull)) = &call.call {
        room.require(pull.bytes_max.min(PAGE_BYTES_MAX.into()) as usize, deadline).await?;
    }
    let id = call.subscription;
    let reply = Subscription { node, leader, id, deadline }.serve(call).await?;
    // No subscription has id 0: `unconfirmed::ask_leaders` wants the shard to go by the map that it has by now.
    // Other faults, such as a full disk, must not hold up the deletion of a collection.
    if id == 0
        && let Err(fault) = Box::pin(backfill::drop_unused(leader)).await
        && fault.code() == FaultCode::NotLeader
    {
        return Err(fault);
    }
    Ok((Answer::Subscription(Box::new(reply)), leader.shard.group.state.applied()))
}

pub(super) async fn serve_steps(
    node: &Arc<Node>,
    shard: Shard,
    caller: u64,
    steps: wire::Steps,
    deadline: Instant,
) -> Result<(Answer, u64), Fault> {
    let (leader, map) = (Leader::new(node, shard)?.on_behalf_of(caller).serving(&steps), node.map.get());
    // Only the coordinator has checked that the collections exist. One that is newer than this map may have rules.
    if steps.units.iter().flat_map(|unit| &unit.ops).any(|op| op.collection >= map.wire().next_collection) {
        return Err(Fault::new(FaultCode::NotFresh, "this node has not received the cluster map yet"));
    }
    let (reply, index) = participant::serve(&leader, steps, deadline).await?;
    Ok((Answer::Write(reply), index))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use borough_proto::cluster::cluster_map::required_epoch;
    use borough_proto::rest::http_api::DeleteAllRequest;
    use borough_proto::wire::OpStatus;
    use borough_proto::wire::index_task::Task;
    use borough_state::tests::{command, delete, put, unit};

    use super::*;
    use crate::rpc::data::Origin;
    use crate::shard::tests::Alone;
    use crate::transactions::background_deadline;

    #[test]
    fn a_deletion_passes_only_if_its_cascades_were_checked() {
        let mut shard = borough_state::tests::Shard::default();
        // Deletions cascade from collection 1 to 2, and from there to 3.
        for (id, collection) in [(8, 2), (9, 3)] {
            let on_delete = wire::reference::OnDelete::Cascade.into();
            let reference =
                Some(wire::Reference { target: collection - 1, is_target_sorted: true, on_delete });
            let info = wire::IndexInfo { id, collection, reference, round: 1, ..Default::default() };
            let index_task = Some(Box::new(wire::IndexTask { task: Some(Task::Define(info)) }));
            shard.apply(wire::Command { index_task, ..Default::default() });
        }
        let indexes = Indexes::load(&shard.view).unwrap();
        let check = |knows_references: bool, op: wire::Op, checked: Option<Vec<u32>>| {
            let plain = command(0, vec![unit(vec![op])]);
            let mut sent = wire::Command { knows_references, ..plain.clone() };
            sent.units[0].checked_cascades =
                checked.map(|collections| Box::new(wire::CheckedCascades { collections }));
            let result = check_cascades(&indexes, &mut sent).map_err(|fault| fault.code());
            assert_eq!(sent, plain, "neither field reaches the log");
            result
        };
        assert_eq!(check(true, delete("a"), None), Ok(()));
        assert_eq!(check(true, delete("a"), Some(vec![2, 3])), Ok(()));
        assert_eq!(check(true, delete("a"), Some(vec![2])), Err(FaultCode::WrongEpoch));
        assert_eq!(check(false, delete("a"), None), Err(FaultCode::OutdatedNode));
        assert_eq!(check(false, wire::Op { collection: 3, ..delete("a") }, None), Ok(()));
        assert_eq!(check(false, put("a", "{}"), None), Ok(()));
        let delete_all = |collections: Vec<u32>| {
            let all = Box::new(wire::DeleteAll { collections, ..Default::default() });
            wire::Op { collection: 0, action: Some(Action::DeleteAll(all)), ..delete("a") }
        };
        assert_eq!(check(false, delete_all(vec![1, 2, 3]), None), Ok(()));
        assert_eq!(check(true, delete_all(vec![1, 2]), Some(Vec::new())), Err(FaultCode::WrongEpoch));
    }

    #[test]
    fn a_restore_that_the_sender_missed_refuses_only_an_erasure() {
        let map = wire::ClusterMap {
            epoch: 1,
            collections: [(1, "open"), (2, "closed")]
                .map(|(id, name)| wire::CollectionInfo { id, name: name.to_owned(), ..Default::default() })
                .into(),
            next_collection: 3,
            restores: vec![wire::Restore { collections: vec![2], ..Default::default() }],
            ..Default::default()
        };
        let map = ClusterMap::try_from(map).unwrap();
        let choose = |erase, include_new| {
            let mut all = wire::DeleteAll { collections: vec![1], erase, include_new, ..Default::default() };
            choose_collections(&map, &mut all).map(|()| all.collections).map_err(|fault| fault.code())
        };
        assert_eq!(choose(true, true), Err(FaultCode::Restoring));
        assert_eq!(choose(true, false), Ok(vec![1]));
        assert_eq!(choose(false, true), Ok(vec![1]));
    }

    #[test]
    fn unsorted_collections_are_deleted_from_last() {
        let info = |id: u32| wire::CollectionInfo {
            id,
            name: format!("c{id}"),
            sort_key: id.is_multiple_of(2),
            ..Default::default()
        };
        let collections = (1..=4).map(info).collect();
        let map = wire::ClusterMap { epoch: 1, collections, next_collection: 5, ..Default::default() };
        let mut all = wire::DeleteAll { collections: vec![1, 2], include_new: true, ..Default::default() };
        choose_collections(&ClusterMap::try_from(map).unwrap(), &mut all).unwrap();
        assert_eq!(all.collections, [2, 4, 1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_erasure_waits_until_the_leader_knows_of_a_deleted_collection() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let info = |&id: &u32| wire::CollectionInfo { id, name: format!("c{id}"), ..Default::default() };
        let map = |epoch: u64, ids: &[u32]| {
            let map = wire::ClusterMap {
                epoch,
                format: format::V7,
                shards: vec![wire::ShardInfo { last: u64::MAX, ..Default::default() }],
                collections: ids.iter().map(info).collect(),
                next_collection: 3,
                ..Default::default()
            };
            Arc::new(ClusterMap::try_from(map).unwrap())
        };
        let (old, new) = (map(1, &[1, 2]), map(2, &[1]));
        let request = DeleteAllRequest { erase: true };
        let (_, erase) = delete_all::unit(&new, delete_all::Scope::Known, "a", None, request).unwrap();
        let mut sent = command(0, vec![erase]);
        sent.map_epoch = required_epoch(&new, &sent.units);
        let covers_deleted = async |map: Arc<ClusterMap>| {
            assert!(alone.node.map.offer(Arc::clone(&map)));
            let (shard, deadline) = (alone.shard.clone(), background_deadline());
            let served = Box::pin(serve_write(
                &alone.node,
                &map,
                shard,
                &mut RequestMemory::new(&alone.node, &wire::DataRequest::default(), Origin::Network),
                sent.clone(),
                deadline,
            ))
            .await;
            let is_closed = alone.shard.machine.indexes.load().closed().contains(2);
            served.map(|_| is_closed).map_err(|fault| fault.code())
        };
        assert_eq!(covers_deleted(old).await, Err(FaultCode::NotFresh));
        assert_eq!(covers_deleted(new).await, Ok(true));
        alone.end().await;
    }

    /// A shard whose reference has changed in epoch 5, with the map of epoch 6, and a leader from before that.
    async fn after_a_revision() -> (Alone, Leader) {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let leader = Leader::new(&alone.node, alone.shard.clone()).unwrap();
        let on_delete = wire::reference::OnDelete::Cascade.into();
        let reference = Some(wire::Reference { target: 1, is_target_sorted: true, on_delete });
        let info = wire::IndexInfo { id: 3, collection: 2, reference, revision: 5, ..Default::default() };
        let index_task = Some(Box::new(wire::IndexTask { task: Some(Task::Define(info.clone())) }));
        let mut define = wire::Command { index_task, ..Default::default() };
        leader.propose(&mut define, background_deadline()).await.unwrap();
        assert!(transactions::backfill::build_empty(&leader, std::slice::from_ref(&info)).await.unwrap());
        let map = wire::ClusterMap {
            epoch: 6,
            format: format::V7,
            collections: [1, 2]
                .map(|id| wire::CollectionInfo { id, name: format!("c{id}"), ..Default::default() })
                .into(),
            indexes: vec![info],
            next_collection: 4,
            ..Default::default()
        };
        assert!(alone.node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap())));
        (alone, leader)
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_a_changed_reference_interrupts_is_sent_again_at_once() {
        let (alone, outdated) = after_a_revision().await;
        let session = Some(wire::Session { id: 1, sequence: 1, ..Default::default() });
        // A deletion does not share an entry with an earlier write of its id.
        let batch = wire::Command {
            session,
            ..command(0, vec![unit(vec![put("a", "{}")]), unit(vec![delete("a")])])
        };
        let started = Instant::now();
        let fault = transactions::write(&outdated, batch.clone(), background_deadline()).await.unwrap_err();
        assert_eq!((fault.code(), fault.outcome()), (FaultCode::Contended, wire::Outcome::Unknown));
        assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());

        let leader = Leader::new(&alone.node, alone.shard.clone()).unwrap();
        let (reply, _) = transactions::write(&leader, batch, background_deadline()).await.unwrap();
        let statuses = reply.units.iter().flat_map(|unit| &unit.ops).map(wire::OpReply::status);
        assert_eq!(Vec::from_iter(statuses), [OpStatus::Created, OpStatus::Deleted]);
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_participant_cascades_only_by_the_references_that_its_coordinator_has_checked() {
        let (alone, leader) = after_a_revision().await;
        let (again, later) = (Some(FaultCode::Contended), Some(FaultCode::NotFresh));
        for (checked_epoch, expected) in [(4, again), (5, None), (6, None), (7, later)] {
            let participant = leader.clone().serving(&wire::Steps { checked_epoch, ..Default::default() });
            let mut deletion = command(0, vec![unit(vec![delete("a")])]);
            let fault = participant.propose(&mut deletion, background_deadline()).await.err();
            assert_eq!(fault.map(|fault| fault.code()), expected);
        }
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_drops_a_deleted_index_before_it_confirms_the_map() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let leader = Leader::new(&alone.node, alone.shard.clone()).unwrap();
        let fields = vec![wire::IndexField { path: "name".into(), ..Default::default() }];
        let index = wire::IndexInfo { id: 2, collection: 1, fields, ..Default::default() };
        let index_task = Some(Box::new(wire::IndexTask { task: Some(Task::Define(index)) }));
        let mut define = wire::Command { index_task, ..Default::default() };
        leader.propose(&mut define, background_deadline()).await.unwrap();
        let map = wire::ClusterMap {
            epoch: 1,
            format: format::V7,
            collections: vec![wire::CollectionInfo { id: 1, ..Default::default() }],
            next_collection: 3,
            ..Default::default()
        };
        assert!(alone.node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap())));
        let refuses_a_number = async || {
            let mut write = command(0, vec![unit(vec![put("a", r#"{"name":7}"#)])]);
            let (reply, _) = leader.propose(&mut write, background_deadline()).await.unwrap();
            reply.units.iter().flat_map(|unit| &unit.ops).any(|op| op.status() == OpStatus::BadValue)
        };
        assert!(refuses_a_number().await);

        let ask = wire::SubscriptionCall { revision: 1, call: Some(Call::Peek(0)), ..Default::default() };
        Box::pin(serve_subscription(
            &alone.node,
            alone.shard.clone(),
            &mut RequestMemory::new(&alone.node, &wire::DataRequest::default(), Origin::Network),
            ask,
            background_deadline(),
        ))
        .await
        .unwrap();
        assert!(!refuses_a_number().await);
        alone.end().await;
    }
}
