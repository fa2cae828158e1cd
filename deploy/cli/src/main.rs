//! The `borough` binary.

use std::process::ExitCode;

/// Measured against glibc's on the engines: faster, and smaller than the other fast one.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Makes jemalloc give freed blocks of half a mebibyte or more back at once. By default, each of its arenas keeps them
/// for ten seconds, which under a load of large documents took 250 MiB beyond what was in use.
#[cfg(feature = "jemalloc")]
#[expect(unsafe_code, reason = "jemalloc reads its options from a C string with this name")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 26] = b"oversize_threshold:524288\0";

fn main() -> ExitCode {
    borough::run()
}
