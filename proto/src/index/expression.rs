//! Conditions on a document's fields: the `filter` of a query and the `if` of a write.
//!
//! Apply tests conditions from their text, so the meaning of one that parses changes only with the data format (I5).
//! Logic has two values, a missing field is null, and a comparison across types is false.

use std::borrow::Cow;
use std::cell::OnceCell;

use super::Invalid;
use super::filter::{Operator, Parser};
use super::path;
use super::row::{self, Source};
use super::value::Value;
use crate::decimal::Decimal;
use crate::format;
use crate::limits::{EXPRESSION_BYTES_MAX, EXPRESSION_COMPARISONS_MAX, EXPRESSION_DEPTH_MAX, IN_VALUES_MAX};

/// A parsed condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expression {
    pub(super) root: Node,
    /// Each field once, so that a document is searched for it once.
    pub(super) fields: Vec<Field>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Field {
    pub path: String,
    ignore_case: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Node {
    All(Vec<Node>),
    Any(Vec<Node>),
    Not(Box<Node>),
    /// Of the field at this position.
    Test(usize, Test),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Test {
    Compare(Operator, Value<'static>),
    /// Sorted.
    In(Vec<Value<'static>>),
    Has(Value<'static>),
}

impl Expression {
    /// # Errors
    /// Gives the position of a syntax error, or the limit that is exceeded. Its `field` is `filter`.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let parser = Parser::bounded("filter", text, EXPRESSION_BYTES_MAX)?;
        let mut grammar = Grammar { parser, fields: Vec::new(), comparisons: 0 };
        let root = grammar.any(0)?;
        if !grammar.parser.rest.is_empty() {
            return Err(grammar.parser.expected("AND, OR or the end"));
        }
        Ok(Self { root, fields: grammar.fields })
    }

    /// Whether it holds for this JSON object.
    pub fn matches(&self, document: &[u8]) -> bool {
        self.matches_stored(Source { id: "", sort: None, flags: 0, body: document })
    }

    /// Whether it holds for the document as callers see it, with the `id` and `sort` that a read adds.
    pub fn matches_stored(&self, document: Source<'_>) -> bool {
        self.matches_in_format(document, format::CURRENT)
    }

    /// The same for a shard in this data format. Below 4, a number that no index could hold passes no test.
    pub fn matches_in_format(&self, document: Source<'_>, format: u32) -> bool {
        let paths: Vec<_> = self.fields.iter().map(|field| field.path.as_str()).collect();
        let stored = self.fields.iter().zip(path::find_all(document.body, &paths));
        let found: Vec<_> =
            stored.map(|(field, stored)| Found::new(field, document, stored, format)).collect();
        self.root.holds(&found)
    }

    /// `earlier AND path TEST`.
    pub(super) fn and(earlier: Option<Self>, path: &str, test: Test) -> Self {
        let Self { root, mut fields } =
            earlier.unwrap_or(Self { root: Node::All(Vec::new()), fields: Vec::new() });
        let test = Node::Test(fields.len(), test);
        fields.push(Field { path: path.to_owned(), ignore_case: false });
        Self { root: Node::All(vec![root, test]), fields }
    }

    /// Treats A-Z as a-z in these fields, as their indexes do.
    #[must_use]
    pub fn ignoring_case(mut self, paths: &[String]) -> Self {
        for field in &mut self.fields {
            field.ignore_case = paths.contains(&field.path);
        }
        self.root.fold(&self.fields);
        self
    }
}

/// What a document has in one field, decoded on first use.
struct Found<'a> {
    field: &'a Field,
    document: Source<'a>,
    stored: path::Found<'a>,
    format: u32,
    value: OnceCell<Option<Value<'a>>>,
    /// Sorted.
    elements: OnceCell<Vec<Value<'a>>>,
}

impl<'a> Found<'a> {
    fn new(field: &'a Field, document: Source<'a>, stored: path::Found<'a>, format: u32) -> Self {
        Self { field, document, stored, format, value: OnceCell::new(), elements: OnceCell::new() }
    }

    fn long_number(&self, json: &str) -> Option<Value<'a>> {
        Decimal::parse_to_compare(json).filter(|_| self.format >= format::V4).map(Value::Number)
    }

    fn folded(&self, mut value: Value<'a>) -> Value<'a> {
        if self.field.ignore_case {
            fold(&mut value);
        }
        value
    }

    fn value(&self) -> Option<&Value<'a>> {
        let find = || match (self.document.value_from(&self.field.path, || self.stored), self.stored) {
            (Some(value), _) => Some(self.folded(value)),
            (None, path::Found::Value(json)) => self.long_number(json),
            (None, path::Found::Nothing | path::Found::NoObject) => None,
        };
        self.value.get_or_init(find).as_ref()
    }

    fn elements(&self) -> &[Value<'a>] {
        self.elements.get_or_init(|| {
            let all = row::array_elements(self.stored).unwrap_or_default();
            let decode = |json| Value::from_json(json).or_else(|| self.long_number(json));
            let mut values: Vec<_> =
                all.into_iter().filter_map(decode).map(|value| self.folded(value)).collect();
            values.sort_unstable();
            values
        })
    }

    fn passes(&self, test: &Test) -> bool {
        match test {
            Test::Has(element) => contains(self.elements(), element),
            Test::In(values) => self.value().is_some_and(|own| contains(values, own)),
            Test::Compare(operator, value) => self.value().is_some_and(|own| compares(own, *operator, value)),
        }
    }
}

fn contains<'a>(sorted: &[Value<'a>], value: &Value<'a>) -> bool {
    sorted.binary_search(value).is_ok()
}

fn compares<'a>(own: &Value<'a>, operator: Operator, value: &Value<'a>) -> bool {
    own.kind() == value.kind() && operator.holds(own.cmp(value))
}

fn fold(value: &mut Value<'_>) {
    if let Value::Text(text) = value {
        text.to_mut().make_ascii_lowercase();
    }
}

impl Node {
    fn holds(&self, found: &[Found<'_>]) -> bool {
        match self {
            Self::All(nodes) => nodes.iter().all(|node| node.holds(found)),
            Self::Any(nodes) => nodes.iter().any(|node| node.holds(found)),
            Self::Not(node) => !node.holds(found),
            Self::Test(field, test) => found.get(*field).is_some_and(|found| found.passes(test)),
        }
    }

    fn fold(&mut self, fields: &[Field]) {
        match self {
            Self::All(nodes) | Self::Any(nodes) => nodes.iter_mut().for_each(|node| node.fold(fields)),
            Self::Not(node) => node.fold(fields),
            Self::Test(field, _) if !fields.get(*field).is_some_and(|field| field.ignore_case) => {}
            Self::Test(_, Test::Compare(_, value) | Test::Has(value)) => fold(value),
            Self::Test(_, Test::In(values)) => {
                values.iter_mut().for_each(fold);
                values.sort_unstable();
            }
        }
    }

    fn negated_if(self, negate: bool) -> Self {
        if negate { Self::Not(Box::new(self)) } else { self }
    }
}

/// Recursive descent. `NOT`, `IN` and `:` can be part of field names, and are operators only where no field is meant.
struct Grammar<'a> {
    parser: Parser<'a>,
    fields: Vec<Field>,
    comparisons: usize,
}

impl<'a> Grammar<'a> {
    fn any(&mut self, depth: usize) -> Result<Node, Invalid> {
        self.joined("OR", Self::all, Node::Any, depth)
    }

    fn all(&mut self, depth: usize) -> Result<Node, Invalid> {
        self.joined("AND", Self::term, Node::All, depth)
    }

    fn joined(
        &mut self,
        keyword: &str,
        part: fn(&mut Self, usize) -> Result<Node, Invalid>,
        join: fn(Vec<Node>) -> Node,
        depth: usize,
    ) -> Result<Node, Invalid> {
        let mut nodes = vec![part(self, depth)?];
        while self.parser.keyword(keyword) {
            nodes.push(part(self, depth)?);
        }
        Ok(<[Node; 1]>::try_from(nodes).map_or_else(join, |[only]| only))
    }

    fn term(&mut self, depth: usize) -> Result<Node, Invalid> {
        if depth > EXPRESSION_DEPTH_MAX {
            return Err(too_many("levels of parentheses and NOT", EXPRESSION_DEPTH_MAX));
        }
        if self.parser.skip("(") {
            let node = self.any(depth + 1)?;
            return if self.parser.skip(")") { Ok(node) } else { Err(self.parser.expected("AND, OR or )")) };
        }
        if !self.is_at_whole_field() && self.parser.keyword("NOT") {
            return Ok(self.term(depth + 1)?.negated_if(true));
        }
        self.comparison()
    }

    /// Whether an operator follows the next word.
    fn is_at_whole_field(&self) -> bool {
        let mut ahead = self.parser;
        ahead.skip(self.parser.token());
        ahead.rest.starts_with(['=', '<', '>', '!', ':']) || list_start(&mut ahead).is_some()
    }

    fn comparison(&mut self) -> Result<Node, Invalid> {
        self.comparisons += 1;
        if self.comparisons > EXPRESSION_COMPARISONS_MAX {
            return Err(too_many("comparisons", EXPRESSION_COMPARISONS_MAX));
        }
        let field = self.field()?;
        let (test, negate) = if self.parser.skip(":") {
            if self.parser.token() == "null" {
                return Err(self.parser.expected("an element other than null"));
            }
            (Test::Has(self.value(Operator::Equal)?), false)
        } else if self.parser.skip("!=") {
            (Test::Compare(Operator::Equal, self.value(Operator::Equal)?), true)
        } else if let Some(negate) = list_start(&mut self.parser) {
            (Test::In(self.list()?), negate)
        } else {
            let operator = self.parser.operator();
            let operator =
                operator.ok_or_else(|| self.parser.expected("one of =, !=, <, <=, >, >=, : and IN ("))?;
            (Test::Compare(operator, self.value(operator)?), false)
        };
        Ok(Node::Test(field, test).negated_if(negate))
    }

    /// Returns its position in `fields`.
    fn field(&mut self) -> Result<usize, Invalid> {
        let word = self.parser.token();
        let path: Cow<'a, str> = match word.rsplit_once(':') {
            Some((path, _)) if !word.starts_with('"') && !self.is_at_whole_field() => {
                path::validate(path, "filter")?;
                self.parser.skip(path);
                path.into()
            }
            _ => self.parser.field()?,
        };
        Ok(self.fields.iter().position(|field| field.path == path).unwrap_or_else(|| {
            self.fields.push(Field { path: path.into_owned(), ignore_case: false });
            self.fields.len() - 1
        }))
    }

    fn value(&mut self, operator: Operator) -> Result<Value<'static>, Invalid> {
        self.parser.value(operator).map(Value::into_owned)
    }

    fn list(&mut self) -> Result<Vec<Value<'static>>, Invalid> {
        let mut values = Vec::new();
        while !self.parser.skip(")") {
            if !values.is_empty() && !self.parser.skip(",") {
                return Err(self.parser.expected("a comma or )"));
            }
            if values.len() == IN_VALUES_MAX {
                return Err(too_many("values after one IN", IN_VALUES_MAX));
            }
            values.push(self.value(Operator::Equal)?);
        }
        values.sort_unstable();
        Ok(values)
    }
}

/// Consumes `IN (` or `NOT IN (`, and says whether it was the latter.
fn list_start(parser: &mut Parser<'_>) -> Option<bool> {
    let mut ahead = *parser;
    let negate = ahead.keyword("NOT");
    (ahead.keyword("IN") && ahead.skip("(")).then(|| {
        *parser = ahead;
        negate
    })
}

fn too_many(what: &str, limit: usize) -> Invalid {
    Invalid::new("filter", format!("has too many {what}; the limit is {limit}")).limit(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &[u8] =
        br#"{"a":1, "s":"Xy", "t":true, "z":null, "o":{"b":2.50}, "tags":["rust", 5, null, {}],
        "og:title":"x", "og:tags":[1], "not":"y", "in":3, "or":4, "two words":[true]}"#;

    #[test]
    fn conditions_mean_what_the_manual_says() {
        let holding = r#"a = 1.0; a != 2; missing != 1; a != "1"; z = null; missing = null; o != null; o.b >= 2.5; s < "x"
            a IN (3, 1); missing IN (1, null); a NOT IN (); NOT a IN (2); tags:"rust"; tags : 5; tags:5e0; "two words":true
            a = 1 OR a = 2 AND t = false; NOT a = 2 AND NOT(NOT (t = true)); (a=2 or a=1)and(t=true)
            og:title="x"; og:title IN ("x"); og:tags:1; not="y"; not IN ("y"); NOT in = 4; in in (3); or = 5 OR or = 4"#;
        let failing = r#"a = "1"; a > "0"; a < true; missing < 1; o = null; tags = "rust"; a:1; tags:"5"; a IN (); s = "xy"
            (a = 1 OR a = 2) AND t = false; NOT a = 1 AND t = true; z != null; a.b = 1"#;
        for (list, expected) in [(holding, true), (failing, false)] {
            for text in list.split([';', '\n']) {
                assert_eq!(Expression::parse(text).unwrap().matches(DOCUMENT), expected, "{text}");
            }
        }
        let folded = Expression::parse(r#"s IN ("Z", "xY") AND tags:"RUST" AND not != "Y""#).unwrap();
        assert!(folded.ignoring_case(&["s".to_owned(), "tags".to_owned()]).matches(DOCUMENT));
    }

    #[test]
    fn stored_numbers_of_any_length_compare_exactly_from_format_4() {
        for (number, text) in [
            ("26.339999999999999857891452847979962825775146484375", "n > 20 AND n < 26.34 AND n != 26.34"),
            ("-1.00000000000000000000000000000000000000000000000001", "n < -1 AND n > -1.0000001"),
            ("1e-99999", "n > 0 AND n < 1e-32769"),
            ("-1e-99999999999999999999", "n < 0 AND n > -1e-32769"),
            ("1e99999", "n > 9e32766"),
            ("0e99999999999999999999", "n IN (0)"),
            ("[0e99999999999999999999]", "n:0"),
        ] {
            let (body, condition) = (format!(r#"{{"n":{number}}}"#), Expression::parse(text).unwrap());
            let document = Source { id: "", sort: None, flags: 0, body: body.as_bytes() };
            assert!(condition.matches_stored(document), "{number}: {text}");
            assert!(!condition.matches_in_format(document, format::V3), "{number}: {text}");
        }
    }

    #[test]
    fn refusals_name_the_place_or_the_limit() {
        let list = |count| format!("a IN ({})", vec!["1"; count].join(","));
        assert!(Expression::parse(&list(IN_VALUES_MAX)).is_ok());
        for (text, limit) in [
            (list(IN_VALUES_MAX + 1), IN_VALUES_MAX),
            ("(".repeat(60_000), EXPRESSION_DEPTH_MAX),
            ("NOT ".repeat(10_000), EXPRESSION_DEPTH_MAX),
            ("a=1 OR ".repeat(100), EXPRESSION_COMPARISONS_MAX),
            (" ".repeat(EXPRESSION_BYTES_MAX + 1), EXPRESSION_BYTES_MAX),
        ] {
            assert_eq!(Expression::parse(&text).unwrap_err().limit, Some(limit));
        }
        for (text, cause) in [
            ("", "a field name at character 1"),
            ("(a = 1", "AND, OR or ) at character 7"),
            ("a = 1)", "the end at character 6"),
            ("a IN (1 2)", "a comma"),
            ("a IN (1,)", "double quotes"),
            ("tags:rust", "double quotes"),
            ("tags:null", "other than null"),
            ("a < null", "has an order"),
            ("a ~ 1", "one of ="),
        ] {
            let detail = Expression::parse(text).unwrap_err().detail;
            assert!(detail.contains(cause), "{text}: {detail}");
        }
    }
}
