//! Turns an SQL expression on a row into a condition on its document.
//!
//! SQL's logic has a third value, which passes a check and leaves a row out of an index. Borough's has two. So each `NOT`
//! moves inwards to the comparisons, and each of those then says what null does.
//!
//! A condition tests the JSON before PostgreSQL converts it, so it matches the original only for values in
//! the form that the migration writes. Other values can pass a rule or a unique index and then be rejected by
//! the sink: a date with a time of day, a UUID in upper case or without hyphens, a value that its column
//! rounds or trims, and a key column that differs from the document's key.

use std::fmt;

use borough_proto::limits::CONDITION_BYTES_MAX;
use borough_query::Expression;
use serde_json::Value;

use super::catalog::Column;
use super::expression::Sql;
use super::propose::DOUBLE_DIGITS;
use super::table::{Table, list};

/// A limit on a length becomes a pattern with as many wildcards.
const LENGTH_MAX: usize = 255;
/// The most leading spaces that a value can have and still count as `trim(x) <> ''`.
const SPACES_MAX: usize = 16;
/// A `real` holds every integer below this.
const REAL_INTEGERS: u64 = 10_000_000;
/// Each comparison, its opposite, and its form with the operands exchanged.
const COMPARISONS: [(&str, &str, &str); 6] = [
    ("=", "<>", "="),
    ("<>", "=", "<>"),
    ("<", ">=", ">"),
    ("<=", ">", ">="),
    (">", "<=", "<"),
    (">=", "<", "<="),
];

#[derive(Clone, Copy, PartialEq)]
pub enum Usage {
    Check,
    Index,
}

/// How a column's values compare in its documents.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Integer,
    Decimal,
    Real,
    Double,
    Boolean,
    Time,
    /// It has no order, because that depends on its collation.
    Text,
    /// An enum or a UUID.
    Label,
    Other,
}

#[derive(PartialEq)]
enum Term {
    Test(String),
    /// By `AND` or `OR`.
    Joined(&'static str, Vec<Term>),
}

/// A test of one field, and whether it holds for null.
type Test = (Term, bool);

struct Field<'a> {
    column: &'a Column,
    path: String,
    kind: Kind,
}

pub struct Translator<'a> {
    pub table: &'a Table,
    /// The columns whose text Borough would compare differently.
    pub foreign_text: &'a [String],
    pub usage: Usage,
    /// How an index's condition is narrower than its predicate. A check is translated exactly or not at all.
    pub caveats: Vec<String>,
}

impl<'a> Translator<'a> {
    pub fn condition(&mut self, sql: &str) -> Option<String> {
        checked(self.term(&Sql::parse(sql)?, false)?.to_string())
    }

    fn term(&mut self, sql: &Sql, negate: bool) -> Option<Term> {
        let Sql::Apply(operator, operands) = sql else {
            let field = self.field(sql).filter(|field| field.kind == Kind::Boolean)?;
            return Some(self.with_null(&field, (field.test("=", !negate), false)));
        };
        match (*operator, operands.as_slice()) {
            ("NOT", [inner]) => self.term(inner, !negate),
            ("AND" | "OR", parts) => {
                let parts: Option<Vec<_>> = parts.iter().map(|part| self.term(part, negate)).collect();
                Some(join(if (*operator == "AND") == negate { "OR" } else { "AND" }, parts?))
            }
            (test, [operand]) if test.starts_with("IS ") => {
                let field = self.field(operand)?;
                let (value, applies) = match test.rsplit(' ').next()? {
                    // A composite value is null if its members are.
                    "NULL" => ("null", field.column.tells_null() && field.column.category != 'C'),
                    "TRUE" => ("true", field.kind == Kind::Boolean),
                    _ => ("false", field.kind == Kind::Boolean),
                };
                applies.then(|| field.test(if test.contains("NOT") == negate { "=" } else { "!=" }, value))
            }
            (operator, [left, right]) => {
                let Some(&(_, _, mirrored)) = COMPARISONS.iter().find(|(known, ..)| *known == operator)
                else {
                    let field = self.field(left)?;
                    let test = self.matches(&field, operator, right, negate)?;
                    return Some(self.with_null(&field, test));
                };
                self.comparison(left, operator, right, negate)
                    .or_else(|| self.comparison(right, mirrored, left, negate))
            }
            _ => None,
        }
    }

    fn comparison(&mut self, left: &Sql, operator: &str, right: &Sql, negate: bool) -> Option<Term> {
        let &(same, opposite, _) = COMPARISONS.iter().find(|(known, ..)| *known == operator)?;
        let operator = if negate { opposite } else { same };
        let (length, trimmed) = (left.argument_of("length"), left.argument_of("trim"));
        let field = self.field(length.or(trimmed).unwrap_or(left))?;
        let test = if length.is_some() {
            let Sql::Constant(count) = right else { return None };
            field.has_length(operator, count.parse().ok()?)?
        } else if trimmed.is_some() {
            let is_filled = field.kind == Kind::Text && operator == "<>" && field.constant(right)?.is_empty();
            if !is_filled || self.usage == Usage::Check {
                return None;
            }
            self.caveats.push(format!(
                "it leaves out a {} that starts with over {SPACES_MAX} spaces, or with spaces and a control character",
                field.path
            ));
            // `!` follows the space, so text of only spaces sorts before this, however long it is.
            let printable = field.test(">=", format!("\"{}!\"", " ".repeat(SPACES_MAX)));
            let control = join("AND", [field.test(">", r#""""#), field.test("<", r#"" ""#)]);
            (join("OR", [printable, control]), false)
        } else {
            field.compare(operator, right)?
        };
        Some(self.with_null(&field, test))
    }

    /// Lists and patterns.
    fn matches(&mut self, field: &Field<'_>, operator: &str, right: &Sql, negate: bool) -> Option<Test> {
        match operator {
            "= ANY" | "<> ALL" if field.kind != Kind::Time => {
                let array = match right {
                    Sql::Cast(array, kind) if kind == "text[]" && field.kind == Kind::Text => array.as_ref(),
                    other => other,
                };
                let Sql::Apply("ARRAY", elements) = array else { return None };
                let values: Option<Vec<_>> = elements.iter().map(|element| field.value(element)).collect();
                let values = format!("({})", list(values?.into_iter()));
                let is_outside = (operator == "= ANY") == negate;
                Some((field.test(if is_outside { "NOT IN" } else { "IN" }, values), is_outside))
            }
            "~~" | "!~~" => field.like(field.constant(right)?, (operator == "~~") == negate),
            // Such as `token !~ '^[0-9 ]*$'`. No condition says that, but a value with a letter is one of those.
            "!~" if self.usage == Usage::Index && !negate && field.kind == Kind::Text => {
                let class = field.constant(right)?.strip_prefix("^[")?.strip_suffix("]*$")?;
                if class.bytes().any(|byte| byte > b'9') {
                    return None;
                }
                self.caveats.push(format!("it leaves out a {} without a letter from A to Z", field.path));
                let letters = ('a'..='z').map(|letter| field.test("ILIKE", format!("\"%{letter}%\"")));
                Some((join("OR", letters), false))
            }
            _ => None,
        }
    }

    fn with_null(&self, field: &Field<'_>, (term, holds_for_null): Test) -> Term {
        // What holds for null also holds for a value of another type, which PostgreSQL converts before it checks.
        let (term, holds_for_null) = match field.has_type() {
            Some(has_type) if holds_for_null && self.usage == Usage::Check => {
                (join("AND", [has_type, term]), false)
            }
            Some(_) | None => (term, holds_for_null),
        };
        // A document can leave its key's columns out, which must not get it past a check.
        let is_key = self.table.mapping.key.contains(&field.column.name);
        let must_hold = self.usage == Usage::Check && !is_key;
        if holds_for_null == must_hold || (field.column.required && !is_key) {
            term
        } else if must_hold {
            join("OR", [field.test("=", "null"), term])
        } else {
            join("AND", [field.test("!=", "null"), term])
        }
    }

    /// A column, under casts that change no value.
    fn field(&self, sql: &Sql) -> Option<Field<'a>> {
        let table: &'a Table = self.table;
        match sql {
            Sql::Column(name) => {
                let column = table.shape.column(name).ok()?;
                Some(Field { column, path: path(table.mapping.field(name)), kind: self.kind(column) })
            }
            Sql::Cast(inner, to) => self.field(inner).filter(|field| {
                *to == field.column.kind
                    || matches!(
                        (field.kind, to.as_str()),
                        (Kind::Text, "text") | (Kind::Integer, "bigint" | "numeric")
                    )
            }),
            Sql::Constant(_) | Sql::Apply(..) => None,
        }
    }

    fn kind(&self, column: &Column) -> Kind {
        let mapping = &self.table.mapping;
        match column.kind.as_str() {
            _ if self.foreign_text.contains(&column.name) => Kind::Other,
            "text" | "character varying" => Kind::Text,
            kind if kind == "uuid" || column.category == 'E' => Kind::Label,
            _ if mapping.strings.contains(&column.name) || mapping.is_text_id(column) => Kind::Other,
            _ if column.is_integer() => Kind::Integer,
            kind if kind == "date" || column.is_timestamp() => Kind::Time,
            "numeric" => Kind::Decimal,
            "real" => Kind::Real,
            "double precision" => Kind::Double,
            "boolean" => Kind::Boolean,
            _ => Kind::Other,
        }
    }
}

impl Field<'_> {
    fn test(&self, operator: &str, value: impl fmt::Display) -> Term {
        Term::Test(format!("{} {operator} {value}", self.path))
    }

    /// Whether it has the JSON type that the migration gives it.
    fn has_type(&self) -> Option<Term> {
        Some(match self.kind {
            Kind::Integer => self.test("IS", "NUMBER"),
            Kind::Decimal | Kind::Real | Kind::Double => join(
                "OR",
                [self.test("IS", "NUMBER"), self.test("IN", r#"("-Infinity", "Infinity", "NaN")"#)],
            ),
            Kind::Boolean => self.test("IS", "BOOLEAN"),
            Kind::Time | Kind::Text | Kind::Label => self.test("IS", "STRING"),
            Kind::Other => return None,
        })
    }

    fn compare(&self, operator: &str, right: &Sql) -> Option<Test> {
        let value = self.value(right)?;
        match operator {
            "=" => return Some((self.test("=", value), false)),
            "<>" if self.kind == Kind::Boolean => return Some((self.test("=", value == "false"), false)),
            "<>" => return Some((self.test("!=", value), true)),
            _ => {}
        }
        // The values at both ends are stored as strings. Among the times, those include years BC and after 9999.
        let ends: &[(&str, &str)] = match (self.kind, operator.starts_with('>')) {
            (Kind::Integer, _) => &[],
            (Kind::Decimal | Kind::Real | Kind::Double, true) => &[("IN", r#"("Infinity", "NaN")"#)],
            (Kind::Decimal | Kind::Real | Kind::Double, false) => &[("=", r#""-Infinity""#)],
            (Kind::Time, _) if value.starts_with('"') => return None,
            (Kind::Time, true) => &[("=", r#""infinity""#), ("LIKE", r#""_____%-__-__%""#)],
            (Kind::Time, false) => &[("=", r#""-infinity""#), ("LIKE", r#""% BC""#)],
            (Kind::Boolean | Kind::Text | Kind::Label | Kind::Other, _) => return None,
        };
        let ends = ends.iter().map(|(operator, value)| self.test(operator, value));
        Some((join("OR", std::iter::once(self.test(operator, value)).chain(ends)), false))
    }

    fn has_length(&self, operator: &str, count: usize) -> Option<Test> {
        let wildcards = (count <= LENGTH_MAX).then(|| "_".repeat(count))?;
        let pattern = match operator {
            "=" | "<>" => wildcards,
            ">=" | "<" => wildcards + "%",
            _ => wildcards + "_%",
        };
        self.like(&pattern, operator.starts_with('<'))
    }

    fn like(&self, pattern: &str, negate: bool) -> Option<Test> {
        let operator = if negate { "NOT LIKE" } else { "LIKE" };
        (self.kind == Kind::Text).then(|| (self.test(operator, Value::from(pattern)), negate))
    }

    /// A constant, as a condition spells it.
    fn value(&self, sql: &Sql) -> Option<String> {
        let text = self.constant(sql)?;
        let is_exact = match self.kind {
            Kind::Time if !text.ends_with("infinity") => {
                return Some(format!("TIMESTAMP {}", Value::from(text)));
            }
            Kind::Time | Kind::Text | Kind::Label => return Some(Value::from(text).to_string()),
            Kind::Integer | Kind::Decimal | Kind::Boolean => true,
            // A document has the shortest digits that identify a float. They compare like it only with such constants.
            Kind::Real => text.parse::<i64>().is_ok_and(|number| number.unsigned_abs() < REAL_INTEGERS),
            Kind::Double => text.bytes().filter(u8::is_ascii_digit).count() <= DOUBLE_DIGITS,
            Kind::Other => false,
        };
        is_exact.then(|| text.to_owned())
    }

    /// The text of a constant, under casts that neither round it nor depend on the time zone.
    fn constant<'s>(&self, sql: &'s Sql) -> Option<&'s str> {
        let is_number = matches!(self.kind, Kind::Integer | Kind::Decimal | Kind::Real | Kind::Double);
        match sql {
            Sql::Constant(text) => Some(text.as_str()),
            Sql::Cast(inner, to) => self.constant(inner).filter(|text| match to.as_str() {
                "smallint" | "integer" | "bigint" => is_number && text.parse::<i64>().is_ok(),
                "numeric" => is_number,
                "double precision" => matches!(self.kind, Kind::Real | Kind::Double),
                "text" | "character varying" => self.kind == Kind::Text,
                other => other == self.column.kind,
            }),
            Sql::Column(_) | Sql::Apply(..) => None,
        }
    }
}

/// The condition, if Borough accepts it.
pub fn checked(text: String) -> Option<String> {
    (text.len() <= CONDITION_BYTES_MAX && Expression::parse(&text).is_ok()).then_some(text)
}

/// A top-level field, as a condition spells it.
pub fn path(field: &str) -> String {
    let is_word = field.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if is_word && !field.eq_ignore_ascii_case("not") {
        field.to_owned()
    } else {
        format!(".[{}]", Value::from(field))
    }
}

/// Flattens the parts, and leaves out repeated ones.
fn join(word: &'static str, parts: impl IntoIterator<Item = Term>) -> Term {
    let mut terms = Vec::new();
    for part in parts {
        let inner = match part {
            Term::Joined(own, inner) if own == word => inner,
            other => vec![other],
        };
        for term in inner {
            if !terms.contains(&term) {
                terms.push(term);
            }
        }
    }
    <[Term; 1]>::try_from(terms).map_or_else(|terms| Term::Joined(word, terms), |[only]| only)
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Test(text) => f.write_str(text),
            Self::Joined(word, terms) => {
                let texts = terms.iter().map(|term| match term {
                    Self::Test(text) => text.clone(),
                    Self::Joined(..) => format!("({term})"),
                });
                f.write_str(&texts.collect::<Vec<_>>().join(&format!(" {word} ")))
            }
        }
    }
}
