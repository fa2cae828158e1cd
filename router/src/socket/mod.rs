//! Accepts TCP connections within the limits, below any request.

mod bare;
pub mod capacity;
pub mod listener;
