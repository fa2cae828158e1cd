//! Nodes that die, and links that are slow or cut, while requests are under way.

pub mod cuts;
pub mod lost_quorum;
pub mod node_kills;
pub mod recovery;
pub mod relay;
pub mod slow_disk;
pub mod slow_links;
pub mod unavailable;
pub mod unconfirmed;
