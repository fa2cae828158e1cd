//! The processors that this machine lets a process use.

/// The size of a CPU set on Linux.
pub const PROCESSORS_MAX: usize = 1024;

/// The processors that this thread may run on, in ascending order.
///
/// # Errors
/// Why they are not known.
#[cfg(target_os = "linux")]
pub fn available() -> Result<Vec<usize>, String> {
    use nix::sched::sched_getaffinity;
    use nix::unistd::Pid;

    let set = sched_getaffinity(Pid::from_raw(0))
        .map_err(|error| format!("cannot read the CPU affinity: {error}"))?;
    Ok((0..PROCESSORS_MAX).filter(|processor| set.is_set(*processor) == Ok(true)).collect())
}

#[cfg(not(target_os = "linux"))]
pub fn available() -> Result<Vec<usize>, String> {
    Err("CPU affinity is supported only on Linux".to_owned())
}
