//! The node's part in backup and restore: cuts across shards, reading a hash range, and installing one.

pub mod chains;
pub mod cut;
pub mod phases;
pub mod source;
pub mod target;
#[cfg(test)]
mod tests;

use borough_proto::wire;

fn chain_lost() -> wire::BackupReply {
    wire::BackupReply { chain_lost: true, ..Default::default() }
}
