//! Protects a process from too much work: admission control, memory reservations and costly computations.

pub mod admission;
#[doc(hidden)]
pub mod caller;
#[doc(hidden)]
pub mod costly;
#[doc(hidden)]
pub mod memory;
