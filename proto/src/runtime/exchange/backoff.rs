//! The public path of [`Backoff`], which HTTP clients also use without the feature `exchange`.

pub use crate::backoff::Backoff;
