//! What a node knows of its cluster: the map and the catalog, identities and certificates, and recent traffic.

pub(crate) mod catalog_machine;
pub(crate) mod certificates;
pub mod fencing;
pub(crate) mod history;
pub mod map;
pub(crate) mod traffic;
