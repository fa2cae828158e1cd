//! Change records, and what delivers them: feeds, subscriptions and sinks.

pub mod change_records;
pub mod sink;
pub mod subscriptions;
pub mod watch;
