//! The query engine: the language, index rows, writes and the planner. It is pure, because apply uses it.

pub mod index;
pub mod language;
pub mod planner;
pub mod writes;

pub use language::expression::Expression;
pub use language::projection::Projection;

pub use borough_proto::data::case::Case;
pub use borough_proto::rest::invalid::Invalid;
