//! The conditions that follow from what one node reports about itself: its files, scrub, engine, disk, links, clock and idempotency keys.

use super::{Condition, Kind, text};
use crate::health::diagnostics::{APPLY_DELAY_MAX, IdempotencyKeys, NodeDiagnostics, OpenFiles};
use crate::limits::IDEMPOTENCY_RETENTION;

const ADD_ROOM: &str = "grow the volume, or add a node: with `borough invite ADDRESS` if you run \
                        `borough serve`, or else with `borough node --join ADDR`";
const CONVERT: &str = "run `borough cluster set-engine fjall`";
/// The most data, in bytes, that a node holds comfortably on sled. Its start reads what was written since the last
/// one, which takes 10 s to a minute at this size. Much more would outlast `raft.down-after`.
const SLED_BYTES_MAX: u64 = 5 << 30;

/// `held_bytes` is the size of the node's replicas.
pub fn of_node(node: &NodeDiagnostics, held_bytes: u64) -> Vec<Condition> {
    let keys = node.idempotency.as_ref().and_then(|found| keys(node.id, found));
    let (size, cache) = (engine_size(node, held_bytes), engine_cache(node, held_bytes));
    let found =
        [files(node), scrub(node), open_files(node), size, cache, disk(node), link(node), clock(node), keys];
    found.into_iter().flatten().chain(behind(node)).chain(slow_disk(node)).collect()
}

fn behind(node: &NodeDiagnostics) -> Option<Condition> {
    (!node.shards_behind.is_empty()).then(|| {
        let shards: Vec<String> = node.shards_behind.iter().map(|shard| format!("shard {shard}")).collect();
        let (id, shards, delay) = (node.id, shards.join(", "), text::duration(APPLY_DELAY_MAX.as_secs()));
        let message = format!(
            "node {id} takes more than {delay} to apply the writes of {shards}, so requests to it can time out"
        );
        let remedy = "check the node's CPU and disk, and look for costly writes with `borough cluster hot`";
        Kind::SHARDS_BEHIND.warning(format!("node {id}"), message, remedy)
    })
}

fn scrub(node: &NodeDiagnostics) -> Option<Condition> {
    let (id, age) = (node.id, text::duration(node.scrub_overdue_seconds?));
    let message = format!("some data of node {id} was not verified or not compared with its peers for {age}");
    let remedy = "free disk space if a node lacks it, and look for \"the scrub could not\" in the nodes' logs; \
                  if the scrub is only slow, raise limits.snapshot-bytes-per-second or scrub-period";
    Some(Kind::SCRUB_OVERDUE.warning(format!("node {id}"), message, remedy))
}

fn open_files(node: &NodeDiagnostics) -> Option<Condition> {
    let (id, OpenFiles { open, limit }) = (node.id, node.open_files.as_ref()?);
    let message = format!("node {id} has {open} open files, and fails when it reaches its limit of {limit}");
    let remedy = "raise the hard limit (`ulimit -Hn`, or LimitNOFILE in systemd) and restart the node";
    Some(Kind::OPEN_FILES_HIGH.warning(format!("node {id}"), message, remedy))
}

fn files(node: &NodeDiagnostics) -> Option<Condition> {
    let (lost, subject) = (node.lost_files.as_ref()?, format!("node {}", node.id));
    let what = format!("the data directory of {subject} was damaged: {} was deleted or replaced", lost.file);
    Some(match &lost.error {
        _ if lost.restored => Kind::FILES_LOST.warning(
            subject,
            format!("{what}. The node has restored all lost files from its open descriptors"),
            "find what deletes files there, such as a log clean-up job, and stop it: a stopped node cannot restore them",
        ),
        None => Kind::FILES_LOST.error(
            subject,
            format!("{what}. The node accepts no writes until it has restored the lost files"),
            "do not stop the node, which holds their content open",
        ),
        Some(error) => Kind::FILES_LOST.error(
            subject,
            format!("{what}. The node accepts no writes, and cannot restore the lost files: {error}"),
            "do not stop the node, which holds their content open; remove the cause, and it restores them by itself. \
             If other nodes are affected too, first save the data with `borough export --all --stale`, which writes to standard output",
        ),
    })
}

fn engine_size(node: &NodeDiagnostics, held_bytes: u64) -> Option<Condition> {
    (node.engine == "sled" && held_bytes > SLED_BYTES_MAX).then(|| {
        let (id, held, max) = (node.id, text::bytes(held_bytes), text::bytes(SLED_BYTES_MAX));
        let message = format!(
            "node {id} holds {held} on sled, which restarts slowly and needs much disk space beyond {max}"
        );
        Kind::ENGINE_OUTGROWN.warning(format!("node {id}"), message, CONVERT)
    })
}

fn engine_cache(node: &NodeDiagnostics, held_bytes: u64) -> Option<Condition> {
    (node.engine == "sled" && held_bytes > node.engine_cache_bytes).then(|| {
        let (id, held, cache) = (node.id, text::bytes(held_bytes), text::bytes(node.engine_cache_bytes));
        let message = format!("node {id} holds {held}, and sled slows down beyond its cache of {cache}");
        let remedy = format!("raise engine-cache-bytes and restart it, or {CONVERT}");
        Kind::ENGINE_CACHE_SMALL.warning(format!("node {id}"), message, remedy)
    })
}

fn disk(node: &NodeDiagnostics) -> Option<Condition> {
    let subject = format!("node {}", node.id);
    if node.disk_full && !node.lacks_files() {
        let mut message = format!("the disk of {subject} is full, so it rejects writes");
        if node.reclaim_blocked {
            message += "; it has too little room to free the space of deleted data";
        }
        return Some(Kind::DISK_FULL.error(subject, message, ADD_ROOM));
    }
    let hours = node.disk_full_in_seconds?.div_ceil(3600);
    let message = format!("the disk of {subject} will be full within {hours} h");
    (hours <= 24).then(|| Kind::DISK_FILLING.warning(subject, message, ADD_ROOM))
}

fn slow_disk(node: &NodeDiagnostics) -> Option<Condition> {
    let (id, ms) = (node.id, node.slow_fsync_ms?);
    let message =
        format!("an fsync on node {id} takes about {ms} ms, and so does every write that needs this node");
    let remedy = "stop no other node; look for programs that use the disk and for an exhausted IOPS quota, \
                  or replace the node if its disk is failing";
    Some(Kind::DISK_SLOW.warning(format!("node {id}"), message, remedy))
}

fn link(node: &NodeDiagnostics) -> Option<Condition> {
    let slowest = node.round_trips.iter().filter(|trip| trip.ms > trip.ms_max).max_by_key(|trip| trip.ms)?;
    let (id, peer) = (node.id, slowest.peer);
    let message = format!(
        "a round trip from node {id} to node {peer} takes {} ms, which can cause elections",
        slowest.ms
    );
    let remedy = format!("restart the nodes one by one with `{}`", slow_link_flags(slowest.ms));
    Some(Kind::LINK_SLOW.warning(format!("node {id}"), message, remedy))
}

fn clock(node: &NodeDiagnostics) -> Option<Condition> {
    let (id, offset) = (node.id, node.ignored_clock_offset_seconds?);
    let (length, side) =
        (text::duration(offset.unsigned_abs()), if offset > 0 { "ahead of" } else { "behind" });
    let message =
        format!("the clock of node {id} is {length} {side} the cluster's time, so the node ignores it");
    let remedy = "correct that clock, for example with `timedatectl set-ntp true`; the node needs no restart";
    Some(Kind::CLOCK_WRONG.warning(format!("node {id}"), message, remedy))
}

/// The flags of `borough node` that keep elections quiet on a link with this round trip.
pub fn slow_link_flags(round_trip_ms: u64) -> String {
    let heartbeat = round_trip_ms.min(60_000).next_multiple_of(50);
    let (min, max) = (heartbeat * 3, heartbeat * 4);
    format!(
        "--set raft.heartbeat={heartbeat}ms --set raft.election-timeout-min={min}ms \
         --set raft.election-timeout-max={max}ms"
    )
}

fn keys(id: u64, keys: &IdempotencyKeys) -> Option<Condition> {
    let (subject, window) = (format!("node {id}"), text::duration(keys.window_seconds));
    if keys.explicit_limit {
        let message = format!(
            "node {id} sets limits.idempotency-bytes-max, so it can evict keys of any age and a retry could \
             apply twice; it now keeps them for {window}"
        );
        Some(Kind::KEYS_EVICTED.warning(subject, message, "remove that setting and restart the node"))
    } else if keys.refusing {
        let message = format!(
            "the last hour's idempotency keys fill their {} on node {id}, so the callers with the most get 503",
            text::bytes(keys.bytes_max)
        );
        Some(Kind::KEYS_REFUSED.error(subject, message, ADD_ROOM))
    } else if keys.window_seconds < IDEMPOTENCY_RETENTION.as_secs() {
        let message = format!("node {id} has room to keep idempotency keys for {window}, not for 24 hours");
        Some(Kind::KEYS_EVICTED.warning(subject, message, ADD_ROOM))
    } else {
        None
    }
}
