//! Callers who ask for too much, and how the cluster protects itself and the other callers.

pub mod costly;
pub mod embedded;
pub mod overload;
pub mod tenants;
