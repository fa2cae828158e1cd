//! The tasks that look after the node's files.

pub(crate) mod convert;
pub(crate) mod damage;
pub(crate) mod lost_files;
pub(crate) mod open_files;
pub(crate) mod purge;
pub(crate) mod scrub;
pub(crate) mod shrink;
pub(crate) mod sizes;
