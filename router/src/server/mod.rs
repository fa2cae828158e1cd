//! The running router: its start and stop, and the path of a request from its connection to a handler.
//!
//! These modules name their log targets explicitly, so that the filters written for earlier releases keep matching.

mod connections;
mod console;
mod cors;
pub mod entry;
mod overload;
pub mod reload;
mod request;
pub mod serve;
