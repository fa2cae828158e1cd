//! Work that blocks: on tokio's threads for it, or, in a simulation, within the runtime itself.
//!
//! A simulation has one thread, or its schedules could not be repeated. It says so for that thread.

mod adaptive;
mod scans;

use std::any::Any;
use std::cell::Cell;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::Map;
use tokio::task::{JoinError, JoinHandle};

pub use self::adaptive::Adaptive;
pub(crate) use self::scans::Scans;

/// Loads that take longer than this on average move to a blocking thread. It is a few times the cost of that hand-off,
/// and less than a read from an SSD.
pub(crate) const SLOW_LOAD: Duration = Duration::from_micros(75);
/// The most threads that load documents at once, for cache misses and for read-ahead together.
pub(crate) const LOAD_THREADS: usize = 32;

thread_local! {
    static INLINE: Cell<bool> = const { Cell::new(false) };
    /// A simulated disk adds the duration of its reads here, because its clock cannot move during a call. [`spawn`] lets
    /// that time pass before it returns a result.
    pub static SIMULATED_WAIT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// From now on work that is spawned on this thread runs within its runtime, as a task of its own.
pub fn run_inline_on_this_thread() {
    INLINE.set(true);
}

/// Runs `work`, which may block, beside what runs here.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if INLINE.get() {
        #[expect(
            clippy::disallowed_methods,
            reason = "the caller has its handle, as it would have the blocking thread's"
        )]
        return tokio::spawn(async move {
            let before = SIMULATED_WAIT.take();
            let result = work();
            let waited = SIMULATED_WAIT.replace(before);
            if !waited.is_zero() {
                tokio::time::sleep(waited).await;
            }
            result
        });
    }
    tokio::task::spawn_blocking(|| {
        super::scheduling::follow();
        work()
    })
}

pub(crate) struct AnyResult(Box<dyn Any + Send>);

type Running<T> = Map<JoinHandle<AnyResult>, fn(Result<AnyResult, JoinError>) -> Result<T, JoinError>>;

/// [`spawn`] with the types of `work` and its result erased. Otherwise tokio's task code is compiled three times for each caller.
pub(crate) fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Running<T> {
    let work: Box<dyn FnOnce() -> AnyResult + Send> = Box::new(move || AnyResult(Box::new(work())));
    spawn(work).map(|result| match result?.0.downcast() {
        Ok(result) => Ok(*result),
        Err(_) => unreachable!("the result was boxed as this type above"),
    })
}
