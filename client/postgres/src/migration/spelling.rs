//! Tells the plan's reader where a key or a field is spelled in a way that an application would not guess.

use super::catalog::Column;
use super::omissions::Remark;
use super::table::Table;

/// Where a column of the primary key goes. The first is the id, and the others make up the sort key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeyPart {
    Id,
    Sort,
}

pub fn remarks(table: &Table) -> Vec<Remark> {
    let Table { mapping, shape, .. } = table;
    let name = &mapping.table;
    let mut remarks = Vec::new();
    for column in &shape.columns {
        let position = mapping.key.iter().position(|key| *key == column.name);
        let part = position.map(|position| if position == 0 { KeyPart::Id } else { KeyPart::Sort });
        if let Some(part) = part
            && let Some(spelling) = spelling(column, part)
        {
            let part = if part == KeyPart::Sort { "sort key" } else { "id" };
            let text = format!("Warning: {name}, column {}: the {part} spells it {spelling}", column.name);
            remarks.push(Remark::new(true, text));
        }
        if column.kind == "bpchar" {
            let text = format!(
                "Warning: {name}, column {}: char(n) stays padded with spaces, and Borough does not ignore them. \
                 Pad the values that you write or look up, or first change the type to text",
                column.name
            );
            let is_indexed = shape.indexes.iter().any(|index| index.columns.contains(&column.name));
            remarks.push(Remark::new(is_indexed, text));
        }
    }
    if mapping.key.len() > 2 {
        let text =
            "The sort key joins its columns with /. Within each, % is spelled %25 and / is spelled %2F.";
        remarks.push(Remark::new(false, text.to_owned()));
    }
    remarks
}

/// `None` if the key has the same text as the field. Keys have PostgreSQL's text format, and fields that of its JSON.
pub fn spelling(column: &Column, part: KeyPart) -> Option<&'static str> {
    if column.is_integer() {
        let is_padded = part == KeyPart::Sort;
        return is_padded
            .then_some("with 19 digits, like 0000000000000000007, and -1 as -9999999999999999999");
    }
    match column.kind.as_str() {
        "timestamp with time zone" => Some(
            "like 2026-01-01 10:00:00.5+00, in UTC, with a space for the T, and with no zeros at the end of a fraction",
        ),
        "timestamp without time zone" => Some(
            "like 2026-01-01 10:00:00.5, with a space for the T, and with no zeros at the end of a fraction",
        ),
        "boolean" => Some("as t or f"),
        "numeric" => Some("with all stored digits, like 1.50"),
        "uuid" | "date" => None,
        // Strings and enums.
        _ if matches!(column.category, 'S' | 'E') => None,
        _ => Some("in PostgreSQL's text format, which can differ from its JSON"),
    }
}
