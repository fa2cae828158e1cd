//! Splits JSON arrays and sequences of objects into rows, dropping the white space between tokens.
//!
//! It tracks only strings and nesting; each row is validated afterwards. Unlike a parser, it can skip a malformed or
//! oversized element without holding it.

use std::io::BufRead;

use anyhow::{Result, bail, ensure};

use super::ROW_BYTES_MAX;
use super::decode::BOM;
use super::sink::Sink;

pub fn read(mut input: impl BufRead, sink: &mut Sink) -> Result<()> {
    sink.note("format: JSON");
    let mut splitter = Splitter { line: 1, ..Splitter::default() };
    loop {
        let chunk = input.fill_buf()?;
        if chunk.is_empty() {
            break;
        }
        splitter.feed(chunk, sink)?;
        let used = chunk.len();
        input.consume(used);
    }
    if let Some(line) = splitter.start {
        bail!("line {line}: the JSON value is not closed; the input may be truncated");
    }
    ensure!(!splitter.in_array, "the JSON array is not closed; the input may be truncated");
    Ok(())
}

#[derive(Default)]
struct Splitter {
    line: u64,
    previous: u8,
    in_array: bool,
    /// The line on which the current row started.
    start: Option<u64>,
    row: Vec<u8>,
    depth: u64,
    in_string: bool,
    escaped: bool,
    oversized: bool,
}

impl Splitter {
    fn feed(&mut self, mut chunk: &[u8], sink: &mut Sink) -> Result<()> {
        loop {
            if self.in_string && !self.escaped {
                let (text, rest) =
                    chunk.split_at(memchr::memchr3(b'"', b'\\', b'\n', chunk).unwrap_or(chunk.len()));
                self.row.extend_from_slice(text);
                chunk = rest;
            }
            let Some(&byte) = chunk.split_off_first() else { break };
            if self.in_string {
                ensure!(byte != b'\n', "line {}: a JSON string is not closed", self.line);
                self.row.push(byte);
                self.in_string = self.escaped || byte != b'"';
                self.escaped = !self.escaped && byte == b'\\';
            } else if matches!(byte, b' ' | b'\t' | b'\r' | b'\n') {
                self.line += u64::from(byte == b'\r' || (byte == b'\n' && self.previous != b'\r'));
            } else {
                self.token(byte, sink)?;
            }
            self.previous = byte;
        }
        if self.row.len() > ROW_BYTES_MAX {
            self.row.clear();
            if !std::mem::replace(&mut self.oversized, true) {
                sink.oversized(self.start.unwrap_or(self.line))?;
            }
        }
        Ok(())
    }

    /// Handles a byte outside strings that is not white space.
    fn token(&mut self, byte: u8, sink: &mut Sink) -> Result<()> {
        if self.depth == 0 {
            match (byte, self.in_array) {
                (b',', _) => return self.end_row(sink),
                (b'[', false) | (b']', true) => {
                    self.in_array = !self.in_array;
                    return self.end_row(sink);
                }
                (_, false) if BOM.contains(&byte) => return Ok(()),
                (b'/' | b'#', _) => bail!("line {}: JSON does not allow comments", self.line),
                (b'`', _) => bail!("line {}: remove the Markdown code fence", self.line),
                (b'{', _) => {}
                (b'}' | b':', true) | (_, false) => {
                    bail!("line {}: expected a JSON object, found `{}`", self.line, byte.escape_ascii())
                }
                (_, true) => {}
            }
            self.start.get_or_insert(self.line);
        }
        // `1 2` must stay malformed instead of becoming `12`.
        let is_literal = |byte: &u8| !b"{}[],:\"".contains(byte);
        if self.previous.is_ascii_whitespace() && is_literal(&byte) && self.row.last().is_some_and(is_literal)
        {
            self.row.push(b' ');
        }
        self.row.push(byte);
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth -= 1;
                if self.depth == 0 {
                    return self.end_row(sink);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn end_row(&mut self, sink: &mut Sink) -> Result<()> {
        if let Some(line) = self.start.take().filter(|_| !self.oversized) {
            sink.json(line, &self.row)?;
        }
        self.row.clear();
        self.oversized = false;
        Ok(())
    }
}
