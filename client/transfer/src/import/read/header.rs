//! Finds a table's separator and header in the first lines of the input.

use std::cmp::Reverse;
use std::io::BufRead;

use anyhow::{Context, Result, bail, ensure};

use super::csv::{Quotes, Reader, Row};
use super::members::is_number;
use crate::cli::{Format, ImportArgs};
use crate::import::rows::excerpt;

pub const COLUMNS_SHOWN: usize = 40;
const BINARY: &str = "the input is binary data, not JSON or CSV";

/// The separator, and the line on which the header starts.
pub fn find(head: &[u8], args: &ImportArgs) -> Result<(u8, u64)> {
    let separators: &[u8] = if args.format == Some(Format::Tsv) { b"\t" } else { b",;\t|" };
    if args.generate_ids.is_some() || !args.column_names.is_empty() {
        by_shape(head, separators, args)
    } else {
        with_id(head, separators, args)
    }
}

/// A reader with the quoting that the flags and the separator imply.
pub fn reader<R: BufRead>(input: R, separator: u8, args: &ImportArgs) -> Reader<R> {
    let mut reader = Reader::new(input, separator);
    reader.escapes = args.has_escapes();
    if args.no_quotes || (args.has_escapes() && matches!(separator, b'\t' | b'|')) {
        reader.quotes = Quotes::Literal;
    } else if separator == b'\t' && args.format != Some(Format::Csv) {
        reader.quotes = Quotes::Unknown;
    }
    reader
}

/// The first row that names the id column and stands out from the rows above,
/// by more values or by a blank line. That keeps a data row with the value "ID" from being taken for the header.
/// A row that says "ID" for `id` and has no table right below it may be a title, so it gives way to an exact match.
fn with_id(head: &[u8], separators: &[u8], args: &ImportArgs) -> Result<(u8, u64)> {
    let (mut best, mut widest) = (None, Vec::new());
    for &separator in separators {
        let (mut reader, mut above, mut previous_line) = (Reader::new(head, separator), 0_usize, 0);
        // The head may end in the middle of a row.
        let mut rows = std::iter::from_fn(|| Some((reader.next().ok()??, reader.line()))).peekable();
        let mut only_prose_above = true;
        while let Some((row, next_line)) = rows.next() {
            let names = names(&row);
            let count = names.len();
            let after_blank = std::mem::replace(&mut previous_line, next_line) < row.line;
            // A data row has more values than a header with unnamed columns, but those usually hold numbers.
            let wider =
                count > above && (after_blank || above == 0 || !names.iter().any(|name| is_number(name)));
            let exact = names.contains(&args.id);
            let prose = is_prose(&row);
            let below_title = exact && (count > above || (only_prose_above && !prose));
            only_prose_above &= prose;
            let stands_out = wider || below_title || above == 1 || (after_blank && count == above);
            if stands_out && names.iter().any(|name| name.eq_ignore_ascii_case(&args.id)) {
                let table_below =
                    rows.peek().is_some_and(|(next, _)| next.line == next_line && next.fields.len() >= count);
                let first = best.is_none_or(|((_, line, _), _)| row.line <= line);
                let doubtful = !(exact || (table_below && first));
                let rank = (doubtful, row.line, Reverse(count));
                if best.is_none_or(|(other, _)| rank < other) {
                    best = Some((rank, separator));
                }
                if !doubtful {
                    break;
                }
            }
            above = above.max(count);
            if count > widest.len() && (widest.is_empty() || wider) {
                widest = names;
            }
        }
    }
    if let Some(((_, line, _), separator)) = best {
        return Ok((separator, line));
    }
    ensure!(!head.contains(&0), BINARY);
    ensure!(
        memchr::memmem::find(head, b"\n\"{\"\"").is_none(),
        "read as CSV, the header has no column `{}`; for one column of JSON objects, use --format json-csv",
        args.id
    );
    let names: Vec<_> = widest.iter().take(COLUMNS_SHOWN).map(|name| excerpt(name)).collect();
    bail!(
        "read as CSV, the header has no column `{}` (found: {}); name the id column with --id, use --generate-ids if there is none, remove the rows above the header, or give a table without a header --column-names",
        args.id,
        names.join(", ")
    )
}

/// Without an id column, the separator is the one that gives the most rows the same number of fields. The header is
/// the first row that spans them and is not a title.
fn by_shape(head: &[u8], separators: &[u8], args: &ImportArgs) -> Result<(u8, u64)> {
    // A value may have a NUL, but a name has none.
    ensure!(!head.iter().take_while(|&&byte| byte != b'\n').any(|&byte| byte == 0), BINARY);
    let tables = separators.iter().map(|&separator| {
        let mut reader = reader(head, separator, args);
        // Each row with the line after it. The head may end in the middle of a row.
        let rows: Vec<_> = std::iter::from_fn(|| Some((reader.next().ok()??, reader.line()))).collect();
        let mut sizes: Vec<_> = rows.iter().map(|(row, _)| row.fields.len()).collect();
        sizes.sort_unstable();
        let usual = sizes.chunk_by(|a, b| a == b).map(|same| (same.len(), same.first().copied())).max();
        let named = args.column_names.len();
        let fits = |size: Option<usize>| size > Some(1) && (named == 0 || size == Some(named));
        (usual.filter(|&(_, size)| fits(size)).map(|(count, _)| count), separator, rows)
    });
    // In a tie the comma loses, because it also occurs in text and numbers. A single column is read as plain CSV.
    let (_, separator, rows) = tables
        .max_by_key(|(count, separator, _)| (*count, (*separator == b',') == count.is_none()))
        .context("the table has no header")?;
    let mut widths: Vec<_> = rows.iter().map(|(row, _)| row.width()).collect();
    widths.sort_unstable();
    let width = widths.get(widths.len() / 2).copied().unwrap_or_default();
    // A header may leave some columns unnamed, such as the row numbers of a data frame.
    let spanning: Vec<_> =
        rows.iter().skip_while(|(row, _)| row.width() < width || 2 * names(row).len() < width).collect();
    let line = match spanning.as_slice() {
        // A title as wide as the table is set apart from it, and the row after it has no numbers.
        [(title, after_title), (header, after_header), (data, _), ..]
            if (header.line > *after_title || (is_prose(title) && !is_prose(header)))
                && data.line == *after_header
                && !names(header).iter().any(|name| is_number(name)) =>
        {
            header.line
        }
        [(header, _), ..] => header.line,
        [] => 1,
    };
    Ok((separator, line))
}

/// The values that are not empty.
fn names(row: &Row) -> Vec<String> {
    let names = row.fields.iter().map(|field| String::from_utf8_lossy(&field.raw).trim().to_owned());
    names.filter(|name| !name.is_empty()).collect()
}

/// "Customers, March 2024" has a space after each comma.
pub fn is_prose(row: &Row) -> bool {
    row.fields.iter().skip(1).all(|field| field.raw.starts_with(b" "))
}
