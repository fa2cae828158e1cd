//! Lets a search skip documents that are too large for a word index, without splitting their text each time.
//!
//! Every search reads each document that has the overflow row, and any user can store such documents. A **summary** is
//! a Bloom filter of the first bytes of a document's terms. It covers all of the document's strings and integers, and
//! so suits any index with the same tokenizer. Summaries are cached in memory under a hash of the document's body, so a
//! write need not invalidate them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use borough_proto::wire::{self, Tokenizer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::field::{digits, is_number, string};
use super::rows::{OVERFLOW, decoded, terms};
use super::split_with;
use crate::index::row::Source;

/// A summary holds each term's prefixes of these lengths.
const LENGTHS: [usize; 10] = [1, 2, 3, 4, 6, 9, 12, 16, 24, 32];
/// A document is this many times as large as its summary.
const SIZE_RATIO: usize = 4;
const CACHE_BYTES_MAX: usize = 16 << 20;
/// What an entry takes besides its key and its summary.
const ENTRY_BYTES: usize = 160;
/// A full cache is emptied after this many misses. It evicts nothing sooner, because making a summary costs more than
/// testing the document.
const MISSES_MAX: usize = 10_000;

static CACHE: Mutex<Cache> = Mutex::new(Cache::EMPTY);

struct Cache {
    /// By the document's key and a hash of its body. With the key, a forged collision harms only the forger's document.
    summaries: BTreeMap<(Vec<u8>, u128, Tokenizer), Arc<Summary>>,
    bytes: usize,
    misses: usize,
}

impl Cache {
    const EMPTY: Self = Self { summaries: BTreeMap::new(), bytes: 0, misses: 0 };

    fn lock() -> MutexGuard<'static, Self> {
        CACHE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes room for an entry, or counts a miss.
    fn reserve(&mut self, bytes: usize) -> bool {
        if self.misses >= MISSES_MAX {
            *self = Self::EMPTY;
        }
        let fits = self.bytes + bytes <= CACHE_BYTES_MAX;
        if fits {
            self.bytes += bytes;
        } else {
            self.misses += 1;
        }
        fits
    }
}

struct Summary(Vec<u8>);

impl Summary {
    fn bytes_for(document: Source<'_>) -> usize {
        document.body.len() / SIZE_RATIO + 1
    }

    fn of(tokenizer: Tokenizer, document: Source<'_>) -> Option<Self> {
        let mut words = String::new();
        for key in [document.id, document.sort.unwrap_or_default()] {
            split_with(tokenizer, key, &mut words);
        }
        let mut rest = str::from_utf8(document.body).ok()?;
        loop {
            let tokens = rest.split('"').next()?.split([',', ':', '[', ']', '}']).map(str::trim);
            for number in tokens.filter(|token| is_number(token)).filter_map(digits) {
                split_with(tokenizer, &number, &mut words);
            }
            let Some(json) = next_string(&mut rest) else { break };
            split_with(tokenizer, &string(json)?, &mut words);
        }
        let mut bits = vec![0; Self::bytes_for(document)];
        for term in words.split_terminator(' ').flat_map(|word| terms(tokenizer, word)) {
            for (byte, mask) in places(term, bits.len()) {
                *bits.get_mut(byte)? |= mask;
            }
        }
        Some(Self(bits))
    }

    fn may_have_start(&self, start: &[u8]) -> bool {
        places(start, self.0.len()).all(|(byte, mask)| self.0.get(byte).is_some_and(|bits| bits & mask != 0))
    }
}

/// The bits that stand for the starts of `term`, each as a byte's position and a mask.
fn places(term: &[u8], bytes: usize) -> impl Iterator<Item = (usize, u8)> {
    let hashes = LENGTHS.iter().map_while(|&length| term.get(..length)).map(xxh3_64);
    let halves = hashes.flat_map(|hash| [hash as u32, (hash >> 32) as u32]);
    halves.map(move |half| ((half >> 3) as usize % bytes, 1 << (half & 7)))
}

/// Takes the next string, with its quotes, from JSON.
fn next_string<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let text = rest.get(rest.find('"')?..)?;
    let mut end = 1;
    loop {
        match text.as_bytes().get(end)? {
            b'"' => break,
            b'\\' => end += 2,
            _ => end += 1,
        }
    }
    let (json, later) = text.split_at_checked(end + 1)?;
    *rest = later;
    Some(json)
}

/// Whether the values of a row in a word index, which may follow other bytes, are those of the overflow row. Those
/// of a term end with a zero.
pub fn is_overflow(values: &[u8]) -> bool {
    values.ends_with(OVERFLOW)
}

/// Whether `document`, which is stored under `key`, certainly lacks one of these words.
pub fn rules_out(rows: &wire::WordRows, key: &[u8], document: Source<'_>) -> bool {
    let Some(summary) = summary(rows.tokenizer(), key, document) else { return false };
    let may_have = |term: &bytes::Bytes| summary.may_have_start(&decoded(term));
    !rows.whole.iter().chain([&rows.prefix]).all(may_have) && !rows.joined.iter().any(may_have)
}

/// The document's summary, which is made on first use. `None` if the cache has no room for it.
fn summary(tokenizer: Tokenizer, key: &[u8], document: Source<'_>) -> Option<Arc<Summary>> {
    let name = (key.to_vec(), xxh3_128(document.body), tokenizer);
    {
        let mut cache = Cache::lock();
        if let Some(known) = cache.summaries.get(&name) {
            return Some(Arc::clone(known));
        }
        if !cache.reserve(ENTRY_BYTES + key.len() + Summary::bytes_for(document)) {
            return None;
        }
    }
    let made = Arc::new(Summary::of(tokenizer, document)?);
    Cache::lock().summaries.insert(name, Arc::clone(&made));
    Some(made)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::language::words::{Query, wanted};

    fn rules_out(body: &str, text: &str) -> bool {
        let document = Source { id: "Key", sort: Some("7"), flags: 0, body: body.as_bytes() };
        super::rules_out(&wanted(Tokenizer::Format7, &[&Query::new(text)]), b"key", document)
    }

    #[test]
    fn a_long_document_is_passed_for_words_that_it_lacks() {
        let words: Vec<_> = (0..20_000).map(|number| format!("wörd{number}")).collect();
        let body = json!({"a": words.join(" "), "b": [-558_207, 1e20, "dont"]}).to_string();
        let passed = (0..100).filter(|number| rules_out(&body, &format!("other{number}"))).count();
        assert!(passed > 95, "{passed}");
        assert!(!rules_out(&body, "word19999 key 7"));
        assert!(!rules_out(&body, "558207 100000000000000000000") && !rules_out(&body, "don't"));
        assert!(!rules_out(&body.replace("wörd1 ", "other1 "), "other1"), "an old summary was used");
    }

    proptest! {
        #[test]
        fn a_document_is_never_passed_for_its_own_words(
            texts in prop::collection::vec("([abÁß\"\\\\ \n]|x{30}|[東京都]){0,12}", 1..4),
            length in 1..40_usize,
        ) {
            let body = json!({"a": texts, "padding": " ".repeat(1000)}).to_string().replace('Á', "\\u00c1");
            for text in &texts {
                let start: String = text.chars().take(length).collect();
                prop_assert!(!rules_out(&body, text) && !rules_out(&body, &start), "{start:?} in {body}");
            }
        }
    }
}
