//! Requests that reach a shard after it was replaced, as those of a router with an old map do.

use anyhow::{Context as _, Result, bail, ensure};
use borough_net::exchange::Forwarder;
use borough_proto::ShardId;
use borough_proto::data::document::DOCUMENT_ADD_ID;
use borough_proto::wire::data_reply::Result as Reply;
use borough_proto::wire::data_request::Op;
use borough_proto::wire::{self, OpStatus};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, indexes, reshard};
use jepsen_tests::wait::until;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{collection_id, connect, one_shard};
use crate::events::watch::write_round;

const DOCUMENTS: usize = 16;
/// Pages end inside each successor, and one spans both.
const PAGE_SIZE: u32 = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_shards_forward_late_requests() -> Result<()> {
    late_requests(&one_shard(1, &[]).await?).await
}

pub async fn send(nodes: &Forwarder, shard: u32, op: Op) -> Result<Reply> {
    Ok(Box::pin(nodes.pass_on(ShardId(shard), op, Instant::now() + HEAL_LIMIT)).await?.body)
}

/// Splits shard 0, merges its halves, and sends requests for it after each step.
pub async fn late_requests(cluster: &Cluster) -> Result<()> {
    let (http, nodes) = (&cluster.http(), &*connect(cluster));
    http.create_collection("late", &json!({})).await?;
    indexes::create(http, "late", "round", &json!({"fields": [{"field": "round", "type": "number"}]}))
        .await?;
    write_round(http, "late", DOCUMENTS, 0).await?;
    let collection = collection_id(nodes, "late").await?;
    let index = until(HEAL_LIMIT, "the index in the map", || async {
        Ok(nodes.watch().map().indexes_of(collection).find(|index| index.name == "round").context("none")?.id)
    });
    let late = Late { nodes, users: collection_id(nodes, "users").await?, collection, index: index.await? };
    let (listed, queried) = (late.list(&[0]).await?, late.query(&[0]).await?);
    check_eq!((listed.len(), queried.len()), (DOCUMENTS, DOCUMENTS));
    let mut written = vec![late.write(1).await?];
    let mut search = json!({"filter": "id != \"\"", "scan": true, "pageSize": PAGE_SIZE});
    search["pageToken"] =
        http.post("/v1/late:query", &search).expect(200).await?.json()?["nextPageToken"].clone();

    let halves = reshard::run(http, 0, false).await?;
    for round in 1..=2 {
        if round == 2 {
            reshard::run(http, halves[0], true).await?;
        }
        write_round(http, "late", DOCUMENTS, round).await?;
        check_eq!(late.read().await?, vec![round; DOCUMENTS], "forwarded read");
        // The first write was applied by shard 0, and each later one by the shards of its round.
        written.push(late.write(round + 1).await?);
        for (sequence, first) in (1..).zip(&written) {
            ensure!(first.iter().all(|(status, _)| *status == OpStatus::Created), "{first:?}");
            check_eq!(late.write(sequence).await?, *first, "resent write {sequence}");
        }
        let page = http.post("/v1/late:query", &search).expect(200).await?.json()?;
        check_eq!(page["items"][0]["id"], listed[PAGE_SIZE as usize], "a token from before the split");
        // After the merge, each half must cover only its own part of their successor.
        for shards in [&[0][..], &halves[..]] {
            check_eq!(late.list(shards).await?, listed, "forwarded listing of {shards:?}");
            check_eq!(late.query(shards).await?, queried, "forwarded query of {shards:?}");
            check_eq!(late.sorted(shards).await?, DOCUMENTS as u64, "forwarded sort of {shards:?}");
            for index in [0, late.index] {
                check_eq!(
                    late.select(shards, index, false).await?,
                    (listed.clone(), 0),
                    "selection of {shards:?}"
                );
                check_eq!(late.aggregate(shards, index).await?, DOCUMENTS as u64, "aggregate of {shards:?}");
                check_eq!(late.select(shards, index, true).await?.1, DOCUMENTS as u64, "total of {shards:?}");
                check_eq!(
                    late.count(shards, index).await?,
                    DOCUMENTS as u64,
                    "forwarded count of {shards:?}"
                );
            }
        }
    }
    Ok(())
}

struct Late<'a> {
    nodes: &'a Forwarder,
    users: u32,
    collection: u32,
    index: u32,
}

impl Late<'_> {
    fn key(&self, id: String) -> wire::DocumentKey {
        wire::DocumentKey { collection: self.collection, id, sort: None }
    }

    /// The round of each document, as shard 0 returns it.
    async fn read(&self) -> Result<Vec<u64>> {
        let keys = (0..DOCUMENTS).map(|id| self.key(id.to_string())).collect();
        let read = Op::Read(wire::Read { keys, ..Default::default() });
        let Reply::Read(reply) = send(self.nodes, 0, read).await? else { bail!("not a read") };
        let round = |(id, item): (usize, wire::ReadItem)| {
            let document = item.document.context("no document")?;
            check_eq!(document.id, id.to_string());
            serde_json::from_slice::<Value>(&document.body)?["round"].as_u64().context("no round")
        };
        reply.items.into_iter().enumerate().map(round).collect()
    }

    /// Sends shard 0 a batch of puts that depends only on `sequence`. Returns their statuses and versions.
    async fn write(&self, sequence: u64) -> Result<Vec<(OpStatus, u64)>> {
        let put = |number| {
            let action =
                Some(wire::op::Action::Put(wire::Put { document: "{}".into(), flags: DOCUMENT_ADD_ID }));
            let op = wire::Op {
                collection: self.users,
                id: format!("{sequence}-{number}"),
                action,
                ..Default::default()
            };
            wire::Unit { ops: vec![op], ..Default::default() }
        };
        let session = Some(wire::Session { id: 7, sequence, acknowledged: 0 });
        let command =
            Some(wire::Command { session, units: (0..DOCUMENTS).map(put).collect(), ..Default::default() });
        let Reply::Write(reply) = send(self.nodes, 0, Op::Write(wire::Write { command })).await? else {
            bail!("not a write")
        };
        check_eq!(reply.units.len(), DOCUMENTS);
        Ok(reply.units.iter().flat_map(|unit| &unit.ops).map(|op| (op.status(), op.version)).collect())
    }

    async fn list(&self, shards: &[u32]) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        for &shard in shards {
            let mut scan = wire::Scan { collection: self.collection, limit: PAGE_SIZE, ..Default::default() };
            loop {
                let Reply::Scan(page) = send(self.nodes, shard, Op::Scan(scan.clone())).await? else {
                    bail!("not a scan")
                };
                scan.after = page.items.last().map(|last| self.key(last.id.clone()));
                ids.extend(page.items.into_iter().map(|item| item.id));
                if !page.more {
                    break;
                }
                ensure!(scan.after.is_some() && ids.len() <= DOCUMENTS, "the listing does not end: {ids:?}");
            }
        }
        Ok(ids)
    }

    /// Counts with an aggregate. Each successor continues from its own rank.
    async fn aggregate(&self, shards: &[u32], index: u32) -> Result<u64> {
        let mut due: Vec<_> = shards.iter().map(|&shard| (shard, None, None)).collect();
        let mut total = 0;
        while let Some((shard, hashes, after)) = due.pop() {
            let select = wire::Select {
                after,
                aggregate: Some(wire::Aggregate::default()),
                rows_max: PAGE_SIZE,
                bytes_max: u32::MAX,
                ..Default::default()
            };
            let scan =
                wire::IndexScan { index, hashes, select: Some(Box::new(select)), ..Default::default() };
            let mut replies = vec![(hashes, self.rows(shard, &scan).await?)];
            while let Some((hashes, reply)) = replies.pop() {
                replies.extend(
                    reply.parts.into_iter().map(|part| (part.hashes, part.reply.unwrap_or_default())),
                );
                total +=
                    reply.groups.iter().flat_map(|all| &all.groups).map(|group| group.count).sum::<u64>();
                due.extend(reply.resume.map(|rank| (shard, hashes, Some(rank))));
            }
        }
        Ok(total)
    }

    async fn rows(&self, shard: u32, scan: &wire::IndexScan) -> Result<wire::IndexScanReply> {
        let scan = Op::IndexScan(wire::IndexScan { collection: self.collection, ..scan.clone() });
        let Reply::IndexScan(reply) = send(self.nodes, shard, scan).await? else {
            bail!("not an index scan")
        };
        Ok(reply)
    }

    /// All documents have the same value, so their rows are in the order of their hashes.
    async fn query(&self, shards: &[u32]) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        for &shard in shards {
            let mut scan = wire::IndexScan { index: self.index, limit: PAGE_SIZE, ..Default::default() };
            loop {
                let page = self.rows(shard, &scan).await?;
                ids.extend(page.items.iter().filter_map(|item| Some(item.document.as_ref()?.id.clone())));
                let Some(last) = page.items.last().filter(|_| page.more) else { break };
                scan.start = [&last.position[..], &[0]].concat().into();
                ensure!(ids.len() <= DOCUMENTS, "the query does not end: {ids:?}");
            }
        }
        Ok(ids)
    }

    /// The ids of a selection or their count, from replies that each end at the bound on their work.
    async fn select(&self, shards: &[u32], index: u32, count: bool) -> Result<(Vec<String>, u64)> {
        let (mut ids, mut total) = (Vec::new(), 0);
        for &shard in shards {
            let mut select = wire::Select { rows_max: PAGE_SIZE, bytes_max: u32::MAX, ..Default::default() };
            loop {
                let scan = wire::IndexScan {
                    index,
                    count,
                    select: Some(Box::new(select.clone())),
                    ..Default::default()
                };
                let page = self.rows(shard, &scan).await?;
                ids.extend(page.items.iter().filter_map(|item| Some(item.document.as_ref()?.id.clone())));
                total += page.count;
                if page.resume.is_none() {
                    break;
                }
                ensure!(page.resume > select.after, "the selection does not advance: {ids:?}");
                select.after = page.resume;
            }
        }
        Ok((ids, total))
    }

    /// How many matches a sort sees, when each successor continues on its own.
    async fn sorted(&self, shards: &[u32]) -> Result<u64> {
        let (mut legs, mut total) = (shards.iter().map(|&shard| (shard, None, None)).collect::<Vec<_>>(), 0);
        while let Some((shard, hashes, after)) = legs.pop() {
            let sort = Some(wire::Sort { limit: 1, counts: true, ..Default::default() });
            let select =
                wire::Select { after, sort, rows_max: PAGE_SIZE, bytes_max: u32::MAX, ..Default::default() };
            let scan = wire::IndexScan { hashes, select: Some(Box::new(select)), ..Default::default() };
            let mut replies = vec![(hashes, self.rows(shard, &scan).await?)];
            while let Some((hashes, reply)) = replies.pop() {
                ensure!(reply.folded, "not sorted: {reply:?}");
                total += reply.count;
                legs.extend(reply.resume.map(|after| (shard, hashes, Some(after))));
                replies.extend(
                    reply.parts.into_iter().map(|part| (part.hashes, part.reply.unwrap_or_default())),
                );
            }
        }
        Ok(total)
    }

    async fn count(&self, shards: &[u32], index: u32) -> Result<u64> {
        let mut total = 0;
        for &shard in shards {
            let mut resume = Some(Default::default());
            while let Some(start) = resume {
                let part = self
                    .rows(shard, &wire::IndexScan { index, start, count: true, ..Default::default() })
                    .await?;
                (total, resume) = (total + part.count, part.resume);
            }
        }
        Ok(total)
    }
}
