//! Bounds a document's score by its rows in a word index, without reading the document.
//!
//! A score only grows when more fields have a word. So the fields that surely have each term give the least score, and
//! those that may have it give the greatest. The two meet once enough rows are known, unless a word is a run, is too long
//! for a term, or is found only through a joined word. Sets of fields are bits, as in [`WordRow`](super::WordRow).

use borough_proto::limits::WORD_FIELDS_MAX;
use borough_proto::wire::{Tokenizer, WordRows};
use bytes::Bytes;

use super::rows::{TERM_BYTES_MAX, encoded, field_bit, terms};
use super::{Query, WHOLE, is_run};

/// The only one whose indexes list fields.
const TOKENIZER: Tokenizer = Tokenizer::Format7;
/// Further words are left to the document, so that each row costs little.
const WORDS_MAX: usize = 16;
const ANY_FIELD: u32 = u32::MAX;

#[derive(Debug, Clone, Copy)]
struct Fields {
    /// Those that have a term.
    whole: u32,
    /// Those that have a term which starts with it.
    start: u32,
}

/// What the rows that were read so far say about one term in one document.
///
/// A row is given as its fields, which are 0 in an index that does not list them, or as `None` if it is missing.
#[derive(Debug, Clone, Copy)]
pub struct Evidence {
    surely: Fields,
    maybe: Fields,
    /// The row of the term itself was read, or is known to be missing.
    pub is_read: bool,
}

/// The fields that may have the term of a row.
fn possible(row: Option<u32>) -> u32 {
    row.map_or(0, |fields| if fields == 0 { ANY_FIELD } else { fields })
}

impl Evidence {
    pub const NONE: Self = Self {
        surely: Fields { whole: 0, start: 0 },
        maybe: Fields { whole: ANY_FIELD, start: ANY_FIELD },
        is_read: false,
    };

    /// Adds the row of the term itself.
    pub fn add_own(&mut self, row: Option<u32>) {
        (self.surely.whole, self.maybe.whole, self.is_read) = (row.unwrap_or(0), possible(row), true);
    }

    /// Adds the row of one term that starts with it.
    pub fn add_longer(&mut self, fields: u32) {
        self.surely.start |= fields;
    }

    /// Adds the rows of all longer terms that start with it, and says whether the document may have any such start.
    pub fn add_all_longer(&mut self, rows: &[Option<u32>]) -> bool {
        self.maybe.start = self.maybe.whole;
        for &row in rows {
            self.surely.start |= row.unwrap_or(0);
            self.maybe.start |= possible(row);
        }
        self.maybe.start != 0
    }
}

/// A word of a search, of which some terms are looked up.
#[derive(Debug)]
struct Word {
    /// The searched fields, best first.
    fields: Vec<u32>,
    /// Positions among [`Ranking::terms`]. A field that has the word has all of these.
    terms: Vec<usize>,
    /// A field that has its one term also has the word.
    is_exact: bool,
    may_be_prefix: bool,
    is_joined: bool,
}

impl Word {
    /// As in [`Query::score`].
    fn score(&self, found: Fields) -> Option<u64> {
        let weight = |own: u32| {
            let place = self.fields.iter().position(|field| field & own != 0)?;
            Some(WORD_FIELDS_MAX.saturating_sub(place) as u64)
        };
        weight(found.whole).map(|of_field| WHOLE + of_field).or_else(|| weight(found.start))
    }

    fn least(&self, evidence: &[Evidence]) -> Option<u64> {
        let Fields { whole, start } = evidence.get(*self.terms.first().filter(|_| self.is_exact)?)?.surely;
        self.score(Fields { whole, start: if self.may_be_prefix { start } else { 0 } })
    }

    fn most(&self, evidence: &[Evidence]) -> Option<u64> {
        let (mut whole, mut start) = (ANY_FIELD, if self.may_be_prefix { ANY_FIELD } else { 0 });
        for known in self.terms.iter().filter_map(|&term| evidence.get(term)) {
            whole &= known.maybe.whole;
            start &= known.maybe.start;
        }
        self.score(Fields { whole, start: if self.is_joined { ANY_FIELD } else { start } })
    }
}

/// The scores that a document can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// `None` unless it surely matches the searches that were [added](Ranking::add).
    pub least: Option<u64>,
    pub most: u64,
}

/// The searches of a filter, in terms of the rows that a node looks up.
#[derive(Debug)]
pub struct Ranking {
    /// The encoded terms: the whole ones, and then the prefix if there is one.
    pub terms: Vec<Bytes>,
    words: Vec<Word>,
    /// Rows cannot show a match, because some words are not looked up.
    is_partial: bool,
    /// What those words and the other searches of the filter may add to a score.
    pub(crate) others_max: u64,
}

impl Ranking {
    pub(crate) fn new(rows: &WordRows) -> Self {
        let prefix = (!rows.prefix.is_empty()).then(|| Bytes::from([&rows.prefix[..], &[0]].concat()));
        let terms = rows.whole.iter().cloned().chain(prefix).collect();
        Self { terms, words: Vec::new(), is_partial: false, others_max: 0 }
    }

    /// Adds a search of the fields at `paths` that every match must meet. False if the rows say nothing about it.
    pub(crate) fn add(
        &mut self,
        rows: &WordRows,
        tokenizer: Tokenizer,
        paths: &[&str],
        query: &Query,
    ) -> bool {
        let bit = |path: &&str| rows.fields.iter().position(|own| own.as_str() == *path).map(field_bit);
        let Some(fields) = paths.iter().map(bit).collect::<Option<Vec<u32>>>() else { return false };
        if [tokenizer, rows.tokenizer()] != [TOKENIZER; 2] || query.words(TOKENIZER).is_empty() {
            return false;
        }
        for word in query.words(TOKENIZER) {
            let text = word.needle.trim_matches(' ');
            let is_pairs = is_run(TOKENIZER, text);
            let mut own: Vec<_> = terms(TOKENIZER, text).collect();
            if is_pairs {
                // The last character may start a pair in the document.
                own.pop();
            }
            let position = |term: &[u8]| {
                let term = encoded(term);
                self.terms.iter().position(|known| known[..] == term[..])
            };
            let looked_up: Vec<_> = own.into_iter().take(WORDS_MAX).filter_map(position).collect();
            if looked_up.is_empty() || self.words.len() >= WORDS_MAX {
                self.is_partial = true;
                self.others_max += WHOLE + WORD_FIELDS_MAX as u64;
                continue;
            }
            self.words.push(Word {
                fields: fields.clone(),
                terms: looked_up,
                is_exact: !is_pairs && text.len() < TERM_BYTES_MAX,
                may_be_prefix: word.may_be_prefix,
                is_joined: word.joined.is_some(),
            });
        }
        true
    }

    /// `evidence` is about each of [`Self::terms`]. `None` if the document does not match.
    pub fn bounds(&self, evidence: &[Evidence]) -> Option<Bounds> {
        let most: Option<u64> = self.words.iter().map(|word| word.most(evidence)).sum();
        let least: Option<u64> = self.words.iter().map(|word| word.least(evidence)).sum();
        let least = least.filter(|_| !self.is_partial && !self.words.is_empty());
        Some(Bounds { least, most: most? + self.others_max })
    }
}
