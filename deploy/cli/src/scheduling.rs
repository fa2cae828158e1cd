//! Keeps the threads of a service on the processors that `cpu-affinity` names.

use borough_launch::processors::{PROCESSORS_MAX, available};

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

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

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
