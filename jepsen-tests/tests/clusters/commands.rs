//! The command line, with `borough apply`, imports and exports.

pub mod apply;
pub mod cli;
pub mod cli_usage;
pub mod real_input;
pub mod transfer;
