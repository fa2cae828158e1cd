//! A document's rows in a word index, and the rows that lead to a search's matches. The former are part of data format 6.
//!
//! A document has a row for each distinct **term**: the first bytes of a word, or each character of a run together with
//! the one after it. A document with too much text or too many terms has only the **overflow row**, which every search
//! reads. So rows only narrow a search, and the nodes test each document.
//!
//! For example, `Red car` has the terms `car` and `red`, and the run `東京都` has `東京`, `京都` and `都`.

use std::cmp::Reverse;

use bytes::Bytes;

use super::{Query, add_field, is_run};
use crate::limits::{INDEXED_TEXT_BYTES_MAX, INDEXED_WORDS_MAX, LOOKED_UP_WORDS_MAX};
use crate::query::path::{Lookup, PerPath};
use crate::query::row::Source;
use crate::wire;
use crate::work::WORD;

/// The value of the overflow row, which is that of null.
pub(crate) const OVERFLOW: &[u8] = &[1];
const TERM_BYTES_MAX: usize = 32;
/// Each row repeats its document's key, so a long key leaves room for fewer of them.
const KEYS_BYTES_MAX: usize = 100 * INDEXED_WORDS_MAX;

pub(crate) struct WordRow {
    pub values: Vec<u8>,
    /// How many bytes its term starts with that the document's previous term starts with too.
    pub shared_bytes: u32,
}

/// In the order of their values.
pub(crate) fn rows<'a>(
    index: &wire::IndexInfo,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Vec<WordRow> {
    let overflow = || vec![WordRow { values: OVERFLOW.to_vec(), shared_bytes: 0 }];
    let paths: PerPath<&str> = index.fields.iter().map(|field| field.path.as_str()).collect();
    let mut words = String::new();
    let mut room = INDEXED_TEXT_BYTES_MAX;
    for (path, found) in paths.iter().zip(lookup.find_all(&paths)) {
        if !add_field(document, lookup, path, found, &mut room, &mut words) {
            return overflow();
        }
    }
    let mut all: Vec<&[u8]> = words.split_terminator(' ').flat_map(terms).collect();
    if !lookup.work().charge(WORD, all.len()) {
        return Vec::new();
    }
    all.sort_unstable();
    all.dedup();
    let key_bytes = document.id.len() + document.sort.map_or(0, str::len);
    if all.len() > INDEXED_WORDS_MAX || all.len() * key_bytes > KEYS_BYTES_MAX {
        return overflow();
    }
    let mut previous: &[u8] = &[];
    let mut rows = Vec::with_capacity(all.len());
    for term in all {
        let shared = previous.iter().zip(term).take_while(|(one, other)| one == other).count();
        rows.push(WordRow { values: encoded(term), shared_bytes: shared as u32 });
        previous = term;
    }
    rows
}

/// What every document that matches all `queries` has rows for, unless it overflows. Empty if none can match.
pub(crate) fn wanted(queries: &[&Query]) -> wire::WordRows {
    if queries.iter().any(|query| query.words.is_empty()) {
        return wire::WordRows::default();
    }
    let mut whole: Vec<&[u8]> = Vec::new();
    let mut prefixes: Vec<&[u8]> = Vec::new();
    for word in queries.iter().flat_map(|query| &query.words) {
        let text = word.needle.trim_matches(' ');
        let mut own: Vec<_> = terms(text).collect();
        // The last character of a run may start a pair in the document.
        if word.may_be_prefix || is_run(text) {
            let last = own.pop();
            // The pairs of a longer run already cover its last character.
            if own.is_empty() {
                prefixes.extend(last);
            }
        }
        whole.append(&mut own);
    }
    // Longer words tend to be rarer.
    whole.sort_unstable_by_key(|&term| (Reverse(term.len()), term));
    whole.dedup();
    let mut prefix = prefixes.into_iter().max_by_key(|term| term.len()).map(encoded).unwrap_or_default();
    // Without its terminator, it is also the start of longer terms.
    prefix.pop();
    wire::WordRows {
        whole: whole.into_iter().take(LOOKED_UP_WORDS_MAX).map(|term| Bytes::from(encoded(term))).collect(),
        prefix: prefix.into(),
    }
}

pub(super) fn terms(word: &str) -> impl Iterator<Item = &[u8]> {
    let is_pairs = is_run(word);
    word.char_indices().take(if is_pairs { word.len() } else { 1 }).filter_map(move |(start, _)| {
        let rest = word.get(start..)?;
        let end = if is_pairs { rest.char_indices().nth(2).map(|(end, _)| end) } else { None };
        rest.as_bytes().get(..end.unwrap_or(rest.len()).min(TERM_BYTES_MAX))
    })
}

/// As a [`Value`](crate::query::value::Value) encodes text, although a term may end within a character: the
/// tag of text, each byte plus one, and a terminating zero. UTF-8 has no byte 255, so the sum cannot overflow.
fn encoded(term: &[u8]) -> Vec<u8> {
    [5].into_iter().chain(term.iter().map(|byte| byte + 1)).chain([0]).collect()
}

/// The term, or the start of one, that has this encoding.
pub(super) fn decoded(encoded: &[u8]) -> Vec<u8> {
    encoded.iter().skip(1).map_while(|byte| byte.checked_sub(1)).collect()
}
