//! Runs clusters of `borough` processes on this machine, for `borough dev`, tests and benchmarks.
//!
//! It knows nodes and routers only by their command line, files and APIs. It must not depend on their crates, so that
//! a change to them does not rebuild the test harness.

pub mod ca;
pub mod git;
pub mod init;
pub mod local_cluster;
pub mod plain_http;
pub mod process;
pub mod processors;
pub mod proxy;
pub mod shell;
