//! The query engine, the second layer. It uses the contract and no socket.

mod index;
mod language;
mod planner;
pub mod writes;

pub use expression::Expression;
pub use index::job;
#[doc(hidden)]
pub use index::reference;
pub use index::{conflict, definition, global, row, value};
pub(crate) use language::{case_folding, expression, like, projection, spelling};
pub use language::{filter, path, rules, words};
pub(crate) use planner::arrays;
#[doc(hidden)]
pub use planner::expansion;
pub use planner::{aggregate, search};
pub use projection::Projection;

pub use crate::case::Case;
pub use crate::invalid::Invalid;
