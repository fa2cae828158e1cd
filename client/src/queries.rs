//! Listings, queries and searches, and the references that they expand.

pub(crate) mod expand;
pub(crate) mod listing;
pub(crate) mod query;
pub(crate) mod search;
mod seen;
pub(crate) mod syntax;
