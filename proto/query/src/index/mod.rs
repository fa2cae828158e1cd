//! Secondary indexes and references: what may be defined, and how a document becomes rows.

pub mod census;
pub mod conflict;
pub mod definition;
pub mod global;
pub mod job;
pub mod reference;
pub mod row;
pub mod value;
