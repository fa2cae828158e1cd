//! A document's rows in a word index, and the rows that lead to a search's matches. The former are part of the data format.
//!
//! A document has a row for each distinct **term**: the first bytes of a word, or each character of a run together with
//! the one after it. A document with too much text or too many terms has only the **overflow row**, which every search
//! reads. From format 8, a row also says which fields have its term, so that most searches need not split any text.
//!
//! For example, `Red car` has the terms `car` and `red`, and the run `東京都` has `東京`, `京都` and `都`.
//!
//! From format 7, an item that stores an `id` other than its key also has a row for that, unless the index has partition
//! scope. A search with `id = "acme"` thereby finds its matches outside that partition.

use std::cmp::Reverse;

use borough_proto::cluster::key::hash_id;
use borough_proto::data::work::WORD;
use borough_proto::limits::{
    INDEX_FIELDS_MAX, INDEXED_TEXT_BYTES_MAX, INDEXED_WORDS_MAX, LOOKED_UP_WORDS_MAX,
};
use borough_proto::wire::{self, Tokenizer};
use bytes::Bytes;

use super::{Query, add_field, is_run, string};
use crate::index::row::Source;
use crate::language::path::{Found, Lookup, PerPath};

/// The value of the overflow row, which is that of null.
pub(crate) const OVERFLOW: &[u8] = &[1];
/// The first byte of an encoded term.
const TERM_TAG: u8 = 5;
pub(super) const TERM_BYTES_MAX: usize = 32;
/// Each row repeats its document's key, so a long key leaves room for fewer of them.
const KEYS_BYTES_MAX: usize = 100 * INDEXED_WORDS_MAX;

#[derive(Default)]
pub(crate) struct WordRow {
    pub values: Vec<u8>,
    /// The length of the prefix that this row's term shares with the document's previous term.
    pub shared_bytes: u32,
    /// Bit `n` is set if field `n` of the index has the term. 0 if the index does not list fields.
    pub fields: u32,
}

/// The document's rows in `index`, in the order of their values.
pub(crate) fn rows<'a>(
    index: &wire::IndexInfo,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Vec<WordRow> {
    let mut rows = term_rows(index, document, lookup);
    if index.lists_own_ids()
        && document.sort.is_some()
        && document.added("id").is_none()
        && let Some(&Found::Value(json)) = lookup.find_all(&["id"]).first()
        && lookup.work().decode(json)
        && let Some(own) = string(json).filter(|own| own != document.id)
    {
        let values = own_id_row(&own);
        rows.insert(
            rows.partition_point(|row| row.values < values),
            WordRow { values, ..WordRow::default() },
        );
    }
    rows
}

/// The value of the row for an item that stores this `id`. Its tag puts it between the overflow rows and the terms.
pub(crate) fn own_id_row(id: &str) -> Vec<u8> {
    [&[2][..], &hash_id(id).to_be_bytes(), &[0]].concat()
}

fn term_rows<'a>(index: &wire::IndexInfo, document: Source<'a>, lookup: &Lookup<'a, '_>) -> Vec<WordRow> {
    let tokenizer = index.tokenizer();
    let overflow = || vec![WordRow { values: OVERFLOW.to_vec(), ..WordRow::default() }];
    let paths: PerPath<&str> = index.fields.iter().map(|field| field.path.as_str()).collect();
    let (mut words, mut ends) = (String::new(), PerPath::<usize>::new());
    let mut room = INDEXED_TEXT_BYTES_MAX;
    for (path, found) in paths.iter().zip(lookup.find_all(&paths)) {
        if !add_field(tokenizer, document, lookup, path, found, &mut room, &mut words) {
            return overflow();
        }
        ends.push(words.len());
    }
    // Each term is between its first bytes, which are quicker to compare, and its fields.
    let mut all: Vec<(u64, &[u8], u32)> = Vec::with_capacity(words.len() / 6);
    let mut start = 0;
    for (position, &end) in ends.iter().enumerate() {
        let fields = if index.lists_fields { field_bit(position) } else { 0 };
        for word in words.get(start..end).unwrap_or_default().split_terminator(' ') {
            all.extend(terms(tokenizer, word).map(|term| (first_bytes(term), term, fields)));
        }
        start = end;
    }
    if !lookup.work().charge(WORD, all.len()) {
        return Vec::new();
    }
    all.sort_unstable();
    all.dedup_by(|(_, term, fields), (_, kept, kept_fields)| {
        let is_same = term == kept;
        if is_same {
            *kept_fields |= *fields;
        }
        is_same
    });
    let key_bytes = document.id.len() + document.sort.map_or(0, str::len);
    if all.len() > INDEXED_WORDS_MAX || all.len() * key_bytes > KEYS_BYTES_MAX {
        return overflow();
    }
    let mut previous: &[u8] = &[];
    let mut rows = Vec::with_capacity(all.len());
    for (_, term, fields) in all {
        let shared = previous.iter().zip(term).take_while(|(one, other)| one == other).count();
        rows.push(WordRow { values: encoded(term), shared_bytes: shared as u32, fields });
        previous = term;
    }
    rows
}

/// The bit that stands for the field at this position of an index.
pub(super) fn field_bit(position: usize) -> u32 {
    1 << position.min(INDEX_FIELDS_MAX)
}

/// A number that sorts like the start of `term`.
fn first_bytes(term: &[u8]) -> u64 {
    let mut first = [0; 8];
    first.iter_mut().zip(term).for_each(|(own, &byte)| *own = byte);
    u64::from_be_bytes(first)
}

/// What every document that matches all `queries` has rows for, unless it overflows. Empty if none can match.
pub(crate) fn wanted(tokenizer: Tokenizer, queries: &[&Query]) -> wire::WordRows {
    let mut rows = wire::WordRows { tokenizer: tokenizer.into(), ..Default::default() };
    if queries.iter().any(|query| query.words(tokenizer).is_empty()) {
        return rows;
    }
    // Each term comes with that of its joined word.
    let (mut whole, mut prefixes) = (Vec::new(), Vec::new());
    for word in queries.iter().flat_map(|query| query.words(tokenizer)) {
        let text = word.needle.trim_matches(' ');
        let joined =
            word.joined.as_deref().and_then(|joined| terms(tokenizer, joined.trim_matches(' ')).next());
        let mut own: Vec<_> = terms(tokenizer, text).map(|term| (term, joined)).collect();
        // The last character of a run may start a pair in the document.
        if word.may_be_prefix || is_run(tokenizer, text) {
            let last = own.pop();
            // The pairs of a longer run already cover its last character.
            if own.is_empty() {
                prefixes.extend(last);
            }
        }
        whole.append(&mut own);
    }
    // Longer words tend to be rarer.
    whole.sort_unstable_by_key(|&(term, joined)| (Reverse(term.len()), term, joined));
    whole.dedup_by_key(|&mut (term, _)| term);
    whole.truncate(LOOKED_UP_WORDS_MAX);
    let prefix = prefixes.into_iter().max_by_key(|(term, _)| term.len());
    rows.whole = whole.iter().map(|(term, _)| encoded(term).into()).collect();
    rows.joined =
        whole.iter().chain(&prefix).filter_map(|&(_, joined)| Some(encoded(joined?).into())).collect();
    rows.joined.sort_unstable();
    rows.joined.dedup();
    if let Some((term, _)) = prefix {
        // Without its terminator, it is also the start of longer terms.
        rows.prefix = Bytes::from(encoded(term)).slice(..=term.len());
    }
    rows
}

/// Narrows the lookup to the documents that have every word whole. Returns whether that changed anything.
pub(crate) fn require_whole_words(rows: &mut wire::WordRows) -> bool {
    // A single character of a run is whole wherever it occurs.
    let has_prefix = !rows.prefix.is_empty()
        && !is_run(rows.tokenizer(), &String::from_utf8_lossy(&decoded(&rows.prefix)));
    if has_prefix {
        rows.whole.insert(0, encoded(&decoded(&rows.prefix)).into());
        rows.prefix.clear();
    }
    !std::mem::take(&mut rows.joined).is_empty() || has_prefix
}

/// The terms of one word: a single one, or one for each character of a run.
pub(super) fn terms(tokenizer: Tokenizer, word: &str) -> impl Iterator<Item = &[u8]> {
    let is_pairs = is_run(tokenizer, word);
    word.char_indices().take(if is_pairs { word.len() } else { 1 }).filter_map(move |(start, _)| {
        let rest = word.get(start..)?;
        let end = if is_pairs { rest.char_indices().nth(2).map(|(end, _)| end) } else { None };
        rest.as_bytes().get(..end.unwrap_or(rest.len()).min(TERM_BYTES_MAX))
    })
}

/// As a [`Value`](crate::index::value::Value) encodes text, although a term may end within a character: the
/// tag of text, each byte plus one, and a terminating zero. UTF-8 has no byte 255, so the sum cannot overflow.
pub(super) fn encoded(term: &[u8]) -> Vec<u8> {
    [TERM_TAG].into_iter().chain(term.iter().map(|byte| byte + 1)).chain([0]).collect()
}

/// Whether the value of a row in a word index is a term, unlike that of the overflow row or of an id.
pub fn is_term(value: &[u8]) -> bool {
    value.first() == Some(&TERM_TAG)
}

/// The term, or the start of one, that has this encoding.
pub(super) fn decoded(encoded: &[u8]) -> Vec<u8> {
    encoded.iter().skip(1).map_while(|byte| byte.checked_sub(1)).collect()
}
