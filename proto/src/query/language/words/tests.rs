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
