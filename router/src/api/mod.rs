//! The handlers of the routes, by subject, and what all of them share.

pub mod admin;
pub mod call;
pub mod dispatch;
pub mod preconditions;
pub mod query;
mod read;
mod subscriptions;
mod unused_body;
mod watch;
mod write;
