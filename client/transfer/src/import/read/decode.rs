//! Decompresses gzip and converts UTF-16 to UTF-8, as streams.

use std::io::{self, BufReader, Cursor, Read};

use anyhow::{Context, Result, ensure};
use borough_proto::text::encoding::NotText;
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_rw::DecodingReader;
use flate2::read::MultiGzDecoder;
use infer::archive::{is_bz2, is_gz, is_xz, is_zip, is_zst};
use infer::doc::is_doc;

pub const BOM: &[u8] = b"\xef\xbb\xbf";

/// The text of `input` without its byte order mark. UTF-8 is not checked here, so that damage costs only its row.
pub fn to_utf8(mut input: Box<dyn Read>) -> Result<Box<dyn Read>> {
    let mut start = signature(&mut input)?;
    if is_gz(&start) {
        input = Box::new(Named("gzip data", MultiGzDecoder::new(Cursor::new(start).chain(input))));
        start = signature(&mut input)?;
    }
    ensure!(
        ![is_bz2, is_doc, is_gz, is_xz, is_zip, is_zst].iter().any(|is| is(&start)),
        "the input is a spreadsheet, an archive or compressed other than once with gzip: save it as CSV, or unpack it"
    );
    let (encoding, mark) = Encoding::for_bom(&start).unwrap_or((UTF_8, 0));
    start.drain(..mark);
    // UTF-32 and unmarked UTF-16 would pass as text with NUL characters.
    ensure!(!encoding.decode_without_bom_handling(&start).0.chars().take(4).any(|it| it == '\0'), NotText);
    let input = Cursor::new(start).chain(input);
    if encoding == UTF_8 {
        return Ok(Box::new(input));
    }
    let decoder = encoding.new_decoder_without_bom_handling();
    Ok(Box::new(Named("UTF-16 text", DecodingReader::new(BufReader::new(input), decoder))))
}

fn signature(input: &mut impl Read) -> Result<Vec<u8>> {
    let mut start = Vec::new();
    input.take(8).read_to_end(&mut start).context("read the input")?;
    Ok(start)
}

/// Names the format in a decoder's errors.
struct Named<R>(&'static str, R);

impl<R: Read> Read for Named<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.1.read(out).map_err(|error| {
            io::Error::new(error.kind(), format!("the {} is truncated or damaged: {error}", self.0))
        })
    }
}
