//! The contract, the first layer: what routers, nodes, clients and people agree on.

pub(crate) mod cluster;
pub(crate) mod data;
pub(crate) mod health;
pub mod limits;
pub(crate) mod rest;
pub(crate) mod text;
