//! Reads CSV and TSV tables: finds the separator and the header, then turns each row into a JSON object.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::io::BufRead;

use anyhow::{Context, Result, bail, ensure};

use super::columns::{Column, Role};
use super::csv::{Field, Quotes, Reader, Row};
use super::decode::BOM;
use super::detect::is_column_name;
use super::fields::NOT_UTF8;
use super::members::{Members, is_number};
use super::sink::Sink;
use crate::cli::{Format, ImportArgs};
use crate::import::rows::{counted, excerpt};

/// Column types are inferred from this much of the table.
const SAMPLE_ROWS: usize = 1000;
const SAMPLE_BYTES: usize = 16 << 20;
const COLUMNS_SHOWN: usize = 40;

pub fn read(input: impl BufRead, head: &[u8], args: &ImportArgs, sink: &mut Sink) -> Result<()> {
    if head.is_empty() {
        return Ok(());
    }
    ensure!(
        !matches!(head.get(257..263), Some(b"ustar\0" | b"ustar ")) || !head.contains(&0),
        "the input is a tar archive: pipe it through `tar -xO`"
    );
    let (separator, line) = find_header(head, args)?;
    sink.note(&format!("format: CSV separated by {:?}, header on line {line}", char::from(separator)));
    let mut reader = Reader::new(input, separator);
    if args.no_quotes {
        reader.quotes = Quotes::Literal;
    } else if separator == b'\t' && args.format != Some(Format::Csv) {
        reader.quotes = Quotes::Unknown;
    }
    let mut rows = std::iter::from_fn(|| reader.next().transpose())
        .skip_while(|row| row.as_ref().is_ok_and(|row| row.line < line))
        .fuse();
    let mut table = Table::new(rows.next().context("the table has no header")??, args)?;
    let (mut sample, mut bytes) = (Vec::new(), 0);
    while sample.len() < SAMPLE_ROWS
        && bytes < SAMPLE_BYTES
        && let Some(row) = rows.next()
    {
        bytes += sample.push_mut(row?).bytes;
    }
    let usable: Vec<_> =
        sample.iter().filter(|row| table.check(row).is_ok() && !table.is_total(row)).collect();
    for (index, column) in table.columns.iter_mut().enumerate() {
        column.infer(usable.iter().filter_map(|row| row.fields.get(index)), separator);
    }
    let mut shown: Vec<_> = table.columns.iter().take(COLUMNS_SHOWN).map(Column::describe).collect();
    shown.extend(table.columns.get(COLUMNS_SHOWN).map(|_| "...".to_owned()));
    sink.note(&format!("columns: {}", shown.join(",")));
    for row in sample.into_iter().map(Ok).chain(rows) {
        let row = row?;
        match table.document(&row, sink) {
            Ok(json) => sink.json(row.line, json.as_bytes())?,
            Err(reason) => sink.row(row.line, Err(reason))?,
        }
    }
    Ok(())
}

/// Reads one column of JSON objects, with or without a header.
pub fn read_json_column(input: impl BufRead, sink: &mut Sink) -> Result<()> {
    sink.note("format: JSON in CSV");
    let mut reader = Reader::new(input, b',');
    while let Some(row) = reader.next()? {
        match row.fields.as_slice() {
            [field] if row.line == 1 && is_column_name(field.value()) => {}
            [field] => sink.json(row.line, field.raw.trim_ascii())?,
            fields => {
                sink.row(row.line, Err(format!("expected one column of JSON, found {}", fields.len())))?
            }
        }
    }
    Ok(())
}

/// The separator and line of the header: the first row that names the id column and stands out from the rows above,
/// by more values or by a blank line. That keeps a data row with the value "ID" from being taken for the header.
/// A row that says "ID" for `id` and has no table right below it may be a title, so it gives way to an exact match.
fn find_header(head: &[u8], args: &ImportArgs) -> Result<(u8, u64)> {
    let separators: &[u8] = if args.format == Some(Format::Tsv) { b"\t" } else { b",;\t|" };
    let (mut best, mut widest) = (None, Vec::new());
    for &separator in separators {
        let (mut reader, mut above, mut previous_line) = (Reader::new(head, separator), 0_usize, 0);
        // The head may end in the middle of a row.
        let mut rows = std::iter::from_fn(|| Some((reader.next().ok()??, reader.line()))).peekable();
        let mut only_prose_above = true;
        while let Some((row, next_line)) = rows.next() {
            let names = row.fields.iter().map(|field| String::from_utf8_lossy(&field.raw).trim().to_owned());
            let names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
            let count = names.len();
            let after_blank = std::mem::replace(&mut previous_line, next_line) < row.line;
            // A data row has more values than a header with unnamed columns, but those usually hold numbers.
            let wider =
                count > above && (after_blank || above == 0 || !names.iter().any(|name| is_number(name)));
            let exact = names.contains(&args.id);
            // "Customers, March 2024" has a space after each comma.
            let prose = row.fields.iter().skip(1).all(|field| field.raw.starts_with(b" "));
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
    ensure!(!head.contains(&0), "the input is binary data, not JSON or CSV");
    let names: Vec<_> = widest.iter().take(COLUMNS_SHOWN).map(|name| excerpt(name)).collect();
    bail!(
        "read as CSV, the header has no column `{}` (found: {}); name the id column with --id, or remove the rows above the header",
        args.id,
        names.join(", ")
    )
}

struct Table {
    header: Row,
    columns: Vec<Column>,
    id: usize,
}

impl Table {
    fn new(mut header: Row, args: &ImportArgs) -> Result<Self> {
        header.fields.truncate(header.width());
        let (mut columns, mut names) = (Vec::new(), HashSet::new());
        for (field, number) in header.fields.iter().zip(1_usize..) {
            let name = match std::str::from_utf8(&field.raw).ok().context(NOT_UTF8)?.trim() {
                "" => format!("column{number}"),
                name => name.to_owned(),
            };
            ensure!(
                names.insert(name.clone()),
                "line {}: two columns are named `{}`",
                header.line,
                excerpt(&name)
            );
            columns.push(Column::new(name, args.null.clone(), field.quoted));
        }
        let mut table = Self { header, columns, id: 0 };
        for (name, kind) in &args.columns {
            table.column(name, "--columns")?.1.declared = Some(*kind);
        }
        for (name, flag, role) in
            [(&args.expires, "--expires", Role::Expiry), (&args.sort, "--sort", Role::Key)]
        {
            if let Some(name) = name {
                table.column(name, flag)?.1.role = role;
            }
        }
        let (index, id) = table.column(&args.id, "--id")?;
        id.role = Role::Key;
        id.name.clone_from(&args.id);
        table.id = index;
        Ok(table)
    }

    /// Prefers the exact name to one in another letter case.
    fn column(&mut self, name: &str, flag: &str) -> Result<(usize, &mut Column)> {
        let similar =
            self.columns.iter_mut().enumerate().filter(|(_, column)| column.name.eq_ignore_ascii_case(name));
        similar
            .min_by_key(|(_, column)| column.name != name)
            .with_context(|| format!("{flag}: the header has no column `{name}`"))
    }

    /// Rejects rows that are not data.
    fn check(&self, row: &Row) -> Result<(), String> {
        let expected = self.columns.len();
        if row.fields.len() < expected || row.width() > expected {
            let start = row.fields.first().map(|field| excerpt(&String::from_utf8_lossy(&field.raw)));
            let found = counted(row.fields.len() as u64, "field");
            return Err(format!(
                "the row starting with {:?} has {found}, but the header has {expected}",
                start.unwrap_or_default()
            ));
        }
        let same = |(field, name): (&Field, &Field)| {
            // In concatenated files, a byte order mark hides the quotes of the first field.
            let value = field.value().strip_prefix(BOM).unwrap_or(field.value());
            value.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(value)
                == name.value()
        };
        if expected > 1 && row.fields.iter().zip(&self.header.fields).all(same) {
            return Err("the row repeats the header".to_owned());
        }
        if self.id_of(row).is_empty() {
            return Err("the id column is empty".to_owned());
        }
        Ok(())
    }

    fn id_of<'a>(&self, row: &'a Row) -> &'a [u8] {
        row.fields.get(self.id).map(Field::value).unwrap_or_default()
    }

    fn is_total(&self, row: &Row) -> bool {
        ["total", "totals", "grand total", "sum"]
            .iter()
            .any(|word| self.id_of(row).eq_ignore_ascii_case(word.as_bytes()))
    }

    fn document(&mut self, row: &Row, sink: &Sink) -> Result<String, String> {
        self.check(row)?;
        if self.is_total(row) && self.columns.get(self.id).is_some_and(Column::is_numeric) {
            return Err("this looks like a totals row; to import it, make the id column text with --columns"
                .to_owned());
        }
        let mut members = Members::default();
        for (column, field) in self.columns.iter_mut().zip(&row.fields) {
            let warn = |warning: String| sink.note(&format!("warning: line {}: {warning}", row.line));
            if let Some(json) = column.json(field, warn)? {
                members.0.push((column.name.as_str().into(), json.into()));
            }
        }
        Ok(members.to_json())
    }
}
