//! A backfill step that takes all of its documents' claims at once. Data format 8.
//!
//! It is one transaction: each other shard prepares its claims together, and the step's own entry commits them. A shard
//! that meets a conflict or a lock is left out of the commit, and apply then reports the documents that lack a claim.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::fault::crash;
use borough_proto::wire::index_task::Task;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, Claim, Fault, HashRange, Outcome, Txn};
use borough_proto::{ClusterMap, ShardId};
use borough_state::index::{Index, next_remote_claims};
use borough_state::stored_key;
use borough_state::txn::{state_of, step_unit};
use futures::future::join_all;

use crate::shard::sealed;
use crate::transactions::claims::has_remote_claims;
use crate::transactions::coordinator::RunningGuard;
use crate::transactions::participant::{contended, quiescing};
use crate::transactions::recovery::{Resolution, resolve, take_finished};
use crate::transactions::{COMMIT_WITHIN_MS, Host, background_deadline, scan, shard_of};

/// Takes the next step. Returns it if it is unfinished, with the documents that lack a claim as its `duplicates`.
pub(super) async fn step(
    host: &impl Host,
    index: &Arc<Index>,
    documents_max: usize,
) -> Result<Option<wire::Backfill>, Fault> {
    let map = host.map();
    let own = map.shard(host.id()).map(HashRange::of_shard).ok_or_else(sealed)?;
    let (mut step, remote) = if has_remote_claims(&map, &index.info) {
        let index = Arc::clone(index);
        scan(host, move |storage| next_remote_claims(&storage.space, &index, documents_max, own)).await?
    } else {
        (index.next_step(documents_max), Vec::new())
    };
    // The commit would be refused, and its prepares would delay the transactions that the split waits for.
    if !remote.is_empty() && host.machine().is_quiet() {
        return Err(quiescing());
    }
    let known_repair = Some(host.machine().header().repair);
    let txn = Txn { nonce: host.random(), expires_ms: host.now_ms().saturating_add(COMMIT_WITHIN_MS) };
    let _running = RunningGuard::new(host, vec![txn]);
    let Prepares { mut resolutions, claims, failure } = prepare(host, txn, by_shard(&map, remote)).await;
    let result = if let Some(fault) = failure {
        Err(fault.with_outcome(Outcome::NotApplied))
    } else {
        step.claims = Some(Box::new(wire::BackfillClaims { prepared: claims }));
        let mut command = wire::Command {
            units: commit(txn, &resolutions).into_iter().collect(),
            index_task: Some(Box::new(wire::IndexTask { task: Some(Task::Backfill(step)) })),
            forget: take_finished(host),
            known_repair,
            own_hashes: Some(own),
            ..Default::default()
        };
        host.propose(&mut command, background_deadline()).await.map(|(reply, _)| reply.units)
    };
    if result.as_ref().is_ok_and(|replies| replies.iter().any(|reply| state_of(reply) == State::Committed)) {
        crash::reached("committed");
        resolutions.iter_mut().for_each(|one| one.commit = one.entry > 0);
    }
    // When the commit is in doubt, the participants inquire and the log decides.
    let is_in_doubt = result.as_ref().is_err_and(|fault| fault.outcome() != Outcome::NotApplied);
    if !(is_in_doubt || resolutions.is_empty()) {
        resolve(host, &resolutions).await;
    }
    Ok(result?.into_iter().find_map(|reply| reply.step?.unfinished).map(|step| *step))
}

fn by_shard(map: &ClusterMap, claims: Vec<Claim>) -> BTreeMap<ShardId, Vec<Claim>> {
    let mut shards = BTreeMap::<ShardId, Vec<Claim>>::new();
    for claim in claims {
        let Some(key) = &claim.key else { continue };
        shards.entry(shard_of(map, &key.id)).or_default().push(claim);
    }
    shards
}

/// The result of asking the other shards for their claims.
#[derive(Default)]
struct Prepares {
    /// An abort for each of them, with the log index of its prepare, or 0 unless it is known to have prepared.
    resolutions: Vec<Resolution>,
    claims: Vec<wire::PreparedClaim>,
    /// Why the transaction must not commit.
    failure: Option<Fault>,
}

/// Waits for no lock, so it cannot be part of a deadlock.
async fn prepare(host: &impl Host, txn: Txn, wanted: BTreeMap<ShardId, Vec<Claim>>) -> Prepares {
    let stored = |key: &Option<wire::DocumentKey>| key.as_ref().map(stored_key).unwrap_or_default();
    let (mut asked, mut calls) = (Vec::new(), Vec::new());
    for (shard, claims) in wanted {
        let listed = claims
            .iter()
            .map(|claim| wire::PreparedClaim { claim: stored(&claim.key), document: stored(&claim.owner) });
        asked.push((shard, Vec::from_iter(listed)));
        let step = wire::Step { txn: Some(txn), claims, kind: Some(Kind::Prepare(host.id().get())) };
        let units = vec![wire::Unit { step: Some(Box::new(step)), ..Default::default() }];
        calls.push(host.send(shard, wire::Steps { units, ..Default::default() }, background_deadline()));
    }
    let (results, mut prepares) = (join_all(calls).await, Prepares::default());
    for ((shard, claims), result) in asked.into_iter().zip(results) {
        let mut resolution = Resolution { txn, shard, entry: 0, commit: false };
        match result {
            // A revival may have compared the logs already, and would not report a prepare that only lost nodes have.
            Ok(_) if host.map().is_given_up(shard) => prepares.failure = Some(contended()),
            Ok((reply, entry)) if reply.units.first().map(state_of) == Some(State::Prepared) => {
                resolution.entry = entry;
                prepares.claims.extend(claims);
            }
            Ok(_) => {}
            Err(fault) => prepares.failure = Some(fault),
        }
        prepares.resolutions.push(resolution);
    }
    if !prepares.claims.is_empty() {
        crash::reached("claimed");
    }
    prepares
}

/// The unit that commits the shards that have prepared, if any has.
fn commit(txn: Txn, resolutions: &[Resolution]) -> Option<wire::Unit> {
    let prepared = resolutions.iter().filter(|one| one.entry > 0);
    let participants: Vec<_> =
        prepared.map(|one| wire::Participant { shard: one.shard.get(), entry: one.entry }).collect();
    (!participants.is_empty())
        .then(|| step_unit(txn, Kind::Commit(wire::Commit { participants, ..Default::default() })))
}
