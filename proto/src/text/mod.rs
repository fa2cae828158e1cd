//! Values as people write and read them.

pub mod age;
pub mod encoding;
pub mod escape;
pub mod secret;
pub mod units;
