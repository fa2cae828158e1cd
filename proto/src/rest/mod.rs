//! The JSON types, headers and errors of the REST API.

pub mod error;
pub mod etags;
pub mod hook;
pub mod http_api;
pub mod invalid;
#[cfg(feature = "openapi")]
pub mod openapi;
pub mod place;
pub mod suggestion;
