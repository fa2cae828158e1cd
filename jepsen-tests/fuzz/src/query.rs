//! Conditions, orders and the page tokens of queries. The input has four lines: `filter`, `orderBy`, a document and a token.
//!
//! The planned range holds the document's row exactly if its values match the filter, and no token widens that range.
//! The second line also serves as a pattern, and the fourth as the text to match.

use std::cmp::Ordering;
use std::iter::successors;

use borough_proto::http_api::{IndexDefinition, IndexField, QueryRequest};
use borough_proto::query::Expression;
use borough_proto::query::filter::{Comparison, Criteria, Operand, Operator};
use borough_proto::query::path::{Found, find};
use borough_proto::query::plan::Plan;
use borough_proto::query::row::{Source, row, rows};
use borough_proto::query::search::{Search, Selection};
use borough_proto::query::value::Value;
use borough_proto::{ClusterMap, wire};
use serde_json::json;

/// # Panics
/// When a plan or a token is wrong.
pub fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.splitn(4, '\n');
    let [filter, order_by, document, token] = std::array::from_fn(|_| lines.next().unwrap_or_default());
    check_expression(filter, order_by, document);
    check_pattern(order_by, token);
    let Ok(criteria) = Criteria::parse(filter, order_by, &[]) else { return };
    let Ok(plan) = Plan::new(&map(), &wire::CollectionInfo::default(), None, &criteria) else { return };
    let source = Source { id: "a", sort: None, flags: 0, body: document.as_bytes() };
    if let (Ok(row), false) = (row(&plan.index, source), criteria.comparisons.is_empty()) {
        let position = row.map(|row| [&row.values, token.as_bytes()].concat());
        let expected = criteria.comparisons.iter().all(|comparison| holds(comparison, document));
        assert_eq!(position.is_some_and(|position| contains(&plan, &position)), expected, "{plan:?}");
    }
    for position in [token.as_bytes().to_vec(), [&plan.start, token.as_bytes()].concat()] {
        let (mut next, issued) = (plan.clone(), plan.token(&position));
        assert!(next.resume(&issued).is_ok(), "a token is read back");
        assert!(token.is_empty() || next.resume(&(issued + token)).is_err(), "a changed token is accepted");
        assert!(plan.start <= next.start && next.end <= plan.end && !contains(&next, &position), "{next:?}");
    }
}

/// Any condition can be negated, a plain filter means the same as a condition, and a selection finds every match.
fn check_expression(filter: &str, order_by: &str, document: &str) {
    let plain = Criteria::parse(filter, "", &[]).ok().filter(|criteria| !criteria.is_empty());
    let Ok(expression) = Expression::parse(filter) else {
        assert!(plain.is_none(), "a filter is no condition");
        return;
    };
    let matches = expression.matches(document.as_bytes());
    if let Ok(negated) = Expression::parse(&format!("NOT ({filter})")) {
        assert_ne!(negated.matches(document.as_bytes()), matches);
        assert!(negated.format() == expression.format() && !negated.implies(&expression));
    }
    if let Ok(narrower) = Expression::parse(&format!("other = 1 AND ({filter})")) {
        assert!(narrower.implies(&expression), "a term is not implied");
    }
    if let Some(criteria) = plain {
        assert_eq!(criteria.comparisons.iter().all(|comparison| holds(comparison, document)), matches);
    }
    let mut request = QueryRequest::default();
    (request.filter, request.order_by) = (Some(filter.to_owned()), Some(order_by.to_owned()));
    let planned =
        Search::new(request).and_then(|search| search.plan(&map(), &wire::CollectionInfo::default(), None));
    let Ok(Selection { index: Some(index), scan, select, .. }) = planned else { return };
    let Ok(rows) = rows(&index, Source { id: "a", sort: None, flags: 0, body: document.as_bytes() }) else {
        return;
    };
    let is_read = rows.iter().any(|row| {
        let rest = select.choices.iter().try_fold(row.values(), |rest, choice| {
            choice.values.iter().find_map(|value| rest.strip_prefix(&value[..]))
        });
        rest.is_some_and(|rest| rest >= &scan.start[..] && (scan.end.is_empty() || rest < &scan.end[..]))
    });
    assert!(!is_read || matches || !select.filter.is_empty(), "a row that does not match is not tested");
    assert!(is_read || !matches, "a match is not read");
}

/// `LIKE` agrees with a matcher that tries everything, and `ILIKE` matches at least as much.
fn check_pattern(pattern: &str, text: &str) {
    let document = json!({"s": text}).to_string();
    let test = |operator: &str| {
        Expression::parse(&format!("s {operator} {}", json!(pattern)))
            .map(|like| like.matches(document.as_bytes()))
    };
    let Ok(matches) = test("LIKE") else { return };
    // The ends of the text that can remain after the pattern so far, longest first.
    let (mut rests, mut symbols) = (vec![text], pattern.chars());
    while let Some(symbol) = symbols.next() {
        rests = if symbol == '%' {
            successors(rests.first().copied(), |&rest| rest.strip_prefix(|_: char| true)).collect()
        } else {
            let wanted = if symbol == '\\' { symbols.next() } else { Some(symbol) };
            let fits = |own: char| symbol == '_' || wanted == Some(own);
            rests.into_iter().filter_map(|rest| rest.strip_prefix(fits)).collect()
        };
    }
    assert_eq!(matches, rests.contains(&""));
    assert!(!matches || test("ILIKE") != Ok(false));
}

fn map() -> ClusterMap {
    let (text, number, flag) = (IndexField::string("s"), IndexField::number("n"), IndexField::boolean("o.b"));
    let index = |(id, fields)| wire::IndexInfo {
        id,
        state: wire::IndexState::Ready.into(),
        ..IndexDefinition::new(fields).into()
    };
    let indexes = [
        (1, vec![number.clone()]),
        (2, vec![text, number.clone(), flag]),
        (3, vec![IndexField::string("t").array(), number.descending()]),
        (4, vec![IndexField::timestamp("at").descending()]),
        (5, vec![IndexField::timestamp(".items[].at").array()]),
        (6, vec![IndexField::string(r#".hits["a.b"][0]"#)]),
    ]
    .map(index)
    .to_vec();
    ClusterMap::try_from(wire::ClusterMap { indexes, ..Default::default() })
        .unwrap_or_else(|error| panic!("{error}"))
}

fn contains(plan: &Plan, position: &[u8]) -> bool {
    (plan.start.as_slice()..plan.end.as_slice()).contains(&position)
}

/// Compares values, not their encodings.
fn holds(comparison: &Comparison<'_>, document: &str) -> bool {
    let own = match find(document.as_bytes(), &comparison.field) {
        Found::Value(json) if Value::from_json(json).is_none() => return false,
        Found::Value(json) => Value::from_json(json),
        Found::Nothing | Found::NoObject => None,
    };
    let order = match (&own, &comparison.operand) {
        (None, Operand::Literal(Value::Null)) => Ordering::Equal,
        (Some(Value::Text(own)), Operand::Literal(Value::Text(other))) => own.cmp(other),
        (Some(Value::Number(own)), Operand::Literal(Value::Number(other))) => own.cmp(other),
        (Some(Value::Boolean(own)), Operand::Literal(Value::Boolean(other))) => own.cmp(other),
        _ => return false,
    };
    match comparison.operator {
        Operator::Equal => order.is_eq(),
        Operator::Less => order.is_lt(),
        Operator::AtMost => order.is_le(),
        Operator::Greater => order.is_gt(),
        Operator::AtLeast => order.is_ge(),
    }
}
