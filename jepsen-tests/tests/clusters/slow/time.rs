//! Wrong clocks, and the times that they leave behind.

pub mod clocks;
pub mod future_cuts;
pub mod time_repair;
