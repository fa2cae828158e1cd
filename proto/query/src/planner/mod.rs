//! Chooses the index and the rows that serve a query, and points out likely mistakes in it.

pub mod aggregate;
pub(crate) mod arrays;
pub(crate) mod checks;
pub mod expansion;
pub mod search;
