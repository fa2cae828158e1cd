//! Splits text into words, for word search and its indexes.
//!
//! Apply uses it, so it is part of data format 6 and must never change (I5). It therefore uses only its own tables of
//! Unicode 14.0. Letters, marks and digits are the general categories L, M and N. Any other character ends a word,
//! and so does an unassigned code point or an unpaired surrogate. Only the soft hyphen and the joiners U+200D and U+2060
//! are skipped, because a reader does not see them.
//!
//! 1. A letter, mark or digit in U+0080-03FF, U+1E00-218F or U+FF00-FFEF is replaced by its NFKD. The later steps take
//!    the resulting characters one at a time.
//! 2. A letter or digit gets its full case folding, so `ß` is `ss` and `ς` is `σ`. Then `ø`, `ł`, `æ`, `œ`, `đ` and `ı`
//!    become `o`, `l`, `ae`, `oe`, `d` and `i`.
//! 3. A mark is dropped if no word has begun, if the word's last letter or digit is below U+0400 (Latin and Greek), or
//!    if it is a variation selector (U+FE00-FE0F and U+E0100-E01EF).
//! 4. If NFC makes one character of the word's last character and the new one, that replaces both. So `й`, `が` and `한`
//!    are the same however they are composed.
//! 5. Letters and digits in U+0E00-0E7F, U+1100-11FF, U+3000-9FFF, U+A960-A97F, U+AC00-D7FF, U+F900-FAFF,
//!    U+1AFF0-1B16F and U+20000-3FFFF (Thai, Korean, Japanese and Chinese) are **paired**. A word ends between a paired
//!    letter or digit and another one. A word of paired characters is a **run**.
//!
//! A field has the words of its string, or of the strings that are elements of its array. A search's text is split
//! alike, and a document matches if the text has a word, and each of its words is found in one of the fields:
//!
//! - A run is found anywhere within one run of the field, even if it is a single character.
//! - Any other word must equal a word of the field. The last word of the text may instead be the start of one, whatever
//!   follows it in the text, unless the text also has that word earlier.
//!
//! Each distinct word of the text counts for the first field that has it whole, or else for the first that has it as a
//! prefix. A run that is found counts as whole. The better match has more whole words, and then the greater sum of
//! 4, 3, 2 or 1 for each word in the first, second, third or fourth field. Both numbers are added up over the searches
//! of a filter that the document matches, other than negated ones.
//!
//! `words/normal.rs` has the rules that data format 7 adds.

mod field;
mod normal;
mod query;
mod ranking;
pub(crate) mod rows;
mod summary;
mod tables;
#[cfg(test)]
mod tests;

pub(crate) use self::field::{add_field, string};
pub(crate) use self::normal::{class_of, decomposed};
pub(crate) use self::query::{Query, WHOLE};
pub use self::ranking::{Bounds, Evidence, Ranking};
pub use self::rows::is_term;
pub(crate) use self::rows::{OVERFLOW, WordRow, own_id_row, require_whole_words, rows, wanted};
pub use self::summary::{is_overflow, rules_out};

use borough_proto::wire::Tokenizer;

use self::tables::{COMPOSED, IN_WORDS, MARKS, REPLACED};
use crate::language::case_folding;

/// Appends the words of a field's text, each followed by a space. Returns the number of bytes that it read again.
fn split_with(tokenizer: Tokenizer, text: &str, out: &mut String) -> usize {
    out.reserve(text.len() + 1);
    if tokenizer == Tokenizer::Format7 {
        return normal::split(text, out);
    }
    split(text, out);
    0
}

fn is_run(tokenizer: Tokenizer, word: &str) -> bool {
    word.starts_with(|first| is_paired(tokenizer, first))
}

fn is_paired(tokenizer: Tokenizer, character: char) -> bool {
    script_of(tokenizer, character) != Script::Spaced
}

fn script_of(tokenizer: Tokenizer, character: char) -> Script {
    match u32::from(character) {
        ..0xe00 => Script::Spaced,
        0xe00..=0xe7f
        | 0x1100..=0x11ff
        | 0x3000..=0x9fff
        | 0xa960..=0xa97f
        | 0xac00..=0xd7ff
        | 0xf900..=0xfaff
        | 0x1aff0..=0x1b16f
        | 0x20000..=0x3ffff => Script::Paired,
        0xe80..=0xeff | 0x1000..=0x109f | 0x1780..=0x17ff | 0xa9e0..=0xa9ff | 0xaa60..=0xaa7f
            if tokenizer == Tokenizer::Format7 =>
        {
            Script::PairedFromFormat7
        }
        _ => Script::Spaced,
    }
}

/// How the text of a script is split. A word ends where the script changes.
#[derive(PartialEq, Eq)]
enum Script {
    Spaced,
    Paired,
    PairedFromFormat7,
}

/// Appends the words of `text` in format 6, each followed by a space.
fn split(text: &str, out: &mut String) {
    let mut splitter = Splitter { out, base: None, tokenizer: Tokenizer::Format6 };
    for character in text.chars() {
        if character.is_ascii_alphanumeric() {
            splitter.push_base(character.to_ascii_lowercase());
        } else if character.is_ascii() {
            splitter.end_word();
        } else if let Some(replacement) = replacement(character) {
            replacement.chars().for_each(|part| splitter.push(part));
        } else {
            splitter.push(case_folding::fold(character));
        }
    }
    splitter.end_word();
}

struct Splitter<'a> {
    out: &'a mut String,
    /// The last letter or digit, if a word has begun.
    base: Option<char>,
    tokenizer: Tokenizer,
}

impl Splitter<'_> {
    /// Takes a character that has been through steps 1 and 2.
    fn push(&mut self, character: char) {
        if matches!(character, '\u{ad}' | '\u{200d}' | '\u{2060}') {
            return;
        }
        if !is_in(&IN_WORDS, character) {
            return self.end_word();
        }
        let is_mark = is_in(&MARKS, character);
        if is_mark && (is_selector(character) || self.base.is_none_or(|base| base < '\u{400}')) {
            return;
        }
        let compose = if is_mark { with_mark } else { with_jamo };
        if let Some(composed) = self.out.chars().next_back().and_then(|last| compose(last, character)) {
            self.out.pop();
            self.out.push(composed);
        } else if is_mark {
            self.out.push(character);
        } else {
            self.push_base(character);
        }
    }

    fn push_base(&mut self, character: char) {
        if self
            .base
            .replace(character)
            .is_some_and(|base| script_of(self.tokenizer, base) != script_of(self.tokenizer, character))
        {
            self.out.push(' ');
        }
        self.out.push(character);
    }

    fn end_word(&mut self) {
        if self.base.take().is_some() {
            self.out.push(' ');
        }
    }
}

fn is_in(ranges: &[u32], character: char) -> bool {
    !ranges.partition_point(|&bound| bound <= u32::from(character)).is_multiple_of(2)
}

fn is_selector(character: char) -> bool {
    matches!(character, '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}')
}

fn replacement(character: char) -> Option<&'static str> {
    let place = REPLACED.binary_search_by_key(&character, |&(own, _)| own).ok()?;
    REPLACED.get(place).map(|&(_, replacement)| replacement)
}

fn with_mark(last: char, mark: char) -> Option<char> {
    let pair = (u32::from(last), u32::from(mark));
    let place = COMPOSED.binary_search_by_key(&pair, |&(first, second, _)| (first, second)).ok()?;
    COMPOSED.get(place).and_then(|&(_, _, composed)| char::from_u32(composed))
}

/// Hangul syllables are numbered by their consonant, then by 21 vowels, then by 28 endings, of which the first is none.
pub(crate) fn with_jamo(last: char, jamo: char) -> Option<char> {
    match (u32::from(last), u32::from(jamo)) {
        (consonant @ 0x1100..=0x1112, vowel @ 0x1161..=0x1175) => {
            char::from_u32(0xac00 + ((consonant - 0x1100) * 21 + (vowel - 0x1161)) * 28)
        }
        (open @ 0xac00..=0xd7a3, ending @ 0x11a8..=0x11c2) if (open - 0xac00).is_multiple_of(28) => {
            char::from_u32(open + (ending - 0x11a7))
        }
        _ => None,
    }
}
