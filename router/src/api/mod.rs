//! The calls of the data plane and the control plane, one file each.

pub mod admin;
pub mod batch_get;
pub mod batch_write;
pub mod call;
pub mod delete_all;
mod diagnostics;
pub mod dispatch;
pub mod document;
mod exact_expiry;
pub mod health;
pub mod indexes;
pub mod list;
pub mod operations;
pub mod page_token;
pub mod preconditions;
pub mod query;
pub mod refresh;
mod router_view;
mod search;
mod snapshot;
pub mod subscriptions;
pub mod tokens;
pub mod transact;
mod unused_body;
pub mod watch;
mod watcher;
pub mod write;
