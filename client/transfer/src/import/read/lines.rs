//! Reads NDJSON: lines of bounded length, with any line ending.

use std::io::{self, BufRead};

use anyhow::Result;
use borough_proto::text::encoding::without_mark;

use super::sink::Sink;
use super::{ROW_BYTES_MAX, escapes};

pub fn read(mut lines: Lines<impl BufRead>, escaped: bool, sink: &mut Sink) -> Result<()> {
    sink.note("format: NDJSON");
    while let Some((number, line)) = lines.next()? {
        match line {
            Some([]) => {}
            Some(escapes::END) if escaped => {}
            Some(line) if escaped => {
                let id = sink.generate_id([line]);
                sink.document(number, escapes::decode(line).as_deref().map_err(String::clone), id)?;
            }
            Some(line) => sink.json(number, line)?,
            None => sink.oversized(number)?,
        }
    }
    Ok(())
}

/// A line's number and trimmed text. An oversized line has no text.
type Line<'a> = (u64, Option<&'a [u8]>);

pub struct Lines<R> {
    input: R,
    line: Vec<u8>,
    number: u64,
    /// Whether the input ends its lines with CR alone. Elsewhere a CR can be white space inside a document.
    cr_ends_lines: bool,
    /// Whether the rest of an oversized line is still to be skipped.
    skipping: bool,
}

impl<R: BufRead> Lines<R> {
    pub fn new(input: R, head: &[u8]) -> Self {
        let cr_ends_lines = head.contains(&b'\r') && !head.contains(&b'\n');
        Self { input, line: Vec::new(), number: 0, cr_ends_lines, skipping: false }
    }

    /// The next line. An oversized one is returned before its end is read.
    pub fn next(&mut self) -> io::Result<Option<Line<'_>>> {
        while self.skipping {
            self.skipping = !self.fill()?;
        }
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        self.number += 1;
        self.skipping = !self.fill()?;
        // Concatenated files have byte order marks in the middle.
        let text = without_mark(&self.line).trim_ascii();
        Ok(Some((self.number, (!self.skipping).then_some(text))))
    }

    /// Reads up to the end of the line or the size limit. Returns whether the line ended.
    fn fill(&mut self) -> io::Result<bool> {
        self.line.clear();
        while self.line.len() <= ROW_BYTES_MAX {
            let chunk = self.input.fill_buf()?;
            let used = memchr::memchr2(b'\n', b'\r', chunk).map_or(chunk.len(), |end| end + 1);
            self.line.extend_from_slice(chunk.split_at(used).0);
            self.input.consume(used);
            let ended = match self.line.last() {
                Some(b'\r') => match self.input.fill_buf()?.first() {
                    Some(b'\n') => false,
                    next => {
                        self.cr_ends_lines
                            || (next == Some(&b'{') && self.line.trim_ascii_end().ends_with(b"}"))
                    }
                },
                last => last == Some(&b'\n'),
            };
            if ended || used == 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
