//! Change feeds and subscriptions.
//!
//! These modules name their log targets explicitly, so that the filters written for earlier releases keep matching.

pub(crate) mod change;
pub(crate) mod subscription;
pub(crate) mod watch;
