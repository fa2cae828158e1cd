//! Turns the bytes of a file into text. Editors on Windows add a byte order mark, and PowerShell writes UTF-16.

use encoding_rs::{Encoding, UTF_8};

/// The input is damaged, binary or in another encoding.
#[derive(Debug, thiserror::Error)]
#[error("the text is neither valid UTF-8, nor valid UTF-16 with a byte order mark; save it as UTF-8")]
pub struct NotText;

/// The text without its byte order mark.
///
/// # Errors
/// [`NotText`], also for NUL bytes, with which UTF-32 and unmarked UTF-16 would pass as text.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let (text, _, damaged) = UTF_8.decode(bytes);
    if damaged || text.contains('\0') { Err(NotText) } else { Ok(text.into_owned()) }
}

/// Drops the byte order mark of UTF-8, from bytes that need not be text.
pub fn without_mark(bytes: &[u8]) -> &[u8] {
    let mark = Encoding::for_bom(bytes).filter(|(encoding, _)| *encoding == UTF_8);
    mark.and_then(|(_, length)| bytes.get(length..)).unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_names_the_encoding() {
        let document = "{\"name\":\"Zoë 🦀\"}\r\n";
        let marked = format!("\u{feff}{document}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [document.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decode(bytes).unwrap(), document);
        }
        assert_eq!(without_mark(marked.as_bytes()), document.as_bytes());
        assert_eq!(without_mark(&little), little);
    }

    #[test]
    fn damage_and_other_encodings_are_errors() {
        for bytes in
            [&b"{\"Zo\xeb\":1}"[..], b"\xff\xfe{\0}", b"\xff\xfe\0\xd8", b"\xff\xfe\0\0{\0\0\0", b"{\0}\0"]
        {
            assert!(decode(bytes).is_err(), "{bytes:?}");
        }
    }
}
