//! Output for people: the window size, tables, redrawing in place and confirmation prompts.

use std::io::{self, IsTerminal, Write};

use borough_proto::text::escape;
use comfy_table::presets::{NOTHING, UTF8_FULL_CONDENSED};
use comfy_table::{CellAlignment, ContentArrangement, Table};
use console::{Term, truncate_str};

/// Clears the screen and moves the cursor to the top left.
pub const CLEAR: &str = "\x1b[2J\x1b[H";

#[derive(Debug, Clone, Copy)]
pub struct Size {
    pub rows: u16,
    pub columns: u16,
}

/// The window size, or `None` if stdout is not a terminal.
pub fn size() -> Option<Size> {
    let (rows, columns) = Term::stdout().size_checked().unwrap_or((24, 80));
    io::stdout().is_terminal().then_some(Size { rows, columns })
}

/// Whether no standard stream is redirected. A program that captures output must never meet a prompt.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Asks a yes-or-no question. The default is no.
pub fn confirm(question: &str) -> io::Result<bool> {
    write!(io::stderr(), "{} [y/N] ", escape::lines(question))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Like [`confirm`], but fails without a terminal. `remedy` names the flags that replace the answer.
pub fn agreed(question: &str, remedy: &str) -> anyhow::Result<bool> {
    anyhow::ensure!(io::stdin().is_terminal(), "cannot ask for confirmation without a terminal; {remedy}");
    Ok(confirm(question)?)
}

/// A bordered table whose columns `numbers` are right-aligned.
pub fn new_table(header: &[&str], numbers: std::ops::Range<usize>) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_FULL_CONDENSED).set_header(header.to_vec());
    for index in numbers {
        if let Some(column) = table.column_mut(index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// Renders a table, wrapping cells as needed to fit `columns`.
pub fn fit(mut table: Table, columns: u16) -> String {
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(columns);
    format!("{}\n", table.trim_fmt())
}

/// Wraps text at word boundaries.
pub fn wrap(text: &str, columns: u16) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).add_row([text.trim_end()]);
    for column in table.column_iter_mut() {
        column.set_padding((0, 0));
    }
    fit(table, columns)
}

/// The output that replaces the screen's content with `text`, cut so that the terminal never scrolls.
pub fn frame(text: &str, size: Size) -> String {
    // The cursor rests on the last row.
    let rows = usize::from(size.rows).saturating_sub(1);
    let mut lines: Vec<String> = escape::lines(text).lines().map(str::to_owned).collect();
    if lines.len() > rows {
        let hidden = lines.split_off(rows.saturating_sub(1)).len();
        lines.push(format!("… {hidden} more lines"));
    }
    let mut frame = "\x1b[H".to_owned();
    for line in lines.iter().take(rows) {
        // Erase first: after a full-width line, erasing would remove its last character.
        frame.push_str(&format!("\x1b[K{}\n", truncate_str(line, size.columns.into(), "")));
    }
    frame + "\x1b[J"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_fits_any_window() {
        let text = format!("{}\n", "東京 zone ".repeat(20)).repeat(30);
        for (rows, columns) in [(1, 1), (2, 5), (24, 80), (30, 80), (31, 200)] {
            let frame = frame(&text, Size { rows, columns });
            assert_eq!(frame.matches('\n').count(), usize::from(rows) - 1);
            assert!(frame.lines().all(|line| console::measure_text_width(line) <= columns.into()), "{frame}");
        }
        assert!(frame(&text, Size { rows: 24, columns: 80 }).contains("… 8 more lines"));
    }
}
