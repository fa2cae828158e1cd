//! Values as people write and read them.

#[doc(hidden)]
pub mod age;
pub mod encoding;
#[doc(hidden)]
pub mod escape;
pub mod secret;
pub mod units;
