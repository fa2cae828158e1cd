//! What nodes keep on disk: its size, damage, erasure, and the change of engine.

pub mod bounded_disk;
pub mod conversion;
pub mod damage;
pub mod erasure;
pub mod full_disks;
pub mod full_follower;
pub mod replicas;
