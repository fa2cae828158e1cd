//! Reads small text inputs, such as a document or a configuration file, in UTF-8 or UTF-16.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

/// Far above any document or configuration; keeps a wrong file from filling memory.
const BYTES_MAX: u64 = 16 << 20;

/// [`read`] for a file.
pub fn read_file(path: &Path) -> Result<String> {
    let text = File::open(path).map_err(anyhow::Error::from).and_then(read);
    text.with_context(|| format!("cannot read {}", path.display()))
}

/// Decodes the whole input and drops its byte order mark.
pub fn read(input: impl Read) -> Result<String> {
    let mut bytes = Vec::new();
    let length = input.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(length as u64 <= BYTES_MAX, "the input is larger than {} MiB", BYTES_MAX >> 20);
    // JSON and TOML start with an ASCII character, so zero bytes reveal the encoding without a mark.
    let text = match bytes.as_slice() {
        [0, 0, ..] | [_, _, 0, 0, ..] => bail!("the input is UTF-32 or binary; save it as UTF-8"),
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(&bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(&bytes, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes).context("the input is not UTF-8 or UTF-16")?,
    };
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String> {
    let (pairs, rest) = bytes.as_chunks();
    ensure!(rest.is_empty(), "invalid UTF-16: odd number of bytes");
    char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<_, _>>().context("invalid UTF-16")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_read_with_or_without_a_byte_order_mark() {
        let document = "{\"name\":\"Zoë 🦀\"}\r\n";
        for text in [document.to_owned(), format!("\u{feff}{document}")] {
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), &little, &big] {
                assert_eq!(read(bytes).unwrap(), document);
            }
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (bytes, cause) in [
            (&b"{\"Zo\xeb\":1}"[..], "not UTF-8"),
            (b"\xff\xfe{\0}", "odd number"),
            (b"\xff\xfe\0\xd8", "invalid UTF-16"),
            (b"\xff\xfe\0\0{\0\0\0", "UTF-32"),
        ] {
            assert!(read(bytes).unwrap_err().to_string().contains(cause), "{cause}");
        }
        assert!(read(std::io::repeat(b' ')).unwrap_err().to_string().contains("larger than 16 MiB"));
    }
}
