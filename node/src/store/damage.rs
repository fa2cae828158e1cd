//! Engines panic on some damage, or tell it as an error of the file system; here both become damage (I10).

use std::any::Any;
use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    static CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic on this thread would be caught and reported as damage.
pub fn is_panic_contained() -> bool {
    CONTAINED.get()
}

/// Runs `work`; what it said when it panicked. The caller must not use again what `work` left half-changed.
pub(super) fn contain<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let outer = CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    CONTAINED.set(outer);
    result.map_err(|payload| said(payload.as_ref()))
}

/// Whether an engine's error of the file system tells of damage: files that end early or are missing do, a full or failing disk does not.
pub(super) fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | NotFound | InvalidData)
}

fn said(payload: &(dyn Any + Send)) -> String {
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
        assert_eq!(contain(|| 1), Ok(1));
        let number = 7;
        assert_eq!(contain(|| panic!("bad {number}")), Err::<(), _>("engine panicked: bad 7".to_owned()));
    }
}
