//! Checkers of writes that span several documents.

pub mod append;
pub mod rules;
pub mod transfer;
