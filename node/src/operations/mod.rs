//! Work on whole shards: backups and restores, splits and merges, revivals and offline recovery.

pub(crate) mod backup;
pub mod recover;
pub(crate) mod reshard;
pub(crate) mod revive;
