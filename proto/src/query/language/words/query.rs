//! The text of a search, and how well the words of some fields match it.

use super::{is_run, split};
use crate::limits::WORD_FIELDS_MAX;
use crate::work::effort::WORD_PASSES;
use crate::work::{WORD, Work};

/// What a whole word adds to a score. The weights of fields never add up to it.
const WHOLE: u64 = 1 << 32;

/// The distinct words of a search's text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Query {
    pub(super) words: Vec<Word>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Word {
    /// A run, or another word between two spaces.
    pub needle: String,
    pub may_be_prefix: bool,
}

impl Query {
    pub fn new(text: &str) -> Self {
        let mut all = String::new();
        split(text, &mut all);
        let mut words: Vec<&str> = all.split_terminator(' ').collect();
        let prefix = match words.split_last() {
            Some((last, earlier)) if !is_run(last) && !earlier.contains(last) => Some(*last),
            _ => None,
        };
        words.sort_unstable();
        words.dedup();
        let word = |word: &str| Word {
            needle: if is_run(word) { word.to_owned() } else { format!(" {word} ") },
            may_be_prefix: prefix == Some(word),
        };
        Self { words: words.into_iter().map(word).collect() }
    }

    /// Greater is better, and `None` is no match. Each of `fields` has a space before and after each of its words.
    pub fn score<'a>(&self, fields: impl Iterator<Item = &'a str> + Clone, work: &Work) -> Option<u64> {
        if self.words.is_empty() {
            return None;
        }
        let weight = |needle: &str| {
            let has =
                |words: &str| work.charge(WORD, 1) && work.charge(1, words.len()) && words.contains(needle);
            fields.clone().position(has).map(|place| WORD_FIELDS_MAX.saturating_sub(place) as u64)
        };
        let of_word = |word: &Word| match weight(&word.needle) {
            Some(of_field) => Some(WHOLE + of_field),
            None if word.may_be_prefix => weight(word.needle.trim_end_matches(' ')),
            None => None,
        };
        self.words.iter().map(of_word).sum()
    }

    /// About how often it may read a document. Looking for a word costs far less than splitting the text.
    pub fn passes(&self) -> usize {
        WORD_PASSES + self.words.len() / 8
    }
}
