//! The PostgreSQL side of `borough migrate`. It knows documents and their limits, but talks to no cluster.
//!
//! The [`slot`] tells only which keys changed. Copying, following and verifying all read rows through a [`table`], so
//! they share one conversion.

mod catalog;
pub mod constraints;
pub mod declared;
mod expression;
pub mod fence;
pub mod guard;
mod indexes;
mod omissions;
mod pgoutput;
pub mod plan;
pub mod propose;
pub mod references;
pub mod sequences;
mod session;
pub mod slot;
pub mod source;
mod spelling;
pub mod table;
mod translate;
pub mod unplanned;
