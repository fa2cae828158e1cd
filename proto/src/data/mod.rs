//! What shards hold and send: documents and their values, changes, subscriptions and sessions.

pub mod case;
pub mod change;
pub mod decimal;
pub mod document;
pub mod field_path;
mod hint;
pub mod idempotency;
mod path_check;
pub mod positions;
pub mod session;
pub mod subscription;
pub mod time;
pub mod work;
