//! Starts and restarts of processes, also in a bad environment and after an operator's mistakes.

pub mod dev_startup;
pub mod identity;
pub mod operating_system;
pub mod operator_faults;
pub mod readiness;
pub mod rollback_warnings;
pub mod serve_faults;
pub mod slow_start;
mod word_rebuild;
