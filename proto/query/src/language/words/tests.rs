use borough_proto::data::work::Work;
use proptest::prelude::*;
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::canonical_combining_class;

use super::*;

fn words(text: &str) -> String {
    let mut out = " ".to_owned();
    split(text, &mut out);
    out
}

#[test]
fn text_is_split_as_described() {
    for (text, expected) in [
        ("Café CAFE\u{301}, naïve!", "cafe cafe naive"),
        ("Straße ØRE Łódź Æsir cœur Đà ﬁn", "strasse ore lodz aesir coeur da fin"),
        ("İstanbul ISPARTA ılık", "istanbul isparta ilik"),
        ("ΟΔΌΣ οδός ᾳ α\u{345}", "οδοσ οδοσ α α"),
        ("Ｗｉ－Ｆｉ６ ｶﾞｲﾄﾞ m²", "wi fi6 ガイド m2"),
        ("Йод И\u{306}од иод", "йод йод иод"),
        ("हिन्दी", "हिन्दी"),
        ("Donau\u{ad}schiff a\u{2060}b \u{200d}", "donauschiff ab"),
        ("iPhone15を買った。東京", "iphone15 を買った 東京"),
        ("\u{1112}\u{1161}\u{11ab}글 か\u{3099}", "한글 が"),
        ("ภาษาไทย ง่าย", "ภาษาไทย ง่าย"),
        ("don't a_b 3.14 ❤\u{fe0f} 1\u{fe0f}\u{20e3} 葛\u{e0100}城", "don t a b 3 14 1 葛城"),
    ] {
        assert_eq!(words(text), format!(" {expected} "), "{text}");
    }
}

/// The first sum comes from a program that follows the description with Python's `unicodedata`.
#[test]
fn the_tables_are_fixed() {
    // What is left out is unassigned, private, or within one range of Chinese.
    let characters = ('\0'..'\u{20100}').chain('\u{2a600}'..'\u{31400}').chain('\u{e0100}'..'\u{e0200}');
    let checksum = characters.fold(0_u64, |checksum, character| {
        let found = words(&format!("a{character} и{character}"));
        let sum: u64 = (1_u64..).zip(found.chars()).map(|(place, own)| place * u64::from(own)).sum();
        checksum.wrapping_mul(1_000_003).wrapping_add(sum)
    });
    assert_eq!(checksum, 10_229_693_844_153_044_884);
    let product = |&(first, mark, both): &(u32, u32, u32)| u64::from(first * 3 + mark) * u64::from(both);
    assert_eq!(COMPOSED.iter().map(product).sum::<u64>(), 298_002_008_902);
    assert!(COMPOSED.is_sorted() && REPLACED.is_sorted() && IN_WORDS.is_sorted() && MARKS.is_sorted());
}

fn normalized(text: &str) -> String {
    let mut out = " ".to_owned();
    split_with(Tokenizer::Format7, text, &mut out);
    out
}

/// The letters, marks and digits of Unicode 14.0 that normalisation can change or move. Later versions treat them alike.
fn unstable() -> Vec<char> {
    let changes = |&own: &char| canonical_combining_class(own) > 0 || !own.nfkd().eq([own]);
    let all = ('\0'..'\u{ac40}').chain('\u{d780}'..'\u{20000}').chain('\u{2f800}'..'\u{2fa20}');
    all.filter(|&own| is_in(&IN_WORDS, own)).filter(changes).collect()
}

/// Checks that the equivalent forms of `text` have its words, and that it still has its whole words of format 6.
fn check(text: &str) {
    let (own, query) = (normalized(text), Query::new(text));
    for form in [text.nfc().collect::<String>(), text.nfd().collect()] {
        assert_eq!(normalized(&form), own, "{}", text.escape_unicode());
        assert_eq!(Query::new(&form).words(Tokenizer::Format7), query.words(Tokenizer::Format7));
    }
    let old = words(text);
    if old != " " {
        for (query, field) in [(Query::new(&old), own), (query, normalized(&old))] {
            let score = query.score(Tokenizer::Format7, [field.as_str()].into_iter(), &Work::unlimited());
            assert_eq!(score, Some(query.score_max(Tokenizer::Format7)), "{}", text.escape_unicode());
        }
    }
}

#[test]
fn every_character_matches_its_equivalents_and_its_old_words() {
    for own in unstable()
        .into_iter()
        .chain('\0'..'\u{3100}')
        .filter(|&own| is_in(&IN_WORDS, own) || canonical_combining_class(own) == 0)
    {
        check(&format!("{own}\u{323} и\u{301}{own}\u{5b0}a"));
    }
}

fn text() -> impl Strategy<Value = String> {
    let marks: Vec<_> = unstable().into_iter().filter(|&own| is_in(&MARKS, own)).collect();
    let special =
        "a еиかกກकোෙ್اىש'ʼـ≠\u{306}\u{308}\u{345}\u{3099}\u{ad}\u{200c}\u{fe0f}\u{1112}\u{1161}\u{11ab}";
    let special = prop::sample::select(special.chars().collect::<Vec<_>>());
    let character =
        prop_oneof![1 => prop::sample::select(unstable()), 1 => prop::sample::select(marks), 3 => special];
    prop::collection::vec(character, 1..12).prop_map(String::from_iter)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn every_text_matches_its_equivalents_and_its_old_words(text in text()) {
        check(&text);
    }
}

/// The sum comes from the model in `jepsen-tests/queries/words.py`.
#[test]
fn format_7_is_fixed() {
    let characters = ('\0'..'\u{20100}').chain('\u{2f800}'..'\u{2fa20}').chain('\u{e0000}'..'\u{e0200}');
    let checksum = characters.fold(0_u64, |checksum, character| {
        let found = normalized(&format!("\u{435}{character}\u{323}a"));
        let distinct: std::collections::BTreeSet<_> = found.split(' ').collect();
        let sum: u64 = (1_u64..)
            .zip(distinct.into_iter().flat_map(str::chars))
            .map(|(place, own)| place * u64::from(own))
            .sum();
        checksum.wrapping_mul(1_000_003).wrapping_add(sum)
    });
    assert_eq!(checksum, 365_002_307_187_372_106);
}
