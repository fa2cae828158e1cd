//! What an operator does with a cluster: set it up, monitor it, back it up and upgrade it.

pub mod backups;
pub mod monitoring;
pub mod serve;
pub mod upgrade;
