//! Keeps costly work on requests and documents off the async runtime, where it would hold up every other request (I8).

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use borough_proto::ShardId;
use borough_proto::data::work::Work;
use borough_proto::data::work::effort::{INLINE_EFFORT_MAX, REQUEST_PASSES};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::exchange::forward::failure;
use crate::exchange::{ForwardError, Why};

/// After this long, a read lets the next one have its thread.
const TURN: Duration = Duration::from_millis(20);

/// Reads can take until their deadlines, so they get half of the CPUs, and other requests do not wait behind them.
static READS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new((cpus() / 2).max(1)));
static CHECKS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(cpus()));

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn late() -> ForwardError {
    failure(
        ShardId(0),
        Why::Unavailable,
        "the deadline passed while conditions or documents were being checked",
    )
}

/// A runtime with one thread, as in a simulation, has no other to take over.
fn needs_thread(effort: usize) -> bool {
    effort > INLINE_EFFORT_MAX
        && Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs `work` on this thread. If it is costly, another one takes over the runtime's tasks meanwhile. That panics in a
/// `LocalSet`, so only servers may call this.
pub fn in_place<T>(effort: usize, work: impl FnOnce() -> T) -> T {
    if needs_thread(effort) { tokio::task::block_in_place(work) } else { work() }
}

/// Parses or checks a request of this size [`in_place`]. Large ones take turns.
///
/// # Errors
/// If it gets no turn before the deadline.
pub async fn check_request<T>(
    bytes: usize,
    deadline: Instant,
    check: impl FnOnce() -> T,
) -> Result<T, ForwardError> {
    let effort = bytes * REQUEST_PASSES;
    let _turn = if needs_thread(effort) {
        Some(Box::pin(timeout_at(deadline, CHECKS.acquire())).await.map_err(|_| late())?)
    } else {
        None
    };
    Ok(in_place(effort, check))
}

/// Does `each` for the items in order, until it returns false. If that is costly, it takes turns on blocking threads,
/// and stops at the deadline.
pub async fn read<T: Send + 'static>(
    mut items: Vec<T>,
    effort: usize,
    deadline: Instant,
    each: impl Fn(&mut T, &Work) -> bool + Send + Sync + 'static,
) -> Result<Vec<T>, ForwardError> {
    if effort <= INLINE_EFFORT_MAX {
        let _finished = items.iter_mut().all(|item| each(item, &Work::unlimited()));
        return Ok(items);
    }
    let (each, mut next) = (Arc::new(each), 0);
    while next < items.len() {
        let turn = Box::pin(timeout_at(deadline, READS.acquire())).await.map_err(|_| late())?;
        let (each, left) = (Arc::clone(&each), deadline.saturating_duration_since(Instant::now()));
        let running = tokio::task::spawn_blocking(move || {
            let (_turn, start) = (turn, std::time::Instant::now());
            let work = Work::as_long_as(move || start.elapsed() < left);
            while let Some(item) = items.get_mut(next) {
                next = if each(item, &work) { next + 1 } else { usize::MAX };
                if start.elapsed() >= TURN.min(left) {
                    break;
                }
            }
            // The work can only be exhausted once the time is up.
            (start.elapsed() < left).then_some((items, next))
        });
        (items, next) = running.await.ok().flatten().ok_or_else(late)?;
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn only_a_costly_read_leaves_the_runtime_and_it_ends_at_its_deadline() {
        let far = Instant::now() + Duration::from_secs(3600);
        for (effort, is_inline) in [(INLINE_EFFORT_MAX, true), (INLINE_EFFORT_MAX + 1, false)] {
            let threads = read(vec![None; 2], effort, far, |ran_on, _| {
                *ran_on = Some(thread::current().id());
                false
            });
            let threads = threads.await.unwrap();
            assert_eq!(threads[0].unwrap() == thread::current().id(), is_inline);
            assert_eq!(threads[1], None);
        }
        let endless = read(vec![()], usize::MAX, Instant::now() + TURN, |_, work| {
            while work.charge(1, 1) {}
            true
        });
        assert_eq!(endless.await.unwrap_err().why, Why::Unavailable);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_beside_the_check_of_a_large_request() {
        let (tasks, (done, wait)) = (tokio_util::task::TaskTracker::new(), std::sync::mpsc::channel());
        let (others, far) = (tasks.clone(), Instant::now() + Duration::from_secs(3600));
        let writing = tasks.spawn(check_request(INLINE_EFFORT_MAX, far, move || {
            others.spawn(async move { done.send(()) });
            wait.recv_timeout(Duration::from_secs(60))
        }));
        writing.await.unwrap().unwrap().unwrap();
    }
}
