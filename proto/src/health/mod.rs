//! What a cluster and its processes report about themselves.

pub mod build_info;
pub mod conditions;
pub mod diagnostics;
pub mod doctor;
