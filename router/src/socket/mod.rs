//! Accepts TCP connections within the limits, before any request is read.

mod bare;
pub mod capacity;
pub mod listener;
