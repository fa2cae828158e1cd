//! Tests against real `borough` processes. They are one binary, so they link once and run in parallel.
//!
//! Tests share the machine, so they wait on conditions and leave time limits to the full run (see `size`).
//! `.ci/run` always runs the modules outside `slow`. `docs/internals/testing.md` says when it runs the others.

mod api;
mod commands;
mod events;
mod external;
mod manual;
mod operations;
mod security;
mod size;
mod slow;
