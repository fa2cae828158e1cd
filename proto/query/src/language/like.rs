//! The patterns of `LIKE` and `ILIKE`.
//!
//! The parts between `%` have fixed lengths, so the leftmost place of each is the best one. Matching therefore never
//! backtracks, and takes time linear in the text.

use borough_proto::cluster::format::Feature;
use borough_proto::data::work::{PATTERN_BYTE, SEARCHED_BYTE, Work};
use borough_proto::limits::PATTERN_PART_CHARS_MAX;

use crate::language::case::fold_case;
use crate::language::case_folding;
use crate::{Case, Invalid};

/// Bounds the work of planning an `ILIKE`. The nodes test the rest.
const FOLDED_PREFIX_CHARS_MAX: usize = 64;

/// The characters before, between or after `%`. `None` stands for `_`.
type Part = Vec<Option<char>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pattern {
    pub source: String,
    /// It is of `ILIKE`, so the text must be [folded](case_folding::fold_in_format) as the parts are.
    pub is_folded: bool,
    /// What precedes the first wildcard.
    prefix: String,
    start: Part,
    middle: Vec<Needle>,
    /// `None` without `%`.
    end: Option<Part>,
    /// What it is in data format 4, if that differs.
    older: Option<Box<Pattern>>,
}

impl Pattern {
    pub fn parse(source: &str, is_folded: bool) -> Result<Self, Invalid> {
        let differs = is_folded && source.contains(case_folding::DOTTED_I);
        let parse = |format| Self::parse_in_format(source, is_folded, format);
        let older = differs.then(|| parse(Feature::DottedI.format_before())).transpose()?;
        Ok(Self { older: older.map(Box::new), ..parse(Feature::DottedI.format())? })
    }

    pub fn in_format(&self, format: u32) -> &Self {
        self.older.as_deref().filter(|_| !Feature::DottedI.is_in(format)).unwrap_or(self)
    }

    fn parse_in_format(source: &str, is_folded: bool, format: u32) -> Result<Self, Invalid> {
        let literal = |character| {
            Some(if is_folded { case_folding::fold_in_format(character, format) } else { character })
        };
        let dangling =
            || Invalid::new("filter", "has a pattern that ends with a backslash; double it to match one");
        let (mut parts, mut part, mut characters) = (Vec::new(), Part::new(), source.chars());
        while let Some(character) = characters.next() {
            match character {
                '%' => parts.push(std::mem::take(&mut part)),
                '_' => part.push(None),
                '\\' => part.push(literal(characters.next().ok_or_else(dangling)?)),
                _ => part.push(literal(character)),
            }
        }
        let mut parts = parts.into_iter();
        let (start, end) = match parts.next() {
            Some(start) => (start, Some(part)),
            None => (part, None),
        };
        let middle = parts.filter(|part| !part.is_empty()).map(Needle::new);
        Ok(Self {
            source: source.to_owned(),
            is_folded,
            prefix: start.iter().map_while(|character| *character).collect(),
            start,
            middle: middle.collect::<Result<_, _>>()?,
            end,
            older: None,
        })
    }

    /// Whether it matches other texts in a field with this case than in an exact one.
    pub fn depends_on(&self, case: Case) -> bool {
        !self.is_folded || case == Case::Unicode
    }

    /// For a field whose text is folded like this.
    pub fn folded(&self, case: Case) -> Self {
        // A needless escape would keep a mark apart from its letter.
        let (mut source, mut is_escaped) = (String::new(), false);
        for character in self.source.chars() {
            if is_escaped && !character.is_ascii() {
                source.pop();
            }
            source.push(character);
            is_escaped = !is_escaped && character == '\\';
        }
        Self::parse(&fold_case(case, &source), self.is_folded).unwrap_or_else(|_| self.clone())
    }

    /// The least and the greatest text that the row of a match can start with, in an index field with this case. `None`
    /// if the pattern does not narrow that field.
    pub fn prefixes(&self, case: Case) -> Option<[String; 2]> {
        let (mut least, mut greatest) = (String::new(), String::new());
        if case == Case::Unicode {
            least = self.folded(case).prefix;
            greatest.clone_from(&least);
        } else if self.is_folded && case == Case::Ascii {
            // É and é have different rows there, and so have k and the Kelvin sign.
            for character in self.prefix.chars().take(FOLDED_PREFIX_CHARS_MAX) {
                let rows = case_folding::unfold(character).map(|other| other.to_ascii_lowercase());
                let (low, high) =
                    rows.fold((character, character), |(low, high), row| (low.min(row), high.max(row)));
                least.push(low);
                greatest.push(high);
            }
        } else {
            let has_cases = |character: char| character.is_ascii_alphabetic() || !character.is_ascii();
            least.extend(self.prefix.chars().take_while(|&next| !(self.is_folded && has_cases(next))));
            greatest.clone_from(&least);
        }
        (!least.is_empty()).then_some([least, greatest])
    }

    /// Pays for matching a text of this length.
    pub fn pay(&self, text_bytes: usize, work: &Work) -> bool {
        work.charge(PATTERN_BYTE, self.source.len())
            && (self.middle.is_empty() || work.charge(SEARCHED_BYTE, text_bytes))
    }

    /// Whether it matches all that `other` does, as `x%` does for `xy%`. It knows only that kind, and only for `LIKE`.
    pub fn includes(&self, other: &Self) -> bool {
        !self.is_folded
            && !other.is_folded
            && self.end.as_ref().is_some_and(Vec::is_empty)
            && self.matches(&other.prefix)
    }

    pub fn matches(&self, text: &str) -> bool {
        let fits =
            |wanted: Option<char>, own: Option<char>| own.is_some() && (wanted.is_none() || wanted == own);
        let mut rest = text.chars();
        if !self.start.iter().all(|&wanted| fits(wanted, rest.next())) {
            return false;
        }
        let Some(end) = &self.end else { return rest.next().is_none() };
        if !end.iter().rev().all(|&wanted| fits(wanted, rest.next_back())) {
            return false;
        }
        let mut places = None;
        let after = self.middle.iter().try_fold(rest.as_str(), |rest, needle| match needle {
            Needle::Text(needle) => rest.split_once(needle.as_str()).map(|(_, rest)| rest),
            Needle::WithWildcard(part) => places.get_or_insert_with(Places::new).after(part, rest),
        });
        after.is_some()
    }
}

/// A part between two `%`, which must be searched for.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Needle {
    Text(String),
    WithWildcard(Part),
}

const _: () = assert!(PATTERN_PART_CHARS_MAX <= u128::BITS as usize);

impl Needle {
    fn new(part: Part) -> Result<Self, Invalid> {
        if let Some(text) = part.iter().copied().collect::<Option<String>>() {
            return Ok(Self::Text(text));
        }
        if part.len() > PATTERN_PART_CHARS_MAX {
            let detail = format!(
                "has a pattern with _ among {} characters between two %; the limit is {PATTERN_PART_CHARS_MAX}",
                part.len()
            );
            return Err(Invalid::new("filter", detail).limit(PATTERN_PART_CHARS_MAX));
        }
        Ok(Self::WithWildcard(part))
    }
}

/// For the shift-and algorithm (Baeza-Yates and Gonnet, 1992). Each bit stands for a place in a part. There is a table for
/// each seven bits of a character, and the character is at the places on which all three agree.
struct Places(Box<[[u128; 128]; 3]>);

impl Places {
    fn new() -> Self {
        Self(Box::new([[0; 128]; 3]))
    }

    #[inline]
    fn of(&self, character: char) -> u128 {
        let ([low, middle, high], code) = (&*self.0, character as usize);
        let entry = |table: &[u128; 128], bits: usize| match table.get(bits & 127) {
            Some(places) => *places,
            None => 0,
        };
        entry(low, code) & entry(middle, code >> 7) & entry(high, code >> 14)
    }

    /// Enters the characters of `part`, or removes them again.
    fn toggle(&mut self, part: &[Option<char>]) {
        for (place, character) in part.iter().enumerate().filter_map(|(place, one)| Some((place, (*one)?))) {
            for (table, shift) in self.0.iter_mut().zip([0, 7, 14]) {
                if let Some(places) = table.get_mut((character as usize >> shift) & 127) {
                    *places ^= 1 << place;
                }
            }
        }
    }

    /// What follows the first occurrence of `part`.
    fn after<'a>(&mut self, part: &[Option<char>], text: &'a str) -> Option<&'a str> {
        let wildcards = part.iter().rfold(0_u128, |later, one| (later << 1) | u128::from(one.is_none()));
        let (mut rest, mut reached, last) = (text.chars(), 0_u128, 1_u128 << part.len().saturating_sub(1));
        self.toggle(part);
        while reached & last == 0
            && let Some(character) = rest.next()
        {
            reached = ((reached << 1) | 1) & (self.of(character) | wildcards);
        }
        self.toggle(part);
        (reached & last != 0).then_some(rest.as_str())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The definition, which takes exponential time.
    fn backtracks(pattern: &[char], text: &[char]) -> bool {
        match pattern {
            [] => text.is_empty(),
            ['%', rest @ ..] => (0..=text.len()).any(|skipped| backtracks(rest, &text[skipped..])),
            ['_', rest @ ..] => !text.is_empty() && backtracks(rest, &text[1..]),
            ['\\', wanted, rest @ ..] | [wanted, rest @ ..] => {
                text.first() == Some(wanted) && backtracks(rest, &text[1..])
            }
        }
    }

    proptest! {
        #[test]
        fn matching_agrees_with_backtracking(
            source in r"(a|é|😀|%|%|_|\\[a%_\\]){0,7}",
            texts in prop::collection::vec(r"(a|a|é|é|i|á|😀|\x{F600}|[%_\\]){0,7}", 30)
        ) {
            let (pattern, characters) = (Pattern::parse(&source, false).unwrap(), Vec::from_iter(source.chars()));
            for text in texts {
                let expected = backtracks(&characters, &Vec::from_iter(text.chars()));
                prop_assert_eq!(pattern.matches(&text), expected, "{}", text);
                prop_assert!(!expected || text.starts_with(&pattern.prefix));
            }
        }
    }

    #[test]
    fn patterns_that_defeat_backtracking_finish() {
        let text = "a".repeat(100_000);
        let longest = format!("%{}_b%", "a".repeat(PATTERN_PART_CHARS_MAX - 2));
        for source in ["%a_".repeat(5000) + "%b%", format!("%{}b%", "a".repeat(30_000)), longest.clone()] {
            let pattern = Pattern::parse(&source, false).unwrap();
            assert!(!pattern.matches(&text) && pattern.matches(&format!("{text}b")));
        }
        let refusal = Pattern::parse(&longest.replace('_', "__"), false).unwrap_err();
        assert_eq!(refusal.limit, Some(PATTERN_PART_CHARS_MAX));
    }

    #[test]
    fn prefixes_enclose_the_rows_of_all_spellings() {
        for (source, is_folded, keeping_case, ignoring_case) in [
            (r"És\%k_x%", false, "És%k És%k", "És%k És%k"),
            ("%a", false, "", ""),
            ("1-Ada%", true, "1- 1-", "1-ada 1-ada"),
            ("MarK%", true, "", "mark mar\u{212a}"),
            ("Sé", true, "", "sÉ ſé"),
            ("İz", true, "", "iz İz"),
        ] {
            let pattern = Pattern::parse(source, is_folded).unwrap();
            let shown = |case| pattern.prefixes(case).map(|both| both.join(" ")).unwrap_or_default();
            assert_eq!([shown(Case::Exact), shown(Case::Ascii)], [keeping_case, ignoring_case]);
        }
    }
}
