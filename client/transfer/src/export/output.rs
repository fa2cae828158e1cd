//! Buffered lines on stdout, with a progress spinner on stderr.

use std::io::IsTerminal;

use anyhow::Result;
use indicatif::{HumanCount, ProgressBar, ProgressStyle};

use crate::stdio::print_data;

const BLOCK_BYTES: usize = 256 << 10;
/// An export often runs on a server's own machine. It gives way after this many lines, so that no request waits for a page.
const LINES_AT_ONCE: u64 = 64;

pub struct Output {
    block: String,
    lines: u64,
    bar: ProgressBar,
}

impl Output {
    pub fn new() -> Result<Self> {
        // Output on the same terminal would break up the spinner.
        let bar =
            if std::io::stdout().is_terminal() { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
        bar.set_style(ProgressStyle::with_template("{spinner} {msg} lines, {bytes}, {elapsed} elapsed")?);
        Ok(Self { block: String::new(), lines: 0, bar })
    }

    pub fn line(&mut self, line: &str) -> Result<()> {
        self.block.push_str(line);
        self.block.push('\n');
        self.lines += 1;
        if self.lines.is_multiple_of(LINES_AT_ONCE) {
            std::thread::yield_now();
        }
        if self.block.len() >= BLOCK_BYTES {
            self.bar.set_message(HumanCount(self.lines).to_string());
            self.bar.inc(self.block.len() as u64);
            print_data(&std::mem::take(&mut self.block))?;
        }
        Ok(())
    }

    pub fn finish(self) -> Result<()> {
        self.bar.finish_and_clear();
        print_data(&self.block)
    }
}
