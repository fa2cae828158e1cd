//! Turns input of any supported format into windows of rows. Only the [`Schema`] touches the network.
//!
//! [`decode`] yields UTF-8 and [`detect`] picks the format. Its reader cuts out one JSON text per row, [`fields`] finds
//! the key in it, and the [`sink`] collects the rows. A bad row is rejected and reading continues. Damage that hides
//! where the next row starts is an error.

use std::io::{BufReader, Cursor, Read};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use borough_proto::limits::DOCUMENT_BYTES_MAX;

use super::rows::Destination;
use super::schema::Schema;
use crate::cli::{Format, ImportArgs};
use crate::export::format::References;

mod columns;
mod csv;
mod decode;
mod detect;
mod duplicates;
mod dynamodb;
mod escapes;
mod fields;
mod first_row;
mod full;
mod header;
mod ids;
mod json;
mod lines;
mod members;
mod mongodb;
mod numbers;
mod sink;
mod table;
mod wrapped;

pub use sink::Sink;

/// The most input that is held for one row. Escapes and wrappers can make a row larger than its document.
const ROW_BYTES_MAX: usize = 3 * DOCUMENT_BYTES_MAX;

/// What is known once the input has ended.
pub struct Findings {
    /// Whether the input was read to its end.
    pub result: Result<()>,
    /// The collections of a full export.
    pub collections: Vec<Arc<Destination>>,
    /// Their references, by the name of the collection.
    pub references: Vec<(String, References)>,
}

/// Reads `input` to its end, or until the windows' receiver is gone.
pub fn read(input: Box<dyn Read>, args: &ImportArgs, schema: &Schema, mut sink: Sink) -> Findings {
    let result = read_rows(input, args, schema, &mut sink);
    sink.finish(result)
}

fn read_rows(input: Box<dyn Read>, args: &ImportArgs, schema: &Schema, sink: &mut Sink) -> Result<()> {
    let mut input = decode::to_utf8(input)?;
    let head = detect::head(&mut input).context("read the input")?;
    let format = args
        .format
        .filter(|format| !matches!(format, Format::Mongodb | Format::Dynamodb))
        .unwrap_or_else(|| detect::format(&head));
    ensure!(
        format == Format::Full || !args.all,
        "--all needs a file written by `borough export --all` or `--full`"
    );
    ensure!(
        matches!(format, Format::Csv | Format::Tsv)
            || head.is_empty()
            || (args.columns.is_empty()
                && args.column_names.is_empty()
                && args.null.is_none()
                && args.decimal.is_none()),
        "--columns, --column-names, --null and --decimal apply to CSV, but the input is JSON"
    );
    ensure!(
        !args.has_escapes() || matches!(format, Format::Csv | Format::Tsv | Format::Ndjson),
        "--escapes applies to tables and to one JSON object per line"
    );
    let input = BufReader::with_capacity(256 << 10, Cursor::new(&head).chain(input));
    match format {
        Format::Full => full::read(lines::Lines::new(input, &head), args, sink),
        Format::Ndjson | Format::Mongodb | Format::Dynamodb => {
            lines::read(lines::Lines::new(input, &head), args.has_escapes(), sink)
        }
        Format::Json => json::read(input, sink),
        Format::JsonCsv => table::read_json_column(input, sink),
        Format::Csv | Format::Tsv => table::read(input, &head, args, schema, sink),
    }
}

#[cfg(test)]
pub mod tests;
