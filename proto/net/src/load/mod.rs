//! Protects a process from too much work: admission control, memory reservations and costly computations.

pub mod admission;
pub mod caller;
pub mod costly;
pub mod memory;
