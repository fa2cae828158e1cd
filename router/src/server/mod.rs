//! The running router: its start and stop, and the path of a request from its connection to a handler.

mod connections;
mod console;
mod cors;
pub mod entry;
mod overload;
pub mod reload;
mod request;
pub mod serve;
