//! The normalisation that data format 7 adds to the steps in `words.rs`, so that equivalent spellings match. Like those
//! steps, it must never change (I5).
//!
//! - **A.** Before step 1, a character is replaced by its NFD. One in U+FB1D-FDFF or U+FE70-FEFF (presentation forms of
//!   Hebrew and Arabic) is replaced by its NFKD, unless that has a space.
//! - **B.** After step 2, the alefs U+0671-0673 and U+0675 become U+0627, and alef maksura becomes yeh.
//! - **C.** Step 3 also drops the marks of Hebrew and Arabic letters, and U+0308 after the Cyrillic `е`. It drops a
//!   tatweel, with its marks, within a word that is no run. The remaining marks are put in canonical order.
//! - **D.** Lao, Burmese and Khmer are paired too. A word ends between them and the other paired scripts.
//! - **E.** A **joiner** is an apostrophe, a gershayim or an invisible format character. The **soft** ones end no word in format 6:
//!   U+00AD, U+200D, U+2060, and the letter U+02BC within a word that is no run. A field has the words of three readings,
//!   which skip no joiners, the soft ones, and all. So `l'été` has `l`, `ete` and `lete`.
//! - **F.** A search's text is read skipping the soft joiners. If skipping all makes one word, and no run, of the words
//!   between two separators, a field with that **joined** word also has each of them, as if by a prefix.
//! - **G.** A number that is an integer has its digits as a word.
//!
//! Words that are equal in format 6 stay equal, so a search for whole words loses no match.

mod tables;

use borough_proto::wire::Tokenizer;

use self::tables::{CLASSES, DECOMPOSED};
use super::tables::{IN_WORDS, MARKS};
use super::{Splitter, is_in, is_paired, is_selector, replacement};
use crate::language::case_folding;

const LETTER_APOSTROPHE: char = '\u{2bc}';
const TATWEEL: char = '\u{640}';

/// The joiners that a reading skips. The others end a word.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Skipped {
    None,
    Soft,
    All,
}

/// The first reading that skips `character`, if it is a joiner in every position.
fn joiner(character: char) -> Option<Skipped> {
    match u32::from(character) {
        0xad | 0x200d | 0x2060 => Some(Skipped::Soft),
        0x27 | 0x5f3 | 0x5f4 | 0x2018 | 0x2019 | 0xff07 => Some(Skipped::All),
        // The rest of category Cf, without the visible signs and the controls of Egyptian hieroglyphs.
        0x61c
        | 0x180e
        | 0x200b..=0x200f
        | 0x202a..=0x202e
        | 0x2061..=0x2064
        | 0x2066..=0x206f
        | 0xfeff
        | 0xfff9..=0xfffb
        | 0x1bca0..=0x1bca3
        | 0x1d173..=0x1d17a
        | 0xe0001
        | 0xe0020..=0xe007f => Some(Skipped::All),
        _ => None,
    }
}

/// The parts of `text` between the characters that end a word in every reading.
pub(super) fn pieces(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |character: char| {
        if character.is_ascii() {
            return !character.is_ascii_alphanumeric() && character != '\'';
        }
        !is_in(&IN_WORDS, character) && joiner(character).is_none()
    };
    text.split(is_separator).filter(|piece| !piece.is_empty())
}

/// Appends the words of all readings, and returns the number of bytes that it has read again.
pub(super) fn split(text: &str, out: &mut String) -> usize {
    let (mut again, mut start, mut is_plain) = (0, 0, true);
    for (end, byte) in text.bytes().chain(*b" ").enumerate() {
        if byte.is_ascii_alphanumeric() {
            continue;
        }
        if byte == b'\'' || !byte.is_ascii() {
            is_plain = false;
            continue;
        }
        let part = text.get(start..end).unwrap_or_default();
        if !is_plain {
            again += split_by_tables(part, out);
        } else if !part.is_empty() {
            let word_at = out.len();
            out.push_str(part);
            out.push(' ');
            if let Some(word) = out.get_mut(word_at..) {
                word.make_ascii_lowercase();
            }
        }
        (start, is_plain) = (end + 1, true);
    }
    again
}

/// The same, without the shorter way for words of ASCII letters and digits.
fn split_by_tables(text: &str, out: &mut String) -> usize {
    let mut again = 0;
    for piece in pieces(text) {
        let met = read(piece, Skipped::Soft, out);
        for (differs, skipped) in [(met.skipped, Skipped::None), (met.ended_word, Skipped::All)] {
            if differs {
                read(piece, skipped, out);
                again += piece.len();
            }
        }
    }
    again
}

/// What a reading has done with the joiners that it met.
#[derive(Default)]
pub(super) struct Joiners {
    skipped: bool,
    ended_word: bool,
}

/// Appends the words of one reading, each followed by a space.
pub(super) fn read(piece: &str, skipped: Skipped, out: &mut String) -> Joiners {
    let splitter = Splitter { out, base: None, tokenizer: Tokenizer::Format7 };
    let mut reading = Reading { splitter, skipped, met: Joiners::default(), marks: Vec::new() };
    for character in piece.chars() {
        if character.is_ascii_alphanumeric() {
            reading.flush();
            reading.splitter.push_base(character.to_ascii_lowercase());
        } else if let Some(parts) = decomposed(character) {
            parts.chars().for_each(|part| reading.fold(part));
        } else {
            reading.fold(character);
        }
    }
    reading.flush();
    reading.splitter.end_word();
    reading.met
}

struct Reading<'a> {
    splitter: Splitter<'a>,
    skipped: Skipped,
    met: Joiners,
    /// The marks that wait to be ordered, each after its class.
    marks: Vec<(u8, char)>,
}

impl Reading<'_> {
    fn fold(&mut self, character: char) {
        match replacement(character) {
            Some(parts) => parts.chars().for_each(|part| self.push(part)),
            None => self.push(case_folding::fold(character)),
        }
    }

    fn push(&mut self, character: char) {
        if let Some(least) = joiner(character) {
            return self.join(least);
        }
        let base = self.splitter.base;
        if is_in(&MARKS, character) {
            if is_selector(character) || base.is_some_and(|base| drops(base, character)) {
                return;
            }
            if let class @ 1.. = class_of(character) {
                return self.marks.push((class, character));
            }
        }
        self.flush();
        match character {
            LETTER_APOSTROPHE | TATWEEL if base.is_some_and(|base| !is_paired(Tokenizer::Format7, base)) => {
                // Its marks must not move to the letter before it.
                self.splitter.base = Some(character);
                if character == LETTER_APOSTROPHE {
                    self.join(Skipped::Soft);
                }
            }
            '\u{671}'..='\u{673}' | '\u{675}' => self.splitter.push('\u{627}'),
            '\u{649}' => self.splitter.push('\u{64a}'),
            _ => self.splitter.push(character),
        }
    }

    fn join(&mut self, least: Skipped) {
        if self.skipped >= least {
            self.met.skipped = true;
        } else {
            self.met.ended_word = true;
            self.flush();
            self.splitter.end_word();
        }
    }

    fn flush(&mut self) {
        if !self.marks.is_empty() {
            self.marks.sort_by_key(|&(class, _)| class);
            self.marks.drain(..).for_each(|(_, mark)| self.splitter.push(mark));
        }
    }
}

/// Whether rule C drops `mark` after `base`.
fn drops(base: char, mark: char) -> bool {
    matches!(u32::from(base), 0x590..=0x6ff | 0x750..=0x77f | 0x870..=0x8ff)
        || (base, mark) == ('\u{435}', '\u{308}')
}

pub(crate) fn decomposed(character: char) -> Option<&'static str> {
    let place = DECOMPOSED.binary_search_by_key(&u32::from(character), |&(own, _)| own).ok()?;
    DECOMPOSED.get(place).map(|&(_, parts)| parts)
}

/// The canonical combining class of `mark`.
pub(crate) fn class_of(mark: char) -> u8 {
    let after = CLASSES.partition_point(|&(first, _)| first <= u32::from(mark));
    after.checked_sub(1).and_then(|place| CLASSES.get(place)).map_or(0, |&(_, class)| class)
}
