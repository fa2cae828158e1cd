//! **Effort** is a cheap upper estimate of work that has yet to be done: bytes, times how often they may be read.
//!
//! It decides only on which thread code runs, so unlike counted work it may change between releases.

use crate::limits::EXPRESSION_COMPARISONS_MAX;

/// The most effort for a thread of the async runtime. It usually takes a millisecond.
pub const INLINE_EFFORT_MAX: usize = 1 << 20;
/// Parsing and checking a request can cost as much as reading it this often.
pub const REQUEST_PASSES: usize = 8;
/// Likewise, splitting a text into words.
pub const WORD_PASSES: usize = 16;

/// The most comparisons that a condition of this length can have.
pub fn comparisons_of(condition: &str) -> usize {
    condition.len().div_ceil("a=1 OR ".len()).min(EXPRESSION_COMPARISONS_MAX)
}

/// How often testing `condition` may read a document.
pub fn passes_of(condition: &str) -> usize {
    let starts_search = |before: &str| {
        before.trim_end().as_bytes().last_chunk::<5>().is_some_and(|end| end.eq_ignore_ascii_case(b"WORDS"))
    };
    let may_search = condition.split('(').any(starts_search);
    comparisons_of(condition) + if may_search { WORD_PASSES + condition.len() / 16 } else { 0 }
}

/// The effort of parsing `condition` and testing a document of this size.
pub fn effort_of(condition: &str, document_bytes: usize) -> usize {
    condition.len() * REQUEST_PASSES + document_bytes * passes_of(condition)
}
