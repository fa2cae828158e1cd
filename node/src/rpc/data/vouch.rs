//! A node that forwards a linearizable read vouches for its leaders, which saves them the confirmation (I19).

use std::iter;

use borough_proto::wire::{self, data_request::Op};
use borough_proto::{GroupId, ShardId};

use super::is_linearizable;
use crate::fault::planted;
use crate::node::Node;

/// Replaces the vouches of a request that is about to be sent. Call it for each attempt.
pub(crate) fn attach(node: &Node, request: &mut wire::DataRequest) {
    request.vouches.clear();
    let (freshness, others) = match &request.op {
        Some(Op::Read(read)) => (read.freshness, [].as_slice()),
        Some(Op::Scan(scan)) => (scan.freshness, [].as_slice()),
        Some(Op::IndexScan(scan)) => (scan.freshness, scan.others.as_slice()),
        Some(Op::Write(_) | Op::Steps(_) | Op::Subscription(_)) | None => return,
    };
    let vouches = iter::once((request.shard, freshness))
        .chain(others.iter().map(|other| (other.shard, other.freshness)))
        .filter(|&(_, freshness)| is_linearizable(freshness))
        .filter_map(|(shard, _)| node.groups.group(GroupId::from(ShardId(shard)))?.vouch());
    request.vouches.extend(vouches.map(planted::old_vouch));
    // Until then this process may run from an old copy of the directory, whose votes are outdated (I11).
    if !request.vouches.is_empty() && !node.is_admitted() {
        request.vouches.clear();
    }
}

/// Removes the vouches of a sender that is no node.
pub(super) fn discard(mut message: wire::DataRequests) -> wire::DataRequests {
    message.requests.iter_mut().for_each(|request| request.vouches.clear());
    message
}
