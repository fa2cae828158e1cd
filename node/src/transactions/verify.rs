//! `borough cluster check --indexes` for one shard: rows, counts, claims and references against the documents, while writes go on.

use std::collections::BTreeMap;

use borough_proto::cluster::replicas::ShardIndexCheck;
use borough_proto::wire::{self, Claim, Fault};
use borough_proto::{ClusterMap, CollectionId};
use borough_state::index::audit::{Audit, Link};
use borough_state::parse_key;
use futures::future::try_join_all;

use super::claims::{self, READS_MAX, holder_version};
use super::{Host, Leader, background_deadline, scan};

const CHUNK_BYTES: usize = 256 << 10;

/// Reads the whole shard as of one moment.
///
/// # Errors
/// When a shard does not answer, or the scan fails.
pub async fn check(leader: &Leader) -> Result<ShardIndexCheck, Fault> {
    let indexes = leader.machine().indexes.load_full();
    let mut more = !indexes.is_empty();
    let (mut audit, (mut records, _)) = (Audit::new(indexes), leader.shard.group.state.begin_scan());
    let (mut unclaimed, mut without_rows) = (0, 0);
    let mut dangling = BTreeMap::<u32, u64>::new();
    while more {
        let suspects: Vec<Link>;
        (audit, records, suspects, more) = scan(leader, move |storage| {
            let chunk = records.next_chunk(CHUNK_BYTES)?.unwrap_or_default();
            chunk.iter().try_for_each(|entry| audit.add(entry))?;
            if let Some((last, _)) = chunk.last() {
                records.acknowledge(last.clone());
            }
            let suspects = audit.take_suspects(&storage.space)?;
            Ok((audit, records, suspects, !chunk.is_empty()))
        })
        .await?;
        for link in suspects {
            if Box::pin(dangles(leader, &link)).await? {
                *dangling.entry(link.reference).or_default() += 1;
            }
        }
        let map = leader.map();
        audit
            .claims
            .retain(|needed| needed.claim.as_ref().is_some_and(|claim| !map.is_deleted(claim.collection)));
        for needed in std::mem::take(&mut audit.claims).chunks(READS_MAX) {
            let checks: Vec<_> = needed.iter().map(|needed| lacks_claim(leader, needed)).collect();
            for (needed, lacks) in needed.iter().zip(try_join_all(checks).await?) {
                let is_row = needed.claim.as_ref().is_some_and(|claim| is_global_row(&leader.map(), claim));
                *(if is_row { &mut without_rows } else { &mut unclaimed }) += usize::from(lacks);
            }
        }
    }
    let map = leader.map();
    let describe = |(index, what): (wire::IndexInfo, String)| {
        let collection =
            map.collection_by_id(CollectionId(index.collection)).filter(|_| !map.is_deleted(index.id))?;
        let kind = if index.reference.is_some() { "reference" } else { "index" };
        let name = if index.name.is_empty() { String::new() } else { format!(", {kind} {}", index.name) };
        Some(format!("{}{name}: {what}", collection.name))
    };
    let mut differences = audit.differences();
    for (reference, count) in dangling {
        // A restore or a standby installs documents in any order.
        let info = map.index(reference).filter(|info| map.restore_of(info.collection).is_none());
        differences.extend(info.map(|info| (info.clone(), format!("keys without a target: {count}"))));
    }
    let mut problems: Vec<_> = differences.into_iter().filter_map(describe).collect();
    problems.extend((unclaimed > 0).then(|| format!("unique values without a claim: {unclaimed}")));
    problems.extend((without_rows > 0).then(|| format!("missing global rows: {without_rows}")));
    Ok(ShardIndexCheck { shard: leader.id().get(), documents: audit.documents, rows: audit.rows, problems })
}

/// Whether the referring document is still unchanged after its target is seen to be missing, or to have a TTL.
async fn dangles(leader: &Leader, link: &Link) -> Result<bool, Fault> {
    let (Some(target), Some(referrer)) = (parse_key(&link.target), parse_key(&link.referrer)) else {
        return Ok(false);
    };
    if leader.read(target, background_deadline()).await?.is_some_and(|found| found.expires_ms.is_none()) {
        return Ok(false);
    }
    Ok(leader.read(referrer, background_deadline()).await?.is_some_and(|found| found.version == link.version))
}

fn is_global_row(map: &ClusterMap, claim: &wire::DocumentKey) -> bool {
    map.index(claim.collection).is_some_and(|index| index.global) && claim.sort.is_some()
}

/// Whether the document has the value both before and after its claim is seen to be missing.
async fn lacks_claim(leader: &Leader, needed: &wire::ValueChange) -> Result<bool, Fault> {
    let is_claimed = || async {
        let claim = claims::read(leader, needed.claim.clone().unwrap_or_default()).await?;
        Ok::<_, Fault>(claim.is_some_and(|claim| claim.owner == needed.owner))
    };
    if is_claimed().await? {
        return Ok(false);
    }
    let claim = Claim { key: needed.claim.clone(), owner: needed.owner.clone(), replaces: 0 };
    let version = holder_version(leader, &claim, background_deadline()).await?;
    Ok(version.is_some()
        && !is_claimed().await?
        && version == holder_version(leader, &claim, background_deadline()).await?)
}
