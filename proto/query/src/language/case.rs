//! Folds the case of text, for indexes and queries that ignore it.
//!
//! Apply folds the values of index rows, so [`Case::Unicode`] is part of data format 8 and must never change (I5). With
//! the tables of Unicode 14.0, it takes a text's NFD, then the simple case folding of that, and then the NFC. It drops a
//! dot above `i`, so that `İ` is `i`, as in `ILIKE`.

mod tables;

use std::borrow::Cow;
use std::sync::LazyLock;

use self::tables::{COMPOSITES, EXCLUDED};
use crate::Case;
use crate::language::{case_folding, words};

const DOT_ABOVE: char = '\u{307}';

/// The one spelling of all texts that equal `text`.
pub(crate) fn fold_case(case: Case, text: &str) -> Cow<'_, str> {
    match case {
        Case::Exact => text.into(),
        Case::Unicode if !text.is_ascii() => fold_unicode(text).into(),
        Case::Ascii | Case::Unicode => text.to_ascii_lowercase().into(),
    }
}

fn fold_unicode(text: &str) -> String {
    let mut parts = Vec::with_capacity(text.len());
    text.chars().for_each(|character| decompose(character, &mut parts));
    for marks in parts.split_mut(|&(class, _)| class == 0) {
        marks.sort_by_key(|&(class, _)| class);
    }
    // `base` is the last character of class 0, and `marks` are those after it that it has not taken up.
    let (mut out, mut marks) = (String::with_capacity(text.len()), String::new());
    let (mut base, mut is_i, mut last_class) = (None, false, 0);
    for (class, part) in parts {
        let part = case_folding::fold(part);
        // The iota below a Greek letter folds to a letter.
        let class = if part == 'ι' { 0 } else { class };
        if is_i && part == DOT_ABOVE {
            continue;
        }
        let is_blocked = !marks.is_empty() && last_class >= class;
        if let Some(composed) = base.filter(|_| !is_blocked).and_then(|base| compose(base, part)) {
            base = Some(composed);
        } else if class == 0 {
            out.extend(base.replace(part));
            out.push_str(&marks);
            marks.clear();
            is_i = part == 'i';
        } else {
            marks.push(part);
            last_class = class;
        }
    }
    out.extend(base);
    out.push_str(&marks);
    out
}

/// Appends the NFD of `character`, each part after its combining class. A Hangul syllable stays whole.
fn decompose(character: char, out: &mut Vec<(u8, char)>) {
    if character.is_ascii() {
        return out.push((0, character));
    }
    let code = u32::from(character);
    let composite = COMPOSITES.binary_search_by_key(&code, |&(own, ..)| own).ok();
    if let Some(&(_, first, second)) = composite.and_then(|place| COMPOSITES.get(place)) {
        return [first, second].into_iter().filter_map(char::from_u32).for_each(|part| decompose(part, out));
    }
    let excluded = EXCLUDED.binary_search_by_key(&code, |&(own, _)| own).ok();
    let excluded = excluded.and_then(|place| EXCLUDED.get(place)).map(|&(_, parts)| parts);
    // In this range, word search also has decompositions that are not canonical.
    let of_words = || words::decomposed(character).filter(|_| !(0xfb1d..=0xfeff).contains(&code));
    match excluded.or_else(of_words) {
        Some(parts) => out.extend(parts.chars().map(|part| (words::class_of(part), part))),
        None => out.push((words::class_of(character), character)),
    }
}

fn compose(base: char, next: char) -> Option<char> {
    static BY_PARTS: LazyLock<Vec<(u32, u32, u32)>> = LazyLock::new(|| {
        let mut all = COMPOSITES.to_vec();
        all.sort_unstable_by_key(|&(_, first, second)| (first, second));
        all
    });
    if next < '\u{300}' {
        return None;
    }
    let parts = (u32::from(base), u32::from(next));
    match BY_PARTS.binary_search_by_key(&parts, |&(_, first, second)| (first, second)) {
        Ok(place) => BY_PARTS.get(place).and_then(|&(composite, ..)| char::from_u32(composite)),
        Err(_) => words::with_jamo(base, next),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_texts_fold_alike() {
        for (folded, spellings) in [
            ("jürgen", "JÜRGEN ju\u{308}rgen JU\u{308}RGEN"),
            ("οδόσ", "ΟΔΌΣ οδο\u{301}ς οδ\u{1f79}ς"),
            ("йж", "ЙЖ и\u{306}Ж"),
            ("\u{1ead}", "A\u{323}\u{302} a\u{302}\u{323} Â\u{323} \u{1eac}"),
            ("a\u{305}\u{301}", "A\u{305}\u{301}"),
            ("åk", "\u{212b}\u{212a} A\u{30a}K"),
            ("izmir", "İZMİR I\u{307}zmir i\u{307}zmir"),
            ("한", "\u{1112}\u{1161}\u{11ab} 하\u{11ab}"),
            ("straße", "STRAẞE"),
            ("\u{301}ﬁ²", "\u{341}ﬁ²"),
        ] {
            for text in spellings.split(' ').chain([folded]) {
                assert_eq!(fold_case(Case::Unicode, text), folded, "{text}");
            }
        }
        assert_eq!(fold_case(Case::Ascii, "JÜRGEN"), "jÜrgen");
    }

    #[test]
    fn the_folding_is_fixed() {
        let (mut changed, mut sum) = (0, 0);
        for character in '\0'..='\u{2ffff}' {
            let folded = fold_unicode(&character.to_string());
            if folded.chars().ne([character]) {
                changed += 1;
                sum += u64::from(character) * folded.chars().map(u64::from).sum::<u64>();
                assert_eq!(fold_unicode(&folded), folded);
            }
        }
        assert_eq!((changed, sum), (2600, 8_874_577_840_021));
    }
}
