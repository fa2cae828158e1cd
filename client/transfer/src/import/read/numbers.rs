//! Numbers as people and spreadsheets write them, turned into JSON without changing a digit.

use super::members::is_number;
use crate::cli::DecimalMark;

/// Thousands separators that cannot be mistaken for a decimal mark.
const SPACERS: [char; 6] = [' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '’'];
const UNIT_CHARS_MAX: usize = 5;

/// A JSON number, or one that differs only as `+1`, `.5` and `5.` do.
pub fn plain(text: &str) -> Option<String> {
    if is_number(text) {
        return Some(text.to_owned());
    }
    let (sign, text) = split_sign(text);
    let (mantissa, exponent) = text.split_at(text.find(['e', 'E']).unwrap_or(text.len()));
    let json = match mantissa.split_once('.').unwrap_or((mantissa, "")) {
        (whole, _) if !is_digits(whole) => return None,
        ("", fraction) => format!("{sign}0.{fraction}{exponent}"),
        (whole, "") => format!("{sign}{whole}{exponent}"),
        (whole, fraction) => format!("{sign}{whole}.{fraction}{exponent}"),
    };
    is_number(&json).then_some(json)
}

/// A number with this decimal mark, and with or without thousands separators.
pub fn with_mark(text: &str, mark: DecimalMark) -> Option<String> {
    let (mark, other) = match mark {
        DecimalMark::Point => ('.', ','),
        DecimalMark::Comma => (',', '.'),
    };
    let (sign, text) = split_sign(text);
    if !text.starts_with(|first: char| first.is_ascii_digit() || first == mark) {
        return None;
    }
    let (whole, fraction) = text.split_at(text.find(mark).unwrap_or(text.len()));
    let whole = match whole.chars().find(|c| *c == other || SPACERS.contains(c)) {
        Some(separator) => ungroup(whole, separator)?,
        None => whole.to_owned(),
    };
    plain(&format!("{sign}{whole}{}", fraction.replacen(mark, ".", 1)))
}

/// Whether it is written like `1.500`, which is one and a half or fifteen hundred.
pub fn is_ambiguous(text: &str) -> bool {
    let text = split_sign(text).1;
    text.split_once('.').is_some_and(|(_, rest)| rest.len() == 3) && ungroup(text, '.').is_some()
}

/// The decimal mark that a column shows: most of its values are numbers, and some can be read only with that mark.
pub fn mark_of(values: &[&str]) -> Option<DecimalMark> {
    let (mut numbers, mut point, mut comma) = (0, false, false);
    // The point in `1.` marks an ordinal.
    for value in values.iter().filter(|value| !value.ends_with(['.', ','])) {
        let fits = |mark| with_mark(value, mark).is_some();
        let (as_point, as_comma) = (fits(DecimalMark::Point), fits(DecimalMark::Comma));
        numbers += usize::from(as_point || as_comma);
        point |= as_point && !as_comma;
        comma |= as_comma && !as_point;
    }
    (2 * numbers > values.len() && point != comma).then_some(if point {
        DecimalMark::Point
    } else {
        DecimalMark::Comma
    })
}

/// The number in `$5`, `5%`, `5 kg`, `(5)` or `5-`. Such values are never converted, because that would lose something.
pub fn undecorated(text: &str) -> &str {
    let is_unit =
        |word: &str| word.chars().count() <= UNIT_CHARS_MAX && !word.contains(|c: char| c.is_ascii_digit());
    let text = text
        .rsplit_once([' ', '\u{a0}'])
        .filter(|(_, word)| is_unit(word))
        .map_or(text, |(number, _)| number);
    text.trim_matches(['(', ')', '$', '€', '£', '¥', '₹', '%', '-', ' '])
}

fn split_sign(text: &str) -> (&'static str, &str) {
    match text.strip_prefix(['-', '−']) {
        Some(rest) => ("-", rest),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    }
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The digits of `1,234,567`, or of `12,34,567` as it is written in India.
fn ungroup(text: &str, separator: char) -> Option<String> {
    let groups: Vec<_> = text.split(separator).collect();
    let [first, middle @ .., last] = groups.as_slice() else { return None };
    let of_size = |size| (1..=size).contains(&first.len()) && middle.iter().all(|group| group.len() == size);
    let regular = last.len() == 3 && (of_size(3) || (separator == ',' && of_size(2)));
    Some(groups.concat()).filter(|digits| regular && !digits.starts_with('0') && is_digits(digits))
}
