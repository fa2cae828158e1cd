//! Parses conditions by recursive descent.
//!
//! Keywords and `:` can be part of field names, and are operators only where no field is meant.

use std::borrow::Cow;

use borough_proto::cluster::format::Feature;
use borough_proto::data::time::Time;
use borough_proto::limits::{
    EXPRESSION_BYTES_MAX, EXPRESSION_COMPARISONS_MAX, EXPRESSION_DEPTH_MAX, IN_VALUES_MAX, WORD_FIELDS_MAX,
};
use borough_proto::wire::FieldKind;

use super::{Expression, Field, Node, Test, Type, WordSearch};
use crate::Invalid;
use crate::index::value::Value;
use crate::language::filter::{Operator, Parser, canonical};
use crate::language::like::Pattern;
use crate::language::{path, spelling, words};
use crate::planner::arrays;

const TYPES: [(&str, Type); 6] = [
    ("NUMBER", Type::Number),
    ("STRING", Type::String),
    ("BOOLEAN", Type::Boolean),
    ("ARRAY", Type::Array),
    ("OBJECT", Type::Object),
    ("TIMESTAMP", Type::Timestamp),
];

pub(super) fn parse(text: &str) -> Result<Expression, Invalid> {
    let mut grammar = Grammar::new(text, &[])?;
    let root = grammar.any(0)?;
    if !grammar.parser.rest.is_empty() {
        return Err(grammar.parser.misspelled("AND, OR or the end", spelling::of_connective));
    }
    Ok(Expression { root, fields: grammar.fields })
}

/// For each string in these fields that is a time without `TIMESTAMP`, the bytes from there to the end.
pub(super) fn times_as_text(text: &str, paths: &[&str]) -> Vec<usize> {
    let Ok(mut grammar) = Grammar::new(text, paths) else { return Vec::new() };
    grammar.any(0).map(|_| grammar.times_as_text).unwrap_or_default()
}

struct Grammar<'a> {
    parser: Parser<'a>,
    fields: Vec<Field>,
    comparisons: usize,
    /// The paths for [`times_as_text`], and its result.
    times: &'a [&'a str],
    times_as_text: Vec<usize>,
}

impl<'a> Grammar<'a> {
    fn new(text: &'a str, times: &'a [&'a str]) -> Result<Self, Invalid> {
        let parser = Parser::bounded("filter", text, EXPRESSION_BYTES_MAX)?;
        Ok(Self { parser, fields: Vec::new(), comparisons: 0, times, times_as_text: Vec::new() })
    }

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
            return if self.parser.skip(")") {
                Ok(node)
            } else {
                Err(self.parser.misspelled("AND, OR or )", spelling::of_connective))
            };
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
        ahead.rest.starts_with(['=', '<', '>', '!', ':'])
            || list_start(&mut ahead).is_some()
            || pattern_start(&mut ahead).is_some()
            || type_test(&mut ahead).is_some()
    }

    fn comparison(&mut self) -> Result<Node, Invalid> {
        self.comparisons += 1;
        if self.comparisons > EXPRESSION_COMPARISONS_MAX {
            return Err(too_many("comparisons", EXPRESSION_COMPARISONS_MAX));
        }
        // No operator starts with a parenthesis, so a field of this name keeps its meaning.
        if attempt(&mut self.parser, |ahead| (ahead.keyword("WORDS") && ahead.skip("(")).then_some(()))
            .is_some()
        {
            return self.word_search();
        }
        let field = self.field()?;
        if self.parser.skip(":") {
            if self.parser.token() == "null" {
                return Err(self.parser.expected("an element other than null"));
            }
            return self.with_value(field, Operator::Equal, Test::Has);
        }
        if let Some(negate) = list_start(&mut self.parser) {
            return Ok(self.list(field)?.negated_if(negate));
        }
        if let Some((negate, is_folded)) = pattern_start(&mut self.parser) {
            let Some(Value::Text(source)) = Value::from_json(self.parser.token()) else {
                return Err(self.parser.misspelled("a pattern in double quotes", spelling::of_pattern));
            };
            self.parser.skip(self.parser.token());
            let pattern = Box::new(Pattern::parse(&source, is_folded)?);
            return Ok(self.test(field, Test::Like(pattern))?.negated_if(negate));
        }
        if let Some((negate, wanted)) = type_test(&mut self.parser) {
            return Ok(Node::Test(field, Test::Is(wanted)).negated_if(negate));
        }
        if self.parser.keyword("IS") {
            let types = "NUMBER, STRING, BOOLEAN, ARRAY, OBJECT or TIMESTAMP (for a value, write = null, != null, = true or = false)";
            return Err(self.parser.expected(types));
        }
        let negate = self.parser.skip("!=");
        let operator = if negate { Some(Operator::Equal) } else { self.parser.operator() };
        let operator = operator.ok_or_else(|| {
            self.parser
                .misspelled("one of =, !=, <, <=, >, >=, :, IN (, LIKE, ILIKE and IS", spelling::of_operator)
        })?;
        Ok(self.with_value(field, operator, |value| Test::Compare(operator, value))?.negated_if(negate))
    }

    /// What follows `WORDS(`.
    fn word_search(&mut self) -> Result<Node, Invalid> {
        let mut fields = Vec::new();
        loop {
            let written = self.parser.field()?;
            let field = self.position_of(written);
            if !fields.contains(&field) {
                fields.push(field);
            }
            if fields.len() > WORD_FIELDS_MAX {
                return Err(too_many("fields in one WORDS", WORD_FIELDS_MAX));
            }
            if self.parser.skip(")") {
                break;
            }
            if !self.parser.skip(",") {
                return Err(self.parser.expected("a comma or )"));
            }
        }
        if !self.parser.keyword("MATCH") {
            return Err(self.parser.expected("MATCH"));
        }
        let token = self.parser.token();
        let text = words::string(token).ok_or_else(|| self.parser.expected("a text in double quotes"))?;
        self.parser.skip(token);
        Ok(Node::Words(Box::new(WordSearch { fields, query: words::Query::new(&text) })))
    }

    /// Returns its position in `fields`.
    fn field(&mut self) -> Result<usize, Invalid> {
        let word = self.parser.token();
        let written: Cow<'a, str> = match word.rsplit_once(':') {
            Some((path, _)) if !word.starts_with(['"', '.']) && !self.is_at_whole_field() => {
                path::validate(path, "filter")?;
                self.parser.skip(path);
                path.into()
            }
            _ => self.parser.field()?,
        };
        Ok(self.position_of(written))
    }

    fn position_of(&mut self, written: Cow<'_, str>) -> usize {
        let is_extended = path::is_extended(&written);
        let path = canonical(written);
        if let Some((position, known)) =
            self.fields.iter_mut().enumerate().find(|(_, field)| field.path == path)
        {
            known.is_extended |= is_extended;
            return position;
        }
        self.fields.push(Field {
            path: path.into_owned(),
            case: crate::Case::Exact,
            is_extended,
            has_new_time: false,
            id_order: None,
            tokenizer: None,
        });
        self.fields.len() - 1
    }

    /// Reads the value that `test` needs.
    fn with_value(
        &mut self,
        field: usize,
        operator: Operator,
        test: impl FnOnce(Value<'static>) -> Test,
    ) -> Result<Node, Invalid> {
        let test = match self.instant(field, operator)? {
            Some(instant) => Test::Time(Box::new(test(instant))),
            None => test(self.parser.value(operator)?.into_owned()),
        };
        self.test(field, test)
    }

    /// Refuses to compare a path with `[]`, which is an array in every document, with a single value.
    fn test(&self, field: usize, test: Test) -> Result<Node, Invalid> {
        match self.fields.get(field) {
            Some(Field { path, .. }) if path::has_each(path) && test.needs_single_value() => {
                Err(Invalid::new("filter", arrays::explain(path)))
            }
            _ => Ok(Node::Test(field, test)),
        }
    }

    /// `None` unless `TIMESTAMP` comes next.
    fn instant(&mut self, field: usize, operator: Operator) -> Result<Option<Value<'static>>, Invalid> {
        let Some(field) = self.fields.get_mut(field) else { return Ok(None) };
        if !self.parser.keyword("TIMESTAMP") {
            // A key names one document, even if it is spelled like a time.
            let names_key = operator == Operator::Equal && matches!(field.path.as_str(), "id" | "sort");
            if self.times.contains(&field.path.as_str())
                && !names_key
                && matches!(Value::from_json(self.parser.token()), Some(Value::Text(text)) if Time::parse(&text).is_some())
            {
                self.times_as_text.push(self.parser.rest.len());
            }
            return Ok(None);
        }
        let token = self.parser.token();
        let text = Value::from_json(token).filter(|value| *value != Value::Null);
        let read = |format| text.clone()?.indexed_in_format(FieldKind::Timestamp, format);
        let older = read(Feature::NumericZones.format_before());
        field.has_new_time |= older.is_none();
        let Some(instant) = older.or_else(|| read(Feature::NumericZones.format())) else {
            return Err(self
                .parser
                .misspelled(r#"a time such as "2026-03-01T09:00:00Z""#, spelling::of_value));
        };
        self.parser.skip(token);
        Ok(Some(instant.into_owned()))
    }

    fn list(&mut self, field: usize) -> Result<Node, Invalid> {
        let (mut values, mut instants) = (Vec::new(), Vec::new());
        while !self.parser.skip(")") {
            let count = values.len() + instants.len();
            if count > 0 && !self.parser.skip(",") {
                return Err(self.parser.expected("a comma or )"));
            }
            if count == IN_VALUES_MAX {
                return Err(too_many("values after one IN", IN_VALUES_MAX));
            }
            match self.instant(field, Operator::Equal)? {
                Some(instant) => instants.push(instant),
                None => values.push(self.parser.value(Operator::Equal)?.into_owned()),
            }
        }
        let one_of = |mut values: Vec<Value<'static>>| {
            values.sort_unstable();
            Test::In(values)
        };
        let at_one_of = |instants| self.test(field, Test::Time(Box::new(one_of(instants))));
        if instants.is_empty() {
            self.test(field, one_of(values))
        } else if values.iter().all(|value| *value == Value::Null) {
            // As one test, a timestamp index serves it.
            at_one_of([values, instants].concat())
        } else {
            Ok(Node::Any(vec![at_one_of(instants)?, Node::Test(field, one_of(values))]))
        }
    }
}

/// Consumes nothing if `read` fails.
fn attempt<'a, T>(parser: &mut Parser<'a>, read: impl FnOnce(&mut Parser<'a>) -> Option<T>) -> Option<T> {
    let mut ahead = *parser;
    let found = read(&mut ahead)?;
    *parser = ahead;
    Some(found)
}

/// Consumes `IN (` or `NOT IN (`, and says whether it was the latter.
fn list_start(parser: &mut Parser<'_>) -> Option<bool> {
    attempt(parser, |ahead| {
        let negate = ahead.keyword("NOT");
        (ahead.keyword("IN") && ahead.skip("(")).then_some(negate)
    })
}

/// Consumes `[NOT] LIKE` or `[NOT] ILIKE` before a string. Says whether it had `NOT`, and whether it was `ILIKE`.
fn pattern_start(parser: &mut Parser<'_>) -> Option<(bool, bool)> {
    attempt(parser, |ahead| {
        let (negate, is_folded) = (ahead.keyword("NOT"), ahead.keyword("ILIKE"));
        ((is_folded || ahead.keyword("LIKE")) && ahead.rest.starts_with(['"', '\'']))
            .then_some((negate, is_folded))
    })
}

/// Consumes `IS TYPE` or `IS NOT TYPE`, and says whether it was the latter.
fn type_test(parser: &mut Parser<'_>) -> Option<(bool, Type)> {
    attempt(parser, |ahead| {
        let negate = ahead.keyword("IS").then(|| ahead.keyword("NOT"))?;
        TYPES.into_iter().find(|(name, _)| ahead.keyword(name)).map(|(_, wanted)| (negate, wanted))
    })
}

fn too_many(what: &str, limit: usize) -> Invalid {
    Invalid::new("filter", format!("has too many {what}; the limit is {limit}")).limit(limit)
}
