//! Passes over JSON values without decoding them.
//!
//! Stored JSON is valid, so this checks little. Malformed text gives no result, or a meaningless one.

/// Calls `visit` with each member's decoded name, its value and the text after that, until it returns false. `None` if
/// `json` is no object.
#[inline]
pub(super) fn members<'a>(
    json: &'a [u8],
    mut visit: impl FnMut(&[u8], &'a [u8], &'a [u8]) -> bool,
) -> Option<()> {
    let (b'{', mut at) = token(json, 0)? else { return None };
    loop {
        let name_start = match token(json, at)? {
            (b'"', after) => after,
            (b',', after) => token(json, after)?.1,
            (byte, _) => return (byte == b'}').then_some(()),
        };
        let (name_end, has_escape) = string_end(json, name_start)?;
        let (b':', after_colon) = token(json, name_end)? else { return None };
        let (first, inside) = token(json, after_colon)?;
        at = match first {
            b'"' => string_end(json, inside)?.0,
            b'[' => container_end(json, inside, b'[', b']')?,
            b'{' => container_end(json, inside, b'{', b'}')?,
            _ => {
                inside + json.get(inside..)?.iter().position(|byte| matches!(byte, b',' | b'}' | ..=b' '))?
            }
        };
        let decoded;
        let name = if has_escape {
            decoded = decode(json.get(name_start - 1..name_end)?);
            decoded.as_slice()
        } else {
            json.get(name_start..name_end - 1)?
        };
        if !visit(name, json.get(inside - 1..at)?, json.get(at..)?) {
            return Some(());
        }
    }
}

/// The text of a JSON string. One with an unpaired surrogate becomes a byte that no text has.
#[cold]
fn decode(string: &[u8]) -> Vec<u8> {
    serde_json::from_slice(string).map_or_else(|_| vec![0xff], String::into_bytes)
}

/// The first byte from `at` on that is not white space, and the position after it.
#[inline]
fn token(json: &[u8], mut at: usize) -> Option<(u8, usize)> {
    loop {
        let byte = *json.get(at)?;
        at += 1;
        if byte > b' ' {
            return Some((byte, at));
        }
    }
}

/// The end of the string whose contents start `at`, and whether it has an escape.
#[inline]
pub(super) fn string_end(json: &[u8], mut at: usize) -> Option<(usize, bool)> {
    let mut has_escape = false;
    loop {
        at += quote_or_escape(json.get(at..)?)?;
        if json.get(at) == Some(&b'"') {
            return Some((at + 1, has_escape));
        }
        (at, has_escape) = (at + 2, true);
    }
}

/// Most strings are short, so this tests the first bytes as one number before it starts a search.
#[inline]
fn quote_or_escape(text: &[u8]) -> Option<usize> {
    const ONES: u128 = u128::from_le_bytes([1; 16]);
    if let Some(start) = text.first_chunk::<16>() {
        // The lowest bit that is set belongs to the first equal byte.
        let equal = |byte: u8| {
            let difference = u128::from_le_bytes(*start) ^ (ONES * u128::from(byte));
            difference.wrapping_sub(ONES) & !difference & (ONES << 7)
        };
        let found = equal(b'"') | equal(b'\\');
        if found != 0 {
            return Some(found.trailing_zeros() as usize / 8);
        }
    }
    memchr::memchr2(b'"', b'\\', text)
}

/// The end of the array or object whose contents start `at`.
///
/// It stops only at brackets of its own kind, and at escapes. The number of quotes on the way tells whether it is then
/// inside a string.
fn container_end(json: &[u8], mut at: usize, open: u8, close: u8) -> Option<usize> {
    let mut depth = 1_usize;
    while depth > 0 {
        let found = at + memchr::memchr3(open, close, b'\\', json.get(at..)?)?;
        if memchr::memchr_iter(b'"', json.get(at..found)?).count() % 2 == 1 {
            at = string_end(json, found)?.0;
        } else {
            depth = if json.get(found) == Some(&open) { depth + 1 } else { depth - 1 };
            at = found + 1;
        }
    }
    Some(at)
}
