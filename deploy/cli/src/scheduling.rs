//! How the system schedules the threads of a service.
//!
//! By default a thread that wakes preempts the running one, so processes that share a CPU handle their
//! messages one at a time. `SCHED_BATCH` avoids that, but adds waits of a few milliseconds beside a CPU-bound
//! program.
//!
//! On two cores, `SCHED_BATCH` saves about 25% of the CPU of a PUT, and 20% of that of a GET.

use borough_launch::processors::{PROCESSORS_MAX, available};

/// Threads of this process that are started from now on by this one do not interrupt others when they wake: they run when those
/// on their processor have used up their time (`SCHED_BATCH`). Their share of the processors stays the same.
///
/// # Errors
/// Why it stays as it is.
#[cfg(target_os = "linux")]
pub fn batch() -> Result<(), String> {
    use thread_priority::unix::{set_thread_priority_and_policy, thread_native_id, thread_schedule_policy};
    use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};

    let batch = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Batch);
    let now =
        thread_schedule_policy().map_err(|error| format!("cannot read the scheduling policy: {error:?}"))?;
    if now != ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Other) {
        // Somebody has chosen another one for us.
        return Ok(());
    }
    // The library sets a niceness with it: that which is so.
    let niceness = niceness().ok_or("cannot read the nice value")?;
    let priorities = (0..=u8::MAX).map_while(|value| ThreadPriority::try_from(value).ok());
    let same = priorities.into_iter().find(|priority| priority.to_posix(batch) == Ok(niceness));
    let same = same.ok_or_else(|| format!("no thread priority matches nice value {niceness}"))?;
    set_thread_priority_and_policy(thread_native_id(), same, batch)
        .map_err(|error| format!("cannot set the scheduling policy: {error:?}"))
}

#[cfg(not(target_os = "linux"))]
pub fn batch() -> Result<(), String> {
    Ok(())
}

/// The processors that the setting `cpu-affinity` names; none when it is empty.
///
/// # Errors
/// What is wrong with it, for people: no list, or a processor that this process may not use.
pub fn affinity(text: &str) -> Result<Vec<usize>, String> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let named = list(text)
        .ok_or_else(|| format!("cpu-affinity: {text:?} is not a list of processors such as 0-3,8"))?;
    let given = available().map_err(|why| format!("cpu-affinity: {why}"))?;
    match named.iter().find(|processor| !given.contains(processor)) {
        Some(missing) => {
            Err(format!("cpu-affinity: processor {missing} is not available; this process may use {given:?}"))
        }
        None => Ok(named),
    }
}

/// Reads `0-3,8`.
fn list(text: &str) -> Option<Vec<usize>> {
    let mut processors = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last): (usize, usize) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        if first > last || last >= PROCESSORS_MAX {
            return None;
        }
        processors.extend(first..=last);
    }
    Some(processors)
}

/// This thread, and those that it starts from now on, stay on `processors`.
///
/// # Errors
/// Why they do not.
#[cfg(target_os = "linux")]
pub fn stay_on(processors: &[usize]) -> Result<(), String> {
    use nix::sched::{CpuSet, sched_setaffinity};
    use nix::unistd::Pid;

    let mut set = CpuSet::new();
    let filled = processors.iter().try_for_each(|processor| set.set(*processor));
    filled
        .and_then(|()| sched_setaffinity(Pid::from_raw(0), &set))
        .map_err(|error| format!("cannot set the CPU affinity to {processors:?}: {error}"))
}

#[cfg(not(target_os = "linux"))]
pub fn stay_on(_processors: &[usize]) -> Result<(), String> {
    available().map(drop)
}

/// Of this thread.
#[cfg(target_os = "linux")]
fn niceness() -> Option<i32> {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").ok()?;
    // The name in parentheses may hold anything; behind it the niceness is field 19 of all.
    let (_, behind) = stat.rsplit_once(')')?;
    behind.split_whitespace().nth(16)?.parse().ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// The policy, field 41 of `/proc/thread-self/stat`.
    fn policy() -> Option<String> {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").ok()?;
        Some(stat.rsplit_once(')')?.1.split_whitespace().nth(38)?.to_owned())
    }

    #[test]
    fn threads_that_follow_are_batch_work_of_the_same_niceness() {
        const SCHED_BATCH: &str = "3";
        std::thread::spawn(|| {
            let before = niceness().unwrap();
            batch().unwrap();
            let child = std::thread::spawn(|| (policy(), niceness().unwrap()));
            assert_eq!(child.join().unwrap(), (Some(SCHED_BATCH.to_owned()), before));
            batch().unwrap();
        })
        .join()
        .unwrap();
    }

    #[test]
    fn processors_are_named_alone_and_in_ranges() {
        assert_eq!(list("0-2, 5"), Some(vec![0, 1, 2, 5]));
        for wrong in ["", "x", "1,", "3-1", "-1", "0-1024", "1-2-3"] {
            assert_eq!(list(wrong), None, "{wrong}");
        }
        assert_eq!(affinity(""), Ok(Vec::new()));
    }

    #[test]
    fn threads_that_follow_stay_on_the_processors_that_are_named() {
        std::thread::spawn(|| {
            let last = *available().unwrap().last().unwrap();
            let named = affinity(&last.to_string()).unwrap();
            stay_on(&named).unwrap();
            assert_eq!(std::thread::spawn(available).join().unwrap(), Ok(vec![last]));
            let refused = affinity("1023").unwrap_err();
            assert!(
                refused.starts_with("cpu-affinity: processor 1023 ")
                    && refused.contains(&format!("[{last}]")),
                "{refused}"
            );
        })
        .join()
        .unwrap();
    }
}
