//! What the router logs about requests: the audit log, and slow or failed requests.

pub mod audit;
pub mod request_log;
pub mod slow_queries;
