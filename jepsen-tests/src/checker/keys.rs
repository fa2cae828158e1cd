//! Checkers of what reads of a single key may return.

pub mod claims;
pub mod linearizable;
pub mod register;
pub mod session;
pub mod stale;
pub mod ttl;
pub(super) mod versions;
pub(super) mod zones;
