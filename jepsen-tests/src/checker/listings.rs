//! Checkers of listings, queries and counts.

pub mod indexed;
pub mod scan;
pub mod set;
