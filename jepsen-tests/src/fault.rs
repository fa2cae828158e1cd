//! The means to inject faults: crash points, broken connections, and faulty disks and clocks.
//! [`crate::nemesis`] decides when.

pub mod breakpoint;
pub mod callers;
pub mod preload;
