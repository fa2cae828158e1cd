//! Reads CSV and TSV tables: types the columns, then turns each row into a JSON object.

use std::collections::{HashSet, VecDeque};
use std::io::BufRead;

use anyhow::{Context, Result, bail, ensure};
use borough_proto::text::encoding::without_mark;

use super::columns::{Column, Dialect, Fault, Points, Role, Source};
use super::csv::{Field, Reader, Row};
use super::detect::is_column_name;
use super::fields::NOT_UTF8;
use super::header::{self, COLUMNS_SHOWN};
use super::members::{Members, quote};
use super::sink::Sink;
use super::{escapes, first_row, numbers};
use crate::cli::{ColumnType, DecimalMark, ImportArgs};
use crate::import::rows::{counted, excerpt};
use crate::import::schema::{Schema, prevailing};

/// A column's type is inferred from this much of the table.
const SAMPLE_ROWS: usize = 1000;
const SAMPLE_BYTES: usize = 16 << 20;

pub fn read(
    input: impl BufRead,
    head: &[u8],
    args: &ImportArgs,
    schema: &Schema,
    sink: &mut Sink,
) -> Result<()> {
    if head.is_empty() {
        return Ok(());
    }
    ensure!(
        !matches!(head.get(257..263), Some(b"ustar\0" | b"ustar ")) || !head.contains(&0),
        "the input is a tar archive: pipe it through `tar -xO`"
    );
    let (separator, line) = header::find(head, args)?;
    let has_header = args.header || args.column_names.is_empty();
    let place = if has_header { format!("header on line {line}") } else { "no header".to_owned() };
    sink.note(&format!("format: CSV separated by {:?}, {place}", char::from(separator)));
    let mut reader = header::reader(input, separator, args);
    reader.blank_rows = true;
    let is_end = |row: &Row| {
        args.has_escapes() && matches!(row.fields.as_slice(), [field] if field.raw == escapes::END)
    };
    let mut rows =
        std::iter::from_fn(|| reader.next().transpose()).filter(|row| !row.as_ref().is_ok_and(is_end)).fuse();
    // Without the id column's exact name to go by, a row of data can be taken for a title or for the header.
    let is_guess = |header: &Row| {
        let names_id = args.generate_ids.is_none()
            && header.fields.iter().any(|field| field.value() == args.id.as_bytes());
        !args.header && args.column_names.is_empty() && !names_id
    };
    let mut header = Row { line: 1, fields: Vec::new(), bytes: 0 };
    let mut above = None;
    if has_header {
        header = rows.next().context("the table has no header")??;
        while header.line < line {
            above = Some(std::mem::replace(&mut header, rows.next().context("the table has no header")??));
        }
    }
    let is_guess = is_guess(&header);
    if let Some(above) = above.filter(|above| is_guess && args.generate_ids.is_some() && above.width() > 1) {
        ensure!(
            header::is_prose(&above),
            "line {}: this row has fewer columns than the table below it; if it is a title, add --header to skip it",
            above.line
        );
    }
    if !args.column_names.is_empty() {
        let field = |name: &String| Field { raw: name.trim().as_bytes().to_vec(), quoted: false };
        header.fields = args.column_names.iter().map(field).collect();
    }
    let mut table = Table::new(header, separator, args, schema)?;
    // A database writes no blank rows, so there a row of empty values is a record.
    let (width, exact) = (table.columns.len(), table.dialect.is_exact());
    let is_skipped = |row: &Row| row.width() == 0 && !(row.fields.len() >= width && exact);
    let mut rows = rows.filter(|row| !row.as_ref().is_ok_and(is_skipped));
    let mut ahead = VecDeque::new();
    look_ahead(&mut ahead, &mut rows);
    if let Some(damage) = ahead.pop_back_if(|row| row.is_err()) {
        damage?;
    }
    if is_guess {
        table.check_header(&ahead)?;
    }
    table.infer_all(&ahead, sink);
    while let Some(mut row) = ahead.pop_front().or_else(|| rows.next()).transpose()? {
        let starting = table.starting_columns(&row);
        if !starting.is_empty() {
            ahead.push_front(Ok(row));
            look_ahead(&mut ahead, &mut rows);
            table.infer_late(&ahead, &starting, sink);
            row = ahead.pop_front().context("the sample is empty")??;
        }
        let id = sink.generate_id(table.content(&row));
        let json = match table.document(&row, sink) {
            Ok(json) => Ok(json),
            Err(Fault::Row(reason)) => Err(reason),
            Err(Fault::Ambiguous(question)) => bail!("line {}: {question}", row.line),
        };
        sink.document(row.line, json.as_ref().map(String::as_bytes).map_err(String::clone), id)?;
    }
    Ok(())
}

/// Rows that are read but not converted yet. Only the last can be an error.
type Sample = VecDeque<Result<Row>>;

fn look_ahead(sample: &mut Sample, rows: &mut impl Iterator<Item = Result<Row>>) {
    let mut bytes: usize = sample.iter().flatten().map(|row| row.bytes).sum();
    while sample.len() < SAMPLE_ROWS
        && bytes < SAMPLE_BYTES
        && sample.back().is_none_or(Result::is_ok)
        && let Some(row) = rows.next()
    {
        bytes += row.as_ref().map_or(0, |row| row.bytes);
        sample.push_back(row);
    }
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

struct Table {
    header: Row,
    columns: Vec<Column>,
    dialect: Dialect,
    /// Whether a column holds the ids.
    keyed: bool,
    /// That column, or else the first.
    id: usize,
    points: Points,
}

impl Table {
    fn new(mut header: Row, separator: u8, args: &ImportArgs, schema: &Schema) -> Result<Self> {
        let dialect = Dialect {
            null: args.null.clone(),
            decimal: args.decimal,
            escapes: args.escapes,
            like_dump: args.no_quotes || matches!(separator, b'\t' | b'|'),
            semicolons: separator == b';',
            padded: header.fields.iter().any(|field| field.value().len() < field.raw.len()),
        };
        header.fields.truncate(header.width());
        let (mut columns, mut names) = (Vec::new(), HashSet::new());
        for (field, number) in header.fields.iter().zip(1_usize..) {
            let name = match std::str::from_utf8(&field.raw).ok().context(NOT_UTF8)?.trim() {
                "" => format!("column{number}"),
                name => name.to_owned(),
            };
            ensure!(
                names.insert(name.clone()),
                "line {}: two columns are named `{}`; if the table has no header, name its columns with --column-names",
                header.line,
                excerpt(&name)
            );
            columns.push(Column::new(name, dialect.clone(), field.quoted));
        }
        let keyed = args.generate_ids.is_none();
        ensure!(
            keyed || args.rename_id.is_some() || !names.contains("id"),
            "--generate-ids: the table has a column `id`; keep it under another name with --rename-id NAME"
        );
        let mut table = Self { header, columns, dialect, keyed, id: 0, points: Points::Unknown };
        for (name, flag, role) in
            [(&args.expires, "--expires", Role::Expiry), (&args.sort, "--sort", Role::Key)]
        {
            if let Some(name) = name {
                table.column(name, flag)?.1.role = role;
            }
        }
        if keyed {
            let (index, id) = table.column(&args.id, "--id")?;
            id.role = Role::Key;
            id.name.clone_from(&args.id);
            table.id = index;
        }
        for column in &mut table.columns {
            let name = field_name(column, args);
            // In an index, a bare dot leads into a nested field, which no column is.
            let path = if name.contains('.') { format!(".[{}]", quote(name)) } else { name.to_owned() };
            if let Some(&kind) = schema.indexed.get(&path) {
                (column.kind, column.source) = (kind, Source::Index);
            }
        }
        for (name, kind) in &args.columns {
            let column = table.column(name, "--columns")?.1;
            (column.kind, column.source) = (*kind, Source::Flag);
        }
        table.take_stored_types(args, schema)?;
        for column in
            table.columns.iter().filter(|column| column.source != Source::Flag && column.role != Role::Key)
        {
            check_name(column, args, schema)?;
        }
        Ok(table)
    }

    /// Gives the columns that have no type yet that of the stored documents.
    fn take_stored_types(&mut self, args: &ImportArgs, schema: &Schema) -> Result<()> {
        let data = self
            .columns
            .iter()
            .filter(|column| column.source == Source::Pending && column.role == Role::Data);
        let stored = schema.stored_types(data.map(|column| field_name(column, args).to_owned()).collect())?;
        for column in self.columns.iter_mut().filter(|column| column.source == Source::Pending) {
            let Some(kinds) = stored.get(field_name(column, args)) else { continue };
            if let Some(kind) = prevailing(kinds) {
                (column.kind, column.is_stored) = (kind, true);
            } else if column.role == Role::Data {
                bail!(
                    "column `{}` has several types in the stored documents: choose one, as in `--columns {}`",
                    excerpt(&column.name),
                    column.describe_as(ColumnType::Text)
                );
            }
        }
        Ok(())
    }

    /// Fails if the header looks like one of the rows below it.
    fn check_header(&self, sample: &Sample) -> Result<()> {
        let names =
            self.header.fields.iter().map(|field| std::str::from_utf8(field.value()).unwrap_or_default());
        let columns: Vec<_> =
            names.zip(self.values(sample, &Vec::from_iter(0..self.columns.len()))).collect();
        let Some(value) = first_row::value_among(&columns) else { return Ok(()) };
        bail!(
            "line {}: `{}` looks like data, not like a column's name. If the table has no header, name its columns \
             with --column-names NAME,NAME. If this is the header, add --header",
            self.header.line,
            excerpt(value)
        )
    }

    /// What a generated id is derived from: the names and the values as they are written.
    fn content<'r>(&'r self, row: &'r Row) -> impl Iterator<Item = &'r [u8]> {
        let written = |field: &'r Field| {
            if field.quoted && field.raw.is_empty() { &b"\"\""[..] } else { &field.raw[..] }
        };
        let values = row.fields.iter().take(row.width().max(self.columns.len())).map(written);
        self.header.fields.iter().map(Field::value).chain(values)
    }

    /// The values of the given columns in the rows that are data.
    fn values<'s>(&self, sample: &'s Sample, columns: &[usize]) -> Vec<Vec<&'s str>> {
        let rows: Vec<&Row> = sample.iter().flatten().filter(|row| self.is_data(row)).collect();
        let value = |row: &'s Row, index: usize| self.columns.get(index)?.sample(row.fields.get(index)?);
        columns.iter().map(|&index| rows.iter().filter_map(|&row| value(row, index)).collect()).collect()
    }

    fn infer_all(&mut self, sample: &Sample, sink: &Sink) {
        let values = self.values(sample, &Vec::from_iter(0..self.columns.len()));
        let marks: Vec<_> = values.iter().filter_map(|values| numbers::mark_of(values)).collect();
        self.points = match (marks.contains(&DecimalMark::Point), marks.contains(&DecimalMark::Comma)) {
            // Spreadsheets separate fields with semicolons where the comma is the decimal mark.
            _ if self.dialect.semicolons => Points::Thousands,
            // A database never separates thousands.
            _ if self.dialect.is_exact() => Points::Decimal,
            (false, true) => Points::Thousands,
            (true, false) => Points::Decimal,
            (true, true) | (false, false) => Points::Unknown,
        };
        for (column, values) in self.columns.iter_mut().zip(&values) {
            column.infer(values, self.points);
        }
        let mut typed = self.columns.iter().filter(|column| column.source != Source::Pending);
        let mut shown: Vec<_> = typed.by_ref().take(COLUMNS_SHOWN).map(Column::describe).collect();
        shown.extend(typed.next().map(|_| "...".to_owned()));
        sink.note(&format!("columns: {}", shown.join(",")));
    }

    /// The columns whose first value is in this row.
    fn starting_columns(&self, row: &Row) -> Vec<usize> {
        let starts = |(column, field): (&Column, &Field)| {
            column.source == Source::Pending && column.sample(field).is_some() && self.is_data(row)
        };
        self.columns
            .iter()
            .zip(&row.fields)
            .enumerate()
            .filter_map(|(index, pair)| starts(pair).then_some(index))
            .collect()
    }

    /// Types columns that were empty until this sample.
    fn infer_late(&mut self, sample: &Sample, columns: &[usize], sink: &Sink) {
        for (&index, values) in columns.iter().zip(&self.values(sample, columns)) {
            let Some(column) = self.columns.get_mut(index) else { continue };
            column.infer(values, self.points);
            sink.note(&format!("column that was empty so far: {}", column.describe()));
        }
    }

    /// Prefers the exact name to one in another letter case.
    fn column(&mut self, name: &str, flag: &str) -> Result<(usize, &mut Column)> {
        let names: Vec<_> =
            self.columns.iter().take(COLUMNS_SHOWN).map(|column| excerpt(&column.name)).collect();
        let similar =
            self.columns.iter_mut().enumerate().filter(|(_, column)| column.name.eq_ignore_ascii_case(name));
        similar.min_by_key(|(_, column)| column.name != name).with_context(|| {
            format!("{flag}: the header has no column `{name}` (found: {})", names.join(", "))
        })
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
            let value = without_mark(field.value());
            value.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(value)
                == name.value()
        };
        if expected > 1 && row.fields.iter().zip(&self.header.fields).all(same) {
            return Err("the row repeats the header".to_owned());
        }
        if self.keyed && self.id_of(row).is_empty() {
            return Err("the id column is empty".to_owned());
        }
        Ok(())
    }

    fn is_data(&self, row: &Row) -> bool {
        self.check(row).is_ok() && !self.is_total(row)
    }

    fn id_of<'r>(&self, row: &'r Row) -> &'r [u8] {
        row.fields.get(self.id).map(Field::value).unwrap_or_default()
    }

    fn is_total(&self, row: &Row) -> bool {
        ["total", "totals", "grand total", "sum"]
            .iter()
            .any(|word| self.id_of(row).eq_ignore_ascii_case(word.as_bytes()))
    }

    fn document(&mut self, row: &Row, sink: &Sink) -> Result<String, Fault> {
        self.check(row)?;
        if let Some(column) = self.columns.get(self.id).filter(|_| self.is_total(row))
            && (column.source != Source::Flag || column.kind == ColumnType::Number)
        {
            let text = column.describe_as(ColumnType::Text);
            return Err(format!("this looks like a totals row; to import it, use `--columns {text}`").into());
        }
        let mut members = Members::default();
        for (column, field) in self.columns.iter_mut().zip(&row.fields) {
            let note = |note: String| sink.note(&format!("note: line {}: {note}", row.line));
            if let Some(json) = column.json(field, note)? {
                members.0.push((column.name.as_str().into(), json.into()));
            }
        }
        Ok(members.to_json())
    }
}

/// Fails for a column that misses an indexed or stored field by letter case.
fn check_name(column: &Column, args: &ImportArgs, schema: &Schema) -> Result<()> {
    let name = field_name(column, args);
    let mut fields = schema.indexed.keys().chain(schema.stored.keys());
    if !fields.clone().any(|field| field == name)
        && let Some(field) = fields.find(|field| field.eq_ignore_ascii_case(name))
    {
        bail!(
            "column `{}` is not the collection's field `{}`, because letter case counts. Rename the column, or \
             declare it with --columns to store it as a field of its own",
            excerpt(name),
            excerpt(field)
        );
    }
    Ok(())
}

/// The name under which a column is stored.
fn field_name<'a>(column: &'a Column, args: &'a ImportArgs) -> &'a str {
    args.rename_id.as_ref().filter(|_| column.name == "id").unwrap_or(&column.name)
}
