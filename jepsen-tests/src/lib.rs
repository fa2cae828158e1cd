//! Borough under faults: real processes, generated load, checked promises.
//!
//! The library is the harness: it starts `borough` processes on the command-line contract, talks
//! HTTP to the router, keeps a history of what was asked and answered, and checks that history.
//! It knows nothing of the inside of a node or router. The tests are in `tests/`.
//!
//! | variable | meaning |
//! |---|---|
//! | `JEPSEN_BIN` | the binary to test; else the one in the target directory, built when it is missing or out of date |
//! | `JEPSEN_PRELOAD` | the library for faults of disk and clocks; else built likewise |
//! | `JEPSEN_OTHER_BIN` | another build of it, for the nemesis `upgrade` |
//! | `BOROUGH_ENGINE` | handed on to the nodes |
//! | `JEPSEN_CASE` | run only the cases whose name contains this |
//! | `JEPSEN_KEEP` | keep the data directories and logs |

/// Gives a wrapper access to the fields and methods of the value that it wraps.
macro_rules! deref {
    ($wrapper:ty, $field:ident: $target:ty) => {
        impl std::ops::Deref for $wrapper {
            type Target = $target;

            fn deref(&self) -> &$target {
                &self.$field
            }
        }

        impl std::ops::DerefMut for $wrapper {
            fn deref_mut(&mut self) -> &mut $target {
                &mut self.$field
            }
        }
    };
}

pub mod cases;
pub mod checker;
pub mod cluster;
pub mod failover;
pub mod fault;
pub mod http;
pub mod load;
pub mod nemesis;
pub mod record;
pub mod runner;
pub mod stall;
pub mod wait;
pub mod workload;

/// Prints a line; whoever reads may have gone. Whether nothing else kept it from being written, such as a full disk.
pub fn say(line: impl std::fmt::Display) -> bool {
    use std::io::Write as _;
    let written = writeln!(std::io::stdout(), "{line}");
    written.map_or_else(|error| error.kind() == std::io::ErrorKind::BrokenPipe, |()| true)
}
