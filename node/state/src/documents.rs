//! Documents: their records, the operations that read and change them, and the quotas and rules that a write must meet.

pub(crate) mod add;
pub mod copy;
pub(crate) mod delete_all;
mod filter;
pub mod install;
pub(crate) mod merge;
pub(crate) mod operation;
pub(crate) mod quota;
pub(crate) mod read;
pub(crate) mod record;
mod rules;
pub mod size;
pub(crate) mod update;
