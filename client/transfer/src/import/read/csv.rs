//! Splits CSV (RFC 4180, with any separator and line ending) into rows of fields.
//!
//! The `csv` crate is not used here because it has no limit on the size of a row, lets an unclosed quote swallow the
//! following rows without an error, and does not say whether a field was quoted.

use std::io::BufRead;

use anyhow::{Result, ensure};
use borough_proto::limits::DOCUMENT_BYTES_MAX;

use super::{ROW_BYTES_MAX, escapes};

#[derive(Default)]
pub struct Field {
    pub raw: Vec<u8>,
    pub quoted: bool,
}

impl Field {
    /// The value without the spaces around it, unless they are inside quotes.
    pub fn value(&self) -> &[u8] {
        if self.quoted { &self.raw } else { self.raw.trim_ascii() }
    }
}

pub struct Row {
    pub line: u64,
    pub fields: Vec<Field>,
    /// Memory used.
    pub bytes: usize,
}

impl Row {
    /// The number of fields, not counting empty ones at the end.
    pub fn width(&self) -> usize {
        self.fields.iter().rposition(|field| !field.value().is_empty()).map_or(0, |last| last + 1)
    }
}

/// What a quote at the start of a field means. Spreadsheets quote TSV fields; database tools do not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Quotes {
    Enclose,
    /// As `Enclose`, but a field that may have swallowed whole rows is an error.
    Unknown,
    Literal,
}

pub struct Reader<R> {
    pub quotes: Quotes,
    /// Whether a backslash hides a separator, quote or line end. The backslash stays in the field.
    pub escapes: bool,
    /// Whether rows without a value are returned too.
    pub blank_rows: bool,
    input: R,
    separator: u8,
    line: u64,
    /// The first line and the size so far of the current row.
    start: u64,
    bytes: usize,
}

impl<R: BufRead> Reader<R> {
    pub fn new(input: R, separator: u8) -> Self {
        Self {
            quotes: Quotes::Enclose,
            escapes: false,
            blank_rows: false,
            input,
            separator,
            line: 1,
            start: 1,
            bytes: 0,
        }
    }

    /// The line that will be read next.
    pub fn line(&self) -> u64 {
        self.line
    }

    pub fn next(&mut self) -> Result<Option<Row>> {
        while !self.input.fill_buf()?.is_empty() {
            (self.start, self.bytes) = (self.line, 0);
            let mut fields = Vec::new();
            loop {
                self.bytes += size_of::<Field>();
                let end = self.field(fields.push_mut(Field::default()))?;
                if end == Some(b'\r') {
                    self.skip(b'\n')?;
                }
                if end != Some(self.separator) {
                    break;
                }
            }
            self.line += 1;
            let row = Row { line: self.start, fields, bytes: self.bytes };
            if self.blank_rows || row.width() > 0 {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    /// Reads one field. Returns the byte that ended it.
    fn field(&mut self, field: &mut Field) -> Result<Option<u8>> {
        while self.bytes <= ROW_BYTES_MAX && self.skip(b' ')? {
            field.raw.push(b' ');
        }
        if self.quotes == Quotes::Literal || !self.skip(b'"')? {
            return self.until(self.separator, &mut field.raw);
        }
        let (opened, mut text, mut rest) = (self.line, Vec::new(), Vec::new());
        let unclosed =
            || format!("line {opened}: a quoted field is not closed; if quotes are text, use --no-quotes");
        loop {
            let byte = self.until(b'"', &mut text)?.ok_or_else(|| anyhow::Error::msg(unclosed()))?;
            if byte == b'"' && !self.skip(b'"')? {
                break;
            }
            self.line += u64::from(byte == b'\r' || (byte == b'\n' && text.last() != Some(&b'\r')));
            text.push(byte);
        }
        ensure!(
            self.quotes == Quotes::Enclose || self.line == opened || !text.contains(&self.separator),
            "line {opened}: a quote joins several rows into one field; use --no-quotes if quotes are text, \
             or --format csv if they enclose fields"
        );
        let end = self.until(self.separator, &mut rest)?;
        if rest.trim_ascii().is_empty() {
            *field = Field { raw: text, quoted: true };
        } else {
            // In `"Hello" she said`, the quotes are part of the text.
            ensure!(self.line == opened, unclosed());
            let text = text.split(|&byte| byte == b'"').collect::<Vec<_>>().join(b"\"\"".as_slice());
            field.raw.extend([b"\"".as_slice(), &text, b"\"", &rest].concat());
        }
        Ok(end)
    }

    /// Appends everything before `stop` or a line end to `out`, then consumes and returns that byte.
    fn until(&mut self, stop: u8, out: &mut Vec<u8>) -> Result<Option<u8>> {
        loop {
            ensure!(
                self.bytes <= ROW_BYTES_MAX,
                "line {}: the row is too large or a quote is not closed; the limit is {DOCUMENT_BYTES_MAX} bytes",
                self.start
            );
            let chunk = self.input.fill_buf()?;
            let (text, rest) =
                chunk.split_at(memchr::memchr3(stop, b'\r', b'\n', chunk).unwrap_or(chunk.len()));
            out.extend_from_slice(text);
            let end = rest.first().copied();
            let used = text.len() + usize::from(end.is_some());
            self.input.consume(used);
            self.bytes += used;
            if let Some(byte) = end.filter(|_| self.escapes)
                // MySQL escapes only the second byte of a CRLF.
                && (escapes::is_pending(out) || (byte == b'\r' && self.input.fill_buf()?.starts_with(b"\\")))
            {
                self.line += u64::from(byte == b'\n');
                out.push(byte);
            } else if end.is_some() || used == 0 {
                return Ok(end);
            }
        }
    }

    /// Consumes `byte` if it is next.
    fn skip(&mut self, byte: u8) -> Result<bool> {
        let found = self.input.fill_buf()?.first() == Some(&byte);
        self.input.consume(usize::from(found));
        self.bytes += usize::from(found);
        Ok(found)
    }
}
