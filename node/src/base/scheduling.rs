//! Chooses Linux's scheduling policy for the threads of a service.
//!
//! By default a thread that wakes preempts the running one, so processes that share a CPU handle their messages one at a
//! time. `SCHED_BATCH` avoids that, and on two cores saves about 25% of the CPU of a PUT, and 20% of that of a GET.
//!
//! Beside a long job, though, it makes a request wait for the end of a time slice at each of its hops. So a node with a
//! job and few requests goes back to the default policy. A policy belongs to a thread, and each thread sets its own.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// With more requests a second for each processor, the CPU that batches save matters more than the waits.
const FEW_REQUESTS_MAX: u64 = 2000;

/// Set if the process uses `SCHED_BATCH`.
static CHOICE: OnceLock<Choice> = OnceLock::new();

thread_local! {
    /// Whether this thread preempts others, if it has set its policy itself.
    static PREEMPTS: Cell<Option<bool>> = const { Cell::new(None) };
}

#[derive(Default)]
struct Choice {
    requests_max: u64,
    is_busy: AtomicBool,
    /// Since the last tick.
    has_job: AtomicBool,
    preempts: AtomicBool,
}

impl Choice {
    fn note_job(&self) {
        self.has_job.store(true, Relaxed);
        self.preempts.store(!self.is_busy.load(Relaxed), Relaxed);
    }

    fn tick(&self, requests: u64) {
        let is_busy = requests > self.requests_max;
        self.is_busy.store(is_busy, Relaxed);
        self.preempts.store(self.has_job.swap(false, Relaxed) && !is_busy, Relaxed);
    }

    fn follow(&self) {
        let preempts = self.preempts.load(Relaxed);
        if PREEMPTS.replace(Some(preempts)) != Some(preempts) {
            // The thread works under either policy.
            let _ = set_policy(preempts);
        }
    }
}

/// Puts this thread under `SCHED_BATCH`, and so all threads that it starts. Their share of the processors stays the same.
///
/// # Errors
/// Why the policy stays as it is.
pub fn batch() -> Result<(), String> {
    if set_policy(false)? {
        let processors = std::thread::available_parallelism().map_or(1, usize::from) as u64;
        CHOICE.get_or_init(|| Choice { requests_max: FEW_REQUESTS_MAX * processors, ..Choice::default() });
    }
    Ok(())
}

/// Gives this thread the policy that suits the node's work now. Threads that serve requests call it before they wait.
pub fn follow() {
    CHOICE.get().inspect(|choice| choice.follow());
}

/// Notes that a long job runs beside requests.
pub(crate) fn note_job() {
    CHOICE.get().inspect(|choice| choice.note_job());
}

/// Call it about once a second, with the number of requests since the last call.
pub(crate) fn tick(requests: u64) {
    CHOICE.get().inspect(|choice| choice.tick(requests));
}

/// Returns false if somebody has chosen a third policy, which then stays.
#[cfg(target_os = "linux")]
fn set_policy(preempts: bool) -> Result<bool, String> {
    use thread_priority::NormalThreadSchedulePolicy::{Batch, Other};
    use thread_priority::unix::{set_thread_priority_and_policy, thread_native_id, thread_schedule_policy};
    use thread_priority::{ThreadPriority, ThreadSchedulePolicy};

    let now =
        thread_schedule_policy().map_err(|error| format!("cannot read the scheduling policy: {error:?}"))?;
    if !matches!(now, ThreadSchedulePolicy::Normal(Other | Batch)) {
        return Ok(false);
    }
    let policy = ThreadSchedulePolicy::Normal(if preempts { Other } else { Batch });
    // The library also sets the nice value, so it must be given the current one.
    let nice = status_field(NICE_FIELD).ok_or("cannot read the nice value")?;
    let mut priorities = (0..=u8::MAX).map_while(|value| ThreadPriority::try_from(value).ok());
    let same = priorities.find(|priority| priority.to_posix(policy) == Ok(nice));
    let same = same.ok_or_else(|| format!("no thread priority matches nice value {nice}"))?;
    set_thread_priority_and_policy(thread_native_id(), same, policy)
        .map_err(|error| format!("cannot set the scheduling policy: {error:?}"))?;
    Ok(true)
}

#[cfg(not(target_os = "linux"))]
fn set_policy(_preempts: bool) -> Result<bool, String> {
    Ok(false)
}

#[cfg(target_os = "linux")]
const NICE_FIELD: usize = 19;

/// A number of this thread, by its position in proc_pid_stat(5).
#[cfg(target_os = "linux")]
fn status_field(position: usize) -> Option<i32> {
    let status = std::fs::read_to_string("/proc/thread-self/stat").ok()?;
    // The second field is the thread's name in parentheses, which may hold anything.
    status.rsplit_once(')')?.1.split_whitespace().nth(position - 3)?.parse().ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    const POLICY_FIELD: usize = 41;
    const SCHED_OTHER: Option<i32> = Some(0);
    const SCHED_BATCH: Option<i32> = Some(3);

    #[test]
    fn threads_preempt_only_beside_a_job_and_few_requests() {
        let choice = Choice { requests_max: 100, ..Choice::default() };
        let policy = || {
            choice.follow();
            status_field(POLICY_FIELD)
        };
        let steps = || {
            let nice = status_field(NICE_FIELD).unwrap();
            assert_eq!(policy(), SCHED_BATCH);
            assert_eq!(std::thread::spawn(|| status_field(POLICY_FIELD)).join().unwrap(), SCHED_BATCH);
            choice.note_job();
            assert_eq!(policy(), SCHED_OTHER);
            choice.tick(100);
            assert_eq!(policy(), SCHED_OTHER);
            choice.tick(100);
            assert_eq!(policy(), SCHED_BATCH, "the job has ended");
            choice.tick(101);
            choice.note_job();
            assert_eq!(policy(), SCHED_BATCH, "the node is busy");
            assert_eq!(status_field(NICE_FIELD), Some(nice));
        };
        std::thread::scope(|scope| scope.spawn(steps).join().unwrap());
    }
}
