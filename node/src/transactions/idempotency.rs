//! The node's side of idempotency keys: their budget on disk, whom it refuses, and what it reports.

use std::sync::atomic::Ordering::Relaxed;

use borough_proto::data::idempotency::written_collections;
use borough_proto::health::diagnostics::IdempotencyKeys;
use borough_proto::limits::IDEMPOTENCY_RETENTION;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_proto::{ClusterMap, CollectionId, ShardId};
use borough_state::dedup::retention::{KeyLimits, exceeds_share};
use borough_state::{Header, status};

use crate::base::clock::now_ms;
use crate::node::Node;
use crate::shard::Shard;
use crate::transactions::unreadable;

/// Keys may take this fraction of the space that documents leave. Engines need up to three times that on disk.
const DISK_PARTS: u64 = 4;
/// A shard's room, however full the disk is.
const SHARD_BYTES_MIN: u64 = 16 << 20;
/// Room comes back only as keys reach their minimum age, so a quick retry would be refused again.
const RETRY_AFTER_MS: u32 = 5000;

/// The disk space for the idempotency records of all replicas on a node.
#[derive(Debug, Clone, Copy)]
pub struct KeyBytesBudget {
    /// The setting `limits.idempotency-bytes-max`, if it is given.
    explicit: Option<u64>,
    bytes_max: u64,
    used: u64,
    /// The equal shares into which `bytes_max` is divided: the sum of the shards' limit factors.
    shares: u64,
}

impl KeyBytesBudget {
    pub fn of(node: &Node) -> Self {
        let (map, shards, limits) = (node.map.get(), node.shards.load(), &node.config.limits);
        // The copies that a split or merge makes must not push out their originals.
        let serving = shards.iter().filter(|(id, _)| map.is_in_service(**id));
        let (shares, used) = serving.fold((0, 0), |(shares, used), (_, shard)| {
            (shares + shard.machine.limit_factor(), used + shard.machine.header().idempotency_bytes)
        });
        let spare = node.disk.free_bytes.load(Relaxed).saturating_sub(node.disk.reserve.bytes());
        Self {
            explicit: limits.idempotency_bytes_max,
            bytes_max: spare.saturating_add(used) / DISK_PARTS,
            used,
            shares,
        }
    }

    /// A shard may use `limit_factor` shares of the budget, or all that the other shards leave unused if that is more.
    pub fn limits(&self, header: &Header, limit_factor: u64) -> KeyLimits {
        let others = self.used.saturating_sub(header.idempotency_bytes);
        let share = (self.bytes_max / self.shares.max(1)).max(SHARD_BYTES_MIN);
        let room = self.bytes_max.saturating_sub(others).max(share.saturating_mul(limit_factor));
        match self.explicit {
            Some(bytes_max) => KeyLimits::evicting(bytes_max.saturating_mul(limit_factor)),
            None => KeyLimits::protecting(room),
        }
    }
}

/// Completes the keys of a caller's command, and refuses it if one of them has no room.
///
/// # Errors
/// `Busy`, or the failure to read the shard.
pub fn admit(map: &ClusterMap, shard: &Shard, command: &mut wire::Command) -> Result<(), Fault> {
    let several = command.units.iter().map(|unit| unit.ops.len()).sum::<usize>() > 1;
    for unit in &mut command.units {
        let Some(key) = &mut unit.idempotency else { continue };
        // The stored response must match the reply, which omits the documents of several operations.
        key.omit_documents |= several;
        key.incarnations = incarnations(map, &unit.ops);
        key.collections = written_collections(&unit.ops);
        let Some(share) = *shard.machine.key_share.lock() else { continue };
        if exceeds_share(&shard.group.state.space().space, unit, share).map_err(|error| unreadable(&error))? {
            metrics::counter!("borough_idempotency_refused_total").increment(1);
            let detail = "the last hour's idempotency keys fill their share of the disk, and this caller holds more \
                          than its fair share; send fewer writes with keys, or add disk space or nodes";
            return Err(Fault { retry_after_ms: RETRY_AFTER_MS, ..Fault::new(FaultCode::Busy, detail) });
        }
    }
    Ok(())
}

/// The reply to a write that would claim a key of another shard, where no repeat would look for the claim. Its sender
/// has missed a split. A shard's range never changes, so no earlier attempt was applied here.
pub(crate) fn misplaced_claim(
    map: &ClusterMap,
    shard: ShardId,
    command: &wire::Command,
) -> Option<wire::CommandReply> {
    let key = command.units.first()?.idempotency.as_ref().filter(|key| key.with_claim)?;
    let is_here = map.shard_of_id(&key.key).is_some_and(|info| info.id == shard.get());
    (!is_here).then(|| wire::CommandReply {
        units: vec![wire::UnitReply { ops: vec![status(wire::OpStatus::Checked)], ..Default::default() }],
        ..Default::default()
    })
}

/// One number for the collections that `ops` name. It is 0 while all of them are from before format 3.
fn incarnations(map: &ClusterMap, ops: &[wire::Op]) -> u64 {
    let collections = ops.iter().filter_map(|op| map.collection_by_id(CollectionId(op.collection)));
    collections.fold(0, |sum, info| sum.wrapping_add(info.incarnation))
}

/// The state of the keys in the shards that the node leads.
pub fn report(node: &Node) -> IdempotencyKeys {
    let (budget, led) = (KeyBytesBudget::of(node), node.led_shards());
    let evicted_ms = led.iter().map(|shard| shard.machine.header().keys_evicted_ms).max().unwrap_or(0);
    IdempotencyKeys {
        window_seconds: (now_ms().saturating_sub(evicted_ms) / 1000).min(IDEMPOTENCY_RETENTION.as_secs()),
        refusing: led.iter().any(|shard| shard.machine.key_share.lock().is_some()),
        bytes: budget.used,
        bytes_max: match budget.explicit {
            Some(bytes_max) => bytes_max.saturating_mul(budget.shares),
            None => budget.bytes_max.max(SHARD_BYTES_MIN * budget.shares),
        },
        explicit_limit: budget.explicit.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shard_of_a_key_takes_a_write_with_its_claim() {
        let info = |(id, (first, last))| wire::ShardInfo { id, first, last, ..Default::default() };
        let shards = (0..).zip(borough_proto::cluster::key::ranges(2)).map(info).collect();
        let map = ClusterMap::try_from(wire::ClusterMap { shards, ..Default::default() }).unwrap();
        let reply = |shard, with_claim| {
            let idempotency =
                Some(wire::Idempotency { key: "k".to_owned(), with_claim, ..Default::default() });
            let units = vec![wire::Unit { idempotency, ..Default::default() }];
            misplaced_claim(&map, ShardId(shard), &wire::Command { units, ..Default::default() })
        };
        let own = map.shard_of_id("k").unwrap().id;
        assert_eq!((reply(own, true), reply(1 - own, false)), (None, None));
        assert!(borough_query::writes::write::create::must_claim(
            &reply(1 - own, true).unwrap().units[0].ops[0]
        ));
    }

    #[test]
    fn a_shard_has_its_even_share_and_what_the_others_leave() {
        const GIB: u64 = 1 << 30;
        let limits = |explicit, bytes_max, used, own| {
            let header = Header { idempotency_bytes: own, ..Header::default() };
            KeyBytesBudget { explicit, bytes_max, used, shares: 8 }.limits(&header, 1)
        };
        assert_eq!(limits(None, 8 * GIB, 5 * GIB, 3 * GIB), KeyLimits::protecting(6 * GIB));
        assert_eq!(limits(None, 8 * GIB, 9 * GIB, 0), KeyLimits::protecting(GIB));
        assert_eq!(limits(None, 0, GIB, 0), KeyLimits::protecting(SHARD_BYTES_MIN));
        assert_eq!(limits(Some(1 << 16), 8 * GIB, 0, 0), KeyLimits::evicting(1 << 16));

        let of_half = |explicit| {
            let header = Header::default();
            KeyBytesBudget { explicit, bytes_max: 8 * GIB, used: 9 * GIB, shares: 8 }.limits(&header, 4)
        };
        assert_eq!(of_half(None), KeyLimits::protecting(4 * GIB));
        assert_eq!(of_half(Some(1 << 16)), KeyLimits::evicting(4 << 16));
    }
}
