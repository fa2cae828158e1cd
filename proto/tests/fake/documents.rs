//! Documents in memory for a fake node: enough of the data plane to test a router or a direct client.
//!
//! It is included like `node.rs`. Those crates must not depend on the real state machine.

use std::collections::{BTreeMap, HashMap};

use borough_proto::cluster::key::{hash_id, ranges};
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, OpStatus, data_reply, data_request};

/// Collection, hash, id and sort key: the order of scans.
type Key = (u32, u64, String, Option<String>);

#[derive(Default)]
pub struct Documents {
    documents: BTreeMap<Key, wire::Document>,
    /// The fingerprint and outcome for each idempotency key and position.
    keyed: HashMap<(String, u32), (u64, wire::UnitReply)>,
    /// The reply to each command, by session, shard and sequence number. A resent command gets it again.
    pub applied: HashMap<(u64, u32, u64), wire::CommandReply>,
    version: u64,
}

fn place(collection: u32, id: &str, sort: Option<&str>) -> Key {
    (collection, hash_id(id), id.to_owned(), sort.map(str::to_owned))
}

impl Documents {
    /// `shards` is the number of shards in the map.
    pub fn answer(&mut self, request: wire::DataRequest, shards: u32) -> data_reply::Result {
        match request.op.unwrap() {
            data_request::Op::Read(read) => data_reply::Result::Read(self.read(read)),
            data_request::Op::Write(write) => {
                data_reply::Result::Write(self.write(request.shard, write.command.unwrap()))
            }
            data_request::Op::Scan(scan) => {
                let (first, last) = ranges(shards)[request.shard as usize];
                data_reply::Result::Scan(self.scan(scan, first, last))
            }
            data_request::Op::IndexScan(_)
            | data_request::Op::Steps(_)
            | data_request::Op::Subscription(_) => {
                unreachable!("tested on real nodes")
            }
        }
    }

    /// The log index. It differs from the latest version, so that a test notices if they are confused.
    pub fn index(&self) -> u64 {
        self.version + 100
    }

    fn read(&self, read: wire::Read) -> wire::ReadReply {
        let item = |key: &wire::DocumentKey| {
            let locked = read.skips_locked && key.id.starts_with("locked");
            let document = self.documents.get(&place(key.collection, &key.id, key.sort.as_deref()));
            let document = document.filter(|_| !locked).cloned();
            wire::ReadItem { cache_hit: document.is_some(), document, locked }
        };
        wire::ReadReply { items: read.keys.iter().map(item).collect() }
    }

    fn scan(&self, scan: wire::Scan, first: u64, last: u64) -> wire::ScanReply {
        let inside = |key: &Key| {
            key.0 == scan.collection
                && (first..=last).contains(&key.1)
                && scan.partition.as_ref().is_none_or(|id| *id == key.2)
                && scan.start.as_ref().is_none_or(|start| key.3.as_ref().is_some_and(|sort| sort >= start))
                && scan.end.as_ref().is_none_or(|end| key.3.as_ref().is_some_and(|sort| sort < end))
        };
        let mut keys: Vec<&Key> = self.documents.keys().filter(|key| inside(key)).collect();
        if scan.reverse {
            keys.reverse();
        }
        if let Some(after) = &scan.after {
            let after = place(after.collection, &after.id, after.sort.as_deref());
            keys.retain(|key| if scan.reverse { **key < after } else { **key > after });
        }
        let more = keys.len() > scan.limit as usize;
        let items = keys.iter().take(scan.limit as usize).map(|key| self.documents[*key].clone()).collect();
        wire::ScanReply { items, more }
    }

    fn write(&mut self, shard: u32, command: wire::Command) -> wire::CommandReply {
        let session = command.session.unwrap();
        let sent = (session.id, shard, session.sequence);
        if let Some(reply) = self.applied.get(&sent) {
            return reply.clone();
        }
        let units = command.units.iter().map(|unit| self.unit(unit)).collect();
        let reply = wire::CommandReply { units, ..Default::default() };
        self.applied.insert(sent, reply.clone());
        reply
    }

    fn unit(&mut self, unit: &wire::Unit) -> wire::UnitReply {
        if let Some(key) = &unit.idempotency
            && let Some((fingerprint, reply)) = self.keyed.get(&(key.key.clone(), key.position))
        {
            if *fingerprint == key.fingerprint {
                return wire::UnitReply { replayed: true, ..reply.clone() };
            }
            let ops = vec![failed(OpStatus::KeyReused, 0); unit.ops.len()];
            return wire::UnitReply { ops, ..Default::default() };
        }
        let before = self.documents.clone();
        let mut ops: Vec<wire::OpReply> = unit.ops.iter().map(|op| self.op(op)).collect();
        if ops.iter().any(|op| op.status >= OpStatus::NotFound as i32) {
            self.documents = before;
            for op in ops.iter_mut().filter(|op| op.status < OpStatus::NotFound as i32) {
                *op = failed(OpStatus::Aborted, 0);
            }
        }
        let note = unit.idempotency.as_ref().and_then(|key| key.note.clone());
        let reply = wire::UnitReply { ops, replayed: false, note, ..Default::default() };
        if let Some(key) = &unit.idempotency {
            self.keyed.insert((key.key.clone(), key.position), (key.fingerprint, reply.clone()));
        }
        reply
    }

    fn op(&mut self, op: &wire::Op) -> wire::OpReply {
        let key = place(op.collection, &op.id, op.sort.as_deref());
        let old = self.documents.get(&key).cloned();
        let version = old.as_ref().map_or(0, |old| old.version);
        if let Some(condition) = &op.precondition {
            if condition.if_absent && old.is_some() {
                return failed(OpStatus::Exists, version);
            }
            let unmatched = !condition.if_match.is_empty() && !condition.if_match.contains(&version);
            if unmatched
                || (condition.if_present && old.is_none())
                || condition.if_none_match.contains(&version)
            {
                return failed(OpStatus::PreconditionFailed, version);
            }
        }
        self.version += 1;
        let expires_ms = op.ttl_ms.map(|ttl| 1_000_000 + ttl);
        let new = wire::Document {
            id: op.id.clone(),
            sort: op.sort.clone(),
            version: self.version,
            expires_ms,
            ..Default::default()
        };
        match op.action.as_ref().unwrap() {
            Action::Put(put) => {
                let status = if old.is_some() { OpStatus::Replaced } else { OpStatus::Created };
                self.documents
                    .insert(key, wire::Document { flags: put.flags, body: put.document.clone(), ..new });
                wire::OpReply {
                    status: status.into(),
                    version: self.version,
                    expires_ms,
                    ..Default::default()
                }
            }
            Action::Merge(merge) => {
                let Some(old) = old else { return failed(OpStatus::NotFound, 0) };
                let mut value: serde_json::Value = serde_json::from_slice(&old.body).unwrap();
                let patch: serde_json::Map<String, serde_json::Value> =
                    serde_json::from_slice(&merge.patch).unwrap();
                if op.sort.is_none() && patch.get("id").is_some_and(|new| *new != op.id.as_str()) {
                    return failed(OpStatus::InvalidMerge, version);
                }
                value.as_object_mut().unwrap().extend(patch);
                let body = bytes::Bytes::from(serde_json::to_vec(&value).unwrap());
                self.documents.insert(key, wire::Document { flags: old.flags, body: body.clone(), ..new });
                let status = OpStatus::Merged.into();
                wire::OpReply {
                    status,
                    version: self.version,
                    expires_ms,
                    document: body,
                    flags: old.flags,
                    ..Default::default()
                }
            }
            Action::Delete(_) => match self.documents.remove(&key) {
                Some(_) => wire::OpReply {
                    status: OpStatus::Deleted.into(),
                    version: self.version,
                    ..Default::default()
                },
                None => failed(OpStatus::NotFound, 0),
            },
            Action::Add(_) | Action::Update(_) | Action::DeleteAll(_) | Action::Reindex(_) => {
                unreachable!("tested on real nodes")
            }
            Action::Check(_) => {
                wire::OpReply { status: OpStatus::Checked.into(), version, ..Default::default() }
            }
        }
    }
}

fn failed(status: OpStatus, version: u64) -> wire::OpReply {
    wire::OpReply { status: status.into(), version, ..Default::default() }
}
