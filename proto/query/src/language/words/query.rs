//! The text of a search, and how well the words of some fields match it.

use std::collections::BTreeSet;
use std::sync::Arc;

use borough_proto::data::work::effort::WORD_PASSES;
use borough_proto::data::work::{WORD, Work};
use borough_proto::limits::WORD_FIELDS_MAX;
use borough_proto::wire::Tokenizer;

use super::normal::{self, Skipped};
use super::{is_run, split};

/// What a whole word adds to a score. The weights of fields never add up to it.
pub(crate) const WHOLE: u64 = 1 << 32;

/// The distinct words of a search's text, by each tokenizer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Query {
    format_6: Vec<Word>,
    format_7: Vec<Word>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Word {
    /// A run, or another word between two spaces.
    pub needle: String,
    pub may_be_prefix: bool,
    /// The joined word that it is a part of, between two spaces. Its parts share it, since they can be many.
    pub joined: Option<Arc<str>>,
}

impl Query {
    pub fn new(text: &str) -> Self {
        let mut all = String::new();
        split(text, &mut all);
        let plain: Vec<_> = all.split_terminator(' ').map(|word| (word.to_owned(), None)).collect();
        let mut normalized = Vec::new();
        for piece in normal::pieces(text) {
            let (mut parts, mut joined) = (String::new(), String::new());
            normal::read(piece, Skipped::Soft, &mut parts);
            normal::read(piece, Skipped::All, &mut joined);
            let joins = parts.matches(' ').count() > 1
                && joined.matches(' ').count() == 1
                && !is_run(Tokenizer::Format7, &joined);
            let joined: Option<Arc<str>> = joins.then(|| format!(" {joined}").into());
            normalized.extend(parts.split_terminator(' ').map(|word| (word.to_owned(), joined.clone())));
        }
        Self {
            format_6: distinct(Tokenizer::Format6, plain),
            format_7: distinct(Tokenizer::Format7, normalized),
        }
    }

    pub(super) fn words(&self, tokenizer: Tokenizer) -> &[Word] {
        match tokenizer {
            Tokenizer::Format6 => &self.format_6,
            Tokenizer::Format7 => &self.format_7,
        }
    }

    /// Whether both tokenizers find the same words in the text.
    pub fn is_split_alike(&self) -> bool {
        let [old, new] = [&self.format_6, &self.format_7]
            .map(|words| words.iter().map(|word| &word.needle).collect::<BTreeSet<_>>());
        old == new
    }

    /// The score of a document that has every word whole in the first field.
    pub fn score_max(&self, tokenizer: Tokenizer) -> u64 {
        self.words(tokenizer).len() as u64 * (WHOLE + WORD_FIELDS_MAX as u64)
    }

    /// Greater is better, and `None` is no match. Each of `fields` has a space before and after each of its words.
    pub fn score<'a>(
        &self,
        tokenizer: Tokenizer,
        fields: impl Iterator<Item = &'a str> + Clone,
        work: &Work,
    ) -> Option<u64> {
        if self.words(tokenizer).is_empty() {
            return None;
        }
        let weight = |needle: &str| {
            let has =
                |words: &str| work.charge(WORD, 1) && work.charge(1, words.len()) && words.contains(needle);
            fields.clone().position(has).map(|place| WORD_FIELDS_MAX.saturating_sub(place) as u64)
        };
        let of_joined = |word: &Word| word.joined.as_deref().and_then(weight);
        let of_word = |word: &Word| match weight(&word.needle) {
            Some(of_field) => Some(WHOLE + of_field),
            None if word.may_be_prefix => weight(word.needle.trim_end_matches(' ')).max(of_joined(word)),
            None => of_joined(word),
        };
        self.words(tokenizer).iter().map(of_word).sum()
    }

    /// About how often it may read a document. Looking for a word costs far less than splitting the text.
    pub fn passes(&self) -> usize {
        WORD_PASSES + self.format_6.len().max(self.format_7.len()) / 8
    }
}

/// `words` has each word of a text, with the joined word that it is a part of.
fn distinct(tokenizer: Tokenizer, mut words: Vec<(String, Option<Arc<str>>)>) -> Vec<Word> {
    let prefix = words.split_last().and_then(|((last, _), earlier)| {
        (!is_run(tokenizer, last) && earlier.iter().all(|(word, _)| word != last)).then(|| last.clone())
    });
    words.sort_unstable();
    words.dedup();
    let word = |(word, joined): (String, _)| Word {
        may_be_prefix: prefix.as_ref() == Some(&word),
        needle: if is_run(tokenizer, &word) { word } else { format!(" {word} ") },
        joined,
    };
    words.into_iter().map(word).collect()
}
