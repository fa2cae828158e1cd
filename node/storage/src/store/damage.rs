//! Engines panic on some corruption, or report it as an I/O error. This module turns both into damage errors
//! (I10).

use std::any::Any;
use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::StoreError;

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic on this thread would be caught and reported as damage.
pub fn is_panic_contained() -> bool {
    CONTAINED.get()
}

/// Runs `work`, returning the panic message if it panics. The caller must not reuse state that `work` left
/// half-changed.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let outer = CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    CONTAINED.set(outer);
    result.map_err(|payload| panic_message(payload.as_ref()))
}

/// What a panic with this `message` means. Engines also panic if they cannot write or start a thread, which is no damage.
pub(super) fn of_panic(operation: &'static str, space: String, message: &str) -> StoreError {
    if crate::disk::may_pass(message) {
        StoreError::Engine { operation, space, detail: message.to_owned() }
    } else {
        StoreError::Damaged { space, detail: format!("{operation}: {message}") }
    }
}

/// Whether an engine's I/O error indicates corruption. Truncated or missing files do; a full or failing disk
/// does not.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | NotFound | InvalidData)
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| payload.downcast_ref::<&'static str>().copied());
    format!("engine panicked: {}", text.unwrap_or("without a message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_its_message() {
        assert_eq!(catch_panic(|| 1), Ok(1));
        let number = 7;
        assert_eq!(catch_panic(|| panic!("bad {number}")), Err::<(), _>("engine panicked: bad 7".to_owned()));
    }
}
