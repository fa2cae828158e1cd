//! How the processes of a local cluster share the machine's processors.

use crate::processors;

/// The settings of nodes and routers.
const THREADS: &str = "BOROUGH_THREADS";
const CPU_AFFINITY: &str = "BOROUGH_CPU_AFFINITY";

/// The settings of process number `process`, counted from 0, of `processes` on this machine. What the environment says of them
/// already is left as it is.
///
/// Each has threads for its share of the processors: more would only wait for each other. Where there are at least two processes
/// for each processor they stay on one, too: Linux leaves threads that often wake each other on one processor while another idles.
/// On two cores, that pinning gives about 40% more PUTs a second, and does little for GETs.
pub fn settings(process: usize, processes: usize) -> Vec<(String, String)> {
    let said = |name| std::env::var_os(name).is_some();
    if said(THREADS) {
        return Vec::new();
    }
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let mut settings = vec![(THREADS.to_owned(), count.div_ceil(processes).to_string())];
    // Where threads cannot be kept, they are not.
    let processors = processors::available().unwrap_or_default();
    if !said(CPU_AFFINITY)
        && let Some(own) = processor(process, processes, &processors)
    {
        settings.push((CPU_AFFINITY.to_owned(), own.to_string()));
    }
    settings
}

/// Where the process stays, if anywhere.
fn processor(process: usize, processes: usize, processors: &[usize]) -> Option<usize> {
    // With fewer some would have a processor for themselves, and others half of one.
    if processes < 2 * processors.len() {
        return None;
    }
    let turn = process.checked_rem(processors.len())?;
    processors.get(turn).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_take_turns_on_the_processors_where_there_are_two_for_each() {
        let of = |processes, processors: &[usize]| -> Vec<_> {
            (0..processes).map(|process| processor(process, processes, processors)).collect()
        };
        assert_eq!(of(4, &[0, 5]), [Some(0), Some(5), Some(0), Some(5)]);
        assert_eq!(of(5, &[1, 2]), [Some(1), Some(2), Some(1), Some(2), Some(1)]);
        assert_eq!(of(4, &[0, 1, 2]), [None; 4]);
        assert_eq!(of(4, &[]), [None; 4]);
    }
}
