//! Change feeds and subscriptions.

pub(crate) mod change;
pub(crate) mod subscription;
pub(crate) mod watch;
