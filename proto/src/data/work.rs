//! Counts the work that conditions, updates, rules and indexes do on documents.
//!
//! Replicas must refuse the same operations (I5), so these prices, and where they are charged, are part of data format 5
//! and must never change. They describe the request and the document, not the code: a faster lookup still charges the
//! same.

pub mod effort;

use std::cell::Cell;

/// The default budget of one request in one shard.
pub const BUDGET_DEFAULT: u64 = 100_000_000;

/// For each byte of a path that is looked up.
pub const PATH_BYTE: u64 = 32;
/// For each member of an object that a path enters, and each element up to its position.
pub const SIBLING: u64 = 3;
/// For each value that a path reaches at or after its first `[]`.
pub const STEP: u64 = 16;
/// For a value that is read as a time.
pub const TIME: u64 = 256;
/// For each byte of a pattern that is tested.
pub const PATTERN_BYTE: u64 = 32;
/// For each byte of text, if the pattern has a part between two `%`.
pub const SEARCHED_BYTE: u64 = 4;
/// For each byte of a field that `ILIKE` tests.
pub const FOLDED_BYTE: u64 = 16;
/// For each byte of text that is split into words. Data format 6, like the next two.
pub const WORD_BYTE: u64 = 16;
/// For each word that an index finds in a text, and each that a search looks for in a field, beside that field's bytes.
pub const WORD: u64 = 32;
/// For each row of a word index that is written or removed.
const WORD_ROW: u64 = 512;

/// Work that ends on demand asks after this many units.
const ASK_EVERY: u64 = 1_000_000;

/// The work on one or more documents. Once it is exhausted, whatever uses it returns early with a meaningless result.
pub struct Work {
    spent: Cell<u64>,
    max: Cell<u64>,
    end: End,
}

enum End {
    Never,
    AtBudget,
    UnlessWanted(Box<dyn Fn() -> bool>),
}

impl Work {
    pub fn unlimited() -> Self {
        Self { spent: Cell::new(0), max: Cell::new(u64::MAX), end: End::Never }
    }

    /// Only this kind is counted exactly.
    pub fn up_to(budget: u64) -> Self {
        Self { spent: Cell::new(0), max: Cell::new(budget), end: End::AtBudget }
    }

    /// For a read, which ends once nobody waits for it.
    pub fn as_long_as(is_wanted: impl Fn() -> bool + 'static) -> Self {
        Self { spent: Cell::new(0), max: Cell::new(ASK_EVERY), end: End::UnlessWanted(Box::new(is_wanted)) }
    }

    pub fn has_budget(&self) -> bool {
        matches!(self.end, End::AtBudget)
    }

    pub fn spent(&self) -> u64 {
        self.spent.get()
    }

    pub fn is_exhausted(&self) -> bool {
        self.spent.get() > self.max.get()
    }

    /// Pays for `count` things. Like the methods below, it says whether the work may go on.
    #[inline]
    pub fn charge(&self, price: u64, count: usize) -> bool {
        let was_exhausted = self.is_exhausted();
        self.spent.set(self.spent.get().saturating_add(price.saturating_mul(count as u64)));
        !self.is_exhausted() || (!was_exhausted && self.extend())
    }

    fn extend(&self) -> bool {
        let is_wanted = matches!(&self.end, End::UnlessWanted(is_wanted) if is_wanted());
        if is_wanted {
            self.max.set(self.spent.get().saturating_add(ASK_EVERY));
        }
        is_wanted
    }

    /// Pays for reading JSON, however many paths are then looked up in it.
    pub fn read(&self, json: &[u8]) -> bool {
        self.charge(1, json.len()) && self.charge(8, self.count(json, is_json_mark))
    }

    /// Pays for decoding one value. Arrays and objects are not decoded.
    pub fn decode(&self, json: &str) -> bool {
        let is_scalar = !matches!(json.as_bytes().first(), Some(b'[' | b'{'));
        self.charge(4, 16 + if is_scalar { json.len() } else { 0 })
    }

    /// Pays for comparing a value, or the elements of an array, by content.
    pub fn compare(&self, json: &str) -> bool {
        self.charge(2, json.len()) && self.charge(192, 1 + self.count(json.as_bytes(), is_json_mark))
    }

    /// Pays for writing or removing one row of a word index.
    pub fn change_word(&self) -> bool {
        self.charge(WORD_ROW, 1)
    }

    /// Pays for parsing a condition.
    pub fn parse(&self, condition: &str) -> bool {
        let is_mark = |byte: u8| matches!(byte, b',' | b'%' | b'.' | b'[' | b'(' | ..=b' ');
        self.charge(8, condition.len()) && self.charge(256, self.count(condition.as_bytes(), is_mark))
    }

    fn count(&self, text: &[u8], is_mark: impl Fn(u8) -> bool) -> usize {
        if !self.has_budget() {
            return 0;
        }
        // Sums of one byte are vectorized.
        let in_chunk = |chunk: &[u8]| chunk.iter().fold(0_u8, |sum, &byte| sum + u8::from(is_mark(byte)));
        text.chunks(128).map(|chunk| usize::from(in_chunk(chunk))).sum()
    }
}

/// Each value, name and escape has about one of these. Those inside strings count too, so that counting needs no parser.
#[inline]
fn is_json_mark(byte: u8) -> bool {
    (byte == b',') | (byte == b':') | (byte == b'[') | (byte == b'{') | (byte == b'\\')
}
