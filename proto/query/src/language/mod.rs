//! The query language: conditions, field paths and projections, and how they match a document.

pub(crate) mod case;
pub(crate) mod case_folding;
pub mod expression;
pub mod filter;
pub(crate) mod like;
pub mod path;
pub(crate) mod projection;
pub mod rules;
pub(crate) mod spelling;
pub mod words;
