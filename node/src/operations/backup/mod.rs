//! The node's part in backup and restore: cuts across shards, reading a hash range, and installing one.

pub mod chains;
pub mod cut;
pub mod phases;
pub mod source;
pub mod target;
#[cfg(test)]
mod tests;

use borough_proto::wire::{self, Fault, FaultCode};

pub(crate) fn chain_lost() -> wire::BackupReply {
    wire::BackupReply { chain_lost: true, ..Default::default() }
}

/// A standby's collections are closed, so its backup would be empty. Workers give up on this fault.
pub(crate) fn refuse_standby(map: &wire::ClusterMap) -> Result<(), Fault> {
    if map.restores.iter().any(|restore| restore.standby.is_some()) {
        return Err(Fault::new(FaultCode::Invalid, borough_proto::cluster::standby::NO_COPY));
    }
    Ok(())
}
