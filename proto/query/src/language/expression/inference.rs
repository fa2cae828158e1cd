//! Whether a condition holds wherever another one does, so that a partial index has all matches of a filter.
//!
//! It reasons about two comparisons of one field at a time. So it can overlook an implication, but never invents one.

use std::cell::Cell;

use borough_proto::wire::FieldKind;

use super::{Expression, Field, Node, Test, Type, compares};
use crate::Case;
use crate::index::value::Value;
use crate::language::filter::Operator;
use crate::language::like::Pattern;

/// Nested `AND` and `OR` could take exponential time (I8).
const STEPS_MAX: u32 = 10_000;

impl Expression {
    /// Like [`Self::implies`], but it also knows that `a = 1` implies `a > 0` and `a != null`. Apply must not use
    /// it, because later versions may infer more (I5).
    pub(crate) fn entails(&self, other: &Self) -> bool {
        let [own, goal] = [self, other].map(|one| Formula::of(&one.root, &one.fields, true));
        !other.has_search()
            && own.zip(goal).is_some_and(|(own, goal)| own.entails(&goal, &Cell::new(STEPS_MAX)))
    }
}

/// A condition with `NOT` only before comparisons, and `OR` in place of `IN`.
enum Formula<'a> {
    All(Vec<Formula<'a>>),
    Any(Vec<Formula<'a>>),
    /// With the result that it must have.
    Atom(Atom<'a>, bool),
}

#[derive(Clone, Copy)]
struct Atom<'a> {
    field: &'a Field,
    is_time: bool,
    kind: Kind<'a>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind<'a> {
    Compare(Operator, &'a Value<'static>),
    Has(&'a Value<'static>),
    Like(&'a Pattern),
    Is(Type),
}

impl<'a> Formula<'a> {
    /// That `node` has this result.
    fn of(node: &'a Node, fields: &'a [Field], result: bool) -> Option<Self> {
        let parts = |nodes: &'a [Node]| -> Option<Vec<Self>> {
            nodes.iter().map(|node| Self::of(node, fields, result)).collect()
        };
        Some(match node {
            Node::All(nodes) => Self::joined(parts(nodes)?, result),
            Node::Any(nodes) => Self::joined(parts(nodes)?, !result),
            Node::Not(inner) => Self::of(inner, fields, !result)?,
            Node::Test(field, test) => Self::of_test(fields.get(*field)?, test, false, result),
            // Nothing follows from it.
            Node::Words(_) => Self::All(Vec::new()),
        })
    }

    fn of_test(field: &'a Field, test: &'a Test, is_time: bool, result: bool) -> Self {
        let atom = |kind: Kind<'a>| {
            let is_time = is_time && !matches!(kind, Kind::Compare(_, Value::Null));
            Self::Atom(Atom { field, is_time, kind }, result)
        };
        match test {
            Test::Compare(operator, value) => atom(Kind::Compare(*operator, value)),
            Test::In(values) => {
                let parts = values.iter().map(|value| atom(Kind::Compare(Operator::Equal, value)));
                Self::joined(parts.collect(), !result)
            }
            Test::Has(value) => atom(Kind::Has(value)),
            Test::Time(inner) => Self::of_test(field, inner, true, result),
            Test::Like(pattern) => atom(Kind::Like(pattern)),
            Test::Is(wanted) => atom(Kind::Is(*wanted)),
        }
    }

    fn joined(parts: Vec<Self>, needs_all: bool) -> Self {
        if needs_all { Self::All(parts) } else { Self::Any(parts) }
    }

    fn entails(&self, goal: &Self, steps: &Cell<u32>) -> bool {
        let Some(left) = steps.get().checked_sub(1) else { return false };
        steps.set(left);
        match (self, goal) {
            (_, Self::All(goals)) => goals.iter().all(|goal| self.entails(goal, steps)),
            (Self::Any(cases), _) => cases.iter().all(|case| case.entails(goal, steps)),
            (Self::All(facts), _) if facts.iter().any(|fact| fact.entails(goal, steps)) => true,
            (_, Self::Any(goals)) => goals.iter().any(|goal| self.entails(goal, steps)),
            (Self::Atom(own, holds), Self::Atom(other, must_hold)) if own.field.path == other.field.path => {
                match (*holds, *must_hold) {
                    (true, true) => own.implies(*other),
                    (true, false) => own.excludes(*other),
                    (false, false) => other.implies(*own),
                    (false, true) => false,
                }
            }
            (Self::All(_) | Self::Atom(..), Self::Atom(..)) => false,
        }
    }
}

impl Atom<'_> {
    /// A key can pass both as a number and as a string.
    fn is_key(self) -> bool {
        matches!(self.field.path.as_str(), "id" | "sort")
    }

    /// Whether it holds for other cases of a text too.
    fn is_folded(self) -> bool {
        self.field.case != Case::Exact
            && match self.kind {
                Kind::Compare(_, value) | Kind::Has(value) => {
                    matches!(value, Value::Text(text) if !text.is_empty())
                }
                Kind::Like(pattern) => pattern.depends_on(self.field.case),
                Kind::Is(_) => false,
            }
    }

    /// Whether both read the field in the same way. The empty string is the least in any case.
    fn is_comparable(self, other: Self) -> bool {
        let is_empty = |one: Self| matches!(one.kind, Kind::Compare(_, Value::Text(text)) if text.is_empty());
        self.is_time == other.is_time
            && (self.is_folded() == other.is_folded() || is_empty(self) || is_empty(other))
    }

    /// The type that the field has wherever it holds. `None` is null.
    fn json_type(self) -> Option<Type> {
        match self.kind {
            Kind::Has(_) => Some(Type::Array),
            _ if self.is_time => Some(Type::String),
            Kind::Compare(_, Value::Null) => None,
            Kind::Compare(_, Value::Boolean(_)) => Some(Type::Boolean),
            Kind::Compare(_, Value::Number(_)) => Some(Type::Number),
            Kind::Compare(_, Value::Text(_)) | Kind::Like(_) | Kind::Is(Type::Timestamp) => {
                Some(Type::String)
            }
            Kind::Is(other) => Some(other),
        }
    }

    /// The result of `other`, if this is an equality that settles it.
    fn decides(self, other: Self) -> Option<bool> {
        let Kind::Compare(Operator::Equal, value) = self.kind else { return None };
        let mut value = value.clone();
        match (self.is_comparable(other), other.is_time) {
            (true, _) => {}
            _ if self.is_time || self.is_folded() => return None,
            (false, true) => value = value.indexed_as(FieldKind::Timestamp).unwrap_or(Value::Null),
            (false, false) => value.fold(other.field.case),
        }
        match (other.kind, &value) {
            (Kind::Compare(operator, bound), _) => Some(compares(&value, operator, bound)),
            (Kind::Like(pattern), Value::Text(text)) if !pattern.is_folded || text.is_empty() => {
                Some(pattern.matches(text))
            }
            (Kind::Has(_) | Kind::Like(_) | Kind::Is(_), _) => None,
        }
    }

    fn implies(self, other: Self) -> bool {
        let is_upper = |operator| matches!(operator, Operator::Less | Operator::AtMost);
        match (self.kind, other.kind) {
            (own, theirs) if own == theirs && self.is_comparable(other) => true,
            _ if self.is_key() => false,
            (own, Kind::Is(Type::Timestamp)) => self.is_time && matches!(own, Kind::Compare(..)),
            (Kind::Like(own), Kind::Like(theirs)) => self.is_comparable(other) && theirs.includes(own),
            (_, Kind::Is(wanted)) => self.json_type() == Some(wanted),
            (Kind::Compare(own, bound), Kind::Compare(theirs, limit))
                if ![own, theirs].contains(&Operator::Equal) =>
            {
                let is_strict = matches!(own, Operator::Less | Operator::Greater);
                self.is_comparable(other)
                    && is_upper(own) == is_upper(theirs)
                    && (compares(bound, theirs, limit) || (is_strict && bound == limit))
            }
            _ => self.decides(other) == Some(true),
        }
    }

    /// Whether they never hold together.
    fn excludes(self, other: Self) -> bool {
        let opposite = |kind| match kind {
            Kind::Compare(Operator::Less, bound) => Some(Kind::Compare(Operator::AtLeast, bound)),
            Kind::Compare(Operator::AtMost, bound) => Some(Kind::Compare(Operator::Greater, bound)),
            Kind::Compare(Operator::Greater, bound) => Some(Kind::Compare(Operator::AtMost, bound)),
            Kind::Compare(Operator::AtLeast, bound) => Some(Kind::Compare(Operator::Less, bound)),
            Kind::Compare(Operator::Equal, _) | Kind::Has(_) | Kind::Like(_) | Kind::Is(_) => None,
        };
        !self.is_key()
            && (self.json_type() != other.json_type()
                || self.decides(other) == Some(false)
                || other.decides(self) == Some(false)
                || opposite(other.kind).is_some_and(|kind| self.implies(Self { kind, ..other })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Expression {
        Expression::parse(text).unwrap()
    }

    #[test]
    fn the_usual_lookups_imply_the_usual_conditions() {
        let cases = r#"a = "x" => a != ""; a = "x" => a != null AND a IS STRING; a IN ("x", "y") => a > ""
            a = "x" => a IN ("x", "y"); a IN (1, 2) => a = 2 OR a = 1; a = 1 OR a = 2 => a NOT IN (3, null)
            a > 5 AND a < 7 => a >= 5 AND a <= 9; a >= 5 => a != 0 AND NOT a < 5; a = true => a != false
            a LIKE "x%" => a != ""; a ILIKE "x" => a != ""; a = "x@y" => a LIKE "%@%"; a:1 => a != null
            a NOT IN (1, 2) => a != 1; NOT (a = 1 OR b = 1) => b != 1; a = 1 => a = 1 OR b = 1
            a LIKE "xy%" => a LIKE "x%"; a LIKE "xy_z" => a LIKE "%y%"
            a > TIMESTAMP "2026-03-02" => a IS TIMESTAMP AND a > TIMESTAMP "2026-03-01" AND a != """#;
        for (filter, condition) in cases.split([';', '\n']).map(|case| case.split_once("=>").unwrap()) {
            assert!(parse(filter).entails(&parse(condition)), "{filter} => {condition}");
        }
        let folded = parse(r#"a = "X""#).ignoring_case(|_| Case::Unicode);
        assert!(folded.entails(&parse(r#"a != "" AND a > "" AND a != null"#)));
    }

    #[test]
    fn no_document_contradicts_an_inference() {
        let literals = r#"null true 1 2 "" "a" "A" "_" "b" "2026-03-01" "2026-03-01T01:00+02""#.split(' ');
        let times = ["TIMESTAMP \"2026-03-01\"", "TIMESTAMP \"2026-02-28T23:00Z\""];
        let operators = ["=", "<", "<=", ">", ">=", ":"];
        let compared =
            literals.clone().chain(times).flat_map(|value| operators.map(|one| format!("{one} {value}")));
        let others = r#"LIKE "a%";LIKE "ab%";LIKE "%b";LIKE "a_";LIKE "A";LIKE "%";ILIKE "a";IS STRING;IS TIMESTAMP;IS ARRAY;IS NUMBER;IN ();IN (1, "a")
            IN (null, TIMESTAMP "2026-03-01")"#;
        let tests = compared.chain(others.split([';', '\n']).map(str::to_owned));
        let texts = tests.flat_map(|test| [format!("f {test}"), format!("NOT f {test}")]);
        let values =
            literals.chain(r#"false 0 1.5 3 "B" "ab" "2026-03-02" {} [1,"A","2026-03-01"] ["a"]"#.split(' '));
        let documents: Vec<_> = values.map(|value| format!(r#"{{"f":{value}}}"#)).collect();
        let matched = |one: &Expression| {
            documents
                .iter()
                .fold(0_u64, |bits, document| (bits << 1) | u64::from(one.matches(document.as_bytes())))
        };
        let conditions: Vec<_> = texts
            .filter_map(|text| Some((Expression::parse(&text).ok()?, text)))
            .map(|(parsed, text)| (matched(&parsed), parsed, text))
            .collect();
        for (_, exact, text) in &conditions {
            for case in [Case::Exact, Case::Ascii, Case::Unicode] {
                let filter = exact.clone().ignoring_case(|_| case);
                let own = matched(&filter);
                for (theirs, condition, other) in &conditions {
                    assert!(
                        own & !theirs == 0 || !filter.entails(condition),
                        "{text} => {other}: {filter:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn deep_conditions_finish() {
        let nested = |name: &str| {
            (0..15).fold(format!("{name} = 0"), |inner, n| {
                format!("({inner} OR {name} = {n}) AND {name}{n} = 1")
            })
        };
        assert!(!parse(&nested("a")).entails(&parse(&nested("b"))));
    }
}
