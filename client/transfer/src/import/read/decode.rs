//! Decompresses gzip and converts UTF-16 to UTF-8, as streams.

use std::io::{self, Cursor, Read};

use anyhow::{Context, Result, bail};
use flate2::read::MultiGzDecoder;

pub const BOM: &[u8] = b"\xef\xbb\xbf";

/// Signatures of files that cannot be imported, with what to do instead.
const UNSUPPORTED: &[(&[u8], &str)] = &[
    (b"PK\x03\x04", "a ZIP archive or a spreadsheet: unpack it, or save it as CSV"),
    (b"\xd0\xcf\x11\xe0", "an Excel workbook: save it as CSV"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd: pipe it through `zstd -dc`"),
    (b"\xfd7zXZ", "compressed with xz: pipe it through `xz -dc`"),
    (b"BZh9", "compressed with bzip2: pipe it through `bzip2 -dc`"),
    (b"\x1f\x8b", "compressed twice: pipe it through `gzip -dc`"),
    (b"\xff\xfe\0\0", "UTF-32: convert it to UTF-8"),
    (b"\0\0\xfe\xff", "UTF-32: convert it to UTF-8"),
];

/// The text of `input` without its byte order mark.
pub fn to_utf8(mut input: Box<dyn Read>) -> Result<Box<dyn Read>> {
    let mut start = signature(&mut input)?;
    if start.starts_with(b"\x1f\x8b") {
        input = Box::new(Gzip(MultiGzDecoder::new(Cursor::new(start).chain(input))));
        start = signature(&mut input)?;
    }
    if let Some((_, advice)) = UNSUPPORTED.iter().find(|(signature, _)| start.starts_with(signature)) {
        bail!("the input is {advice}");
    }
    let (mark, big_endian) = match start.as_slice() {
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(false)),
        [0xfe, 0xff, ..] => (2, Some(true)),
        [1..=255, 0, 1..=255, 0, ..] => (0, Some(false)),
        [0, 1..=255, 0, 1..=255, ..] => (0, Some(true)),
        _ => (0, None),
    };
    let input = Cursor::new(start.split_off(mark)).chain(input);
    Ok(match big_endian {
        None => Box::new(input),
        Some(big_endian) => Box::new(Utf16 { input, big_endian, raw: Vec::new(), text: Cursor::default() }),
    })
}

fn signature(input: &mut impl Read) -> Result<Vec<u8>> {
    let mut start = Vec::new();
    input.take(6).read_to_end(&mut start).context("read the input")?;
    Ok(start)
}

/// Names gzip in the decoder's errors.
struct Gzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("the gzip data is truncated or damaged: {error}"))
        };
        self.0.read(out).map_err(named)
    }
}

struct Utf16<R> {
    input: R,
    big_endian: bool,
    /// Input that is not converted yet: between reads, at most an incomplete character.
    raw: Vec<u8>,
    text: Cursor<String>,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let invalid =
            || io::Error::new(io::ErrorKind::InvalidData, "the UTF-16 text is truncated or damaged");
        while self.text.position() == self.text.get_ref().len() as u64 {
            if (&mut self.input).take(16 << 10).read_to_end(&mut self.raw)? == 0 {
                return if self.raw.is_empty() { Ok(0) } else { Err(invalid()) };
            }
            let unit =
                |&pair| if self.big_endian { u16::from_be_bytes(pair) } else { u16::from_le_bytes(pair) };
            let mut units: Vec<u16> = self.raw.as_chunks().0.iter().map(unit).collect();
            // A high surrogate waits for its other half.
            units.pop_if(|unit| (0xd800..0xdc00).contains(unit));
            self.raw.drain(..2 * units.len());
            self.text = Cursor::new(String::from_utf16(&units).map_err(|_| invalid())?);
        }
        self.text.read(out)
    }
}
