//! Conditions, orders and the page tokens of queries. The input has four lines: `filter`, `orderBy`, a document and a token.
//!
//! The planned ranges hold the row of every match, and a token continues only the query that it came from.
//! The second line also serves as a pattern, and the fourth as the text to match.

use std::iter::successors;

use borough_proto::rest::http_api::{IndexDefinition, IndexField, QueryRequest};
use borough_proto::{ClusterMap, wire};
use borough_query::Expression;
use borough_query::index::row::{Source, rows};
use borough_query::planner::search::{Search, Selection, UrlQuery};
use serde_json::json;

/// # Panics
/// When a plan or a token is wrong.
pub fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.splitn(4, '\n');
    let [filter, order_by, document, token] = std::array::from_fn(|_| lines.next().unwrap_or_default());
    check_expression(filter, order_by, document);
    check_pattern(order_by, token);
    check_token(filter, order_by, token);
}

/// A token is read back, and a changed one is refused.
fn check_token(filter: &str, order_by: &str, rank: &str) {
    let plan = |page_token: Option<&str>| {
        let url = UrlQuery { filter, order_by, page_token, ..Default::default() };
        url.plan(&map(), &wire::CollectionInfo::default(), None)
    };
    let Ok(first) = plan(None) else { return };
    let issued = first.token(rank.as_bytes());
    let next = plan(Some(&issued)).unwrap_or_else(|problem| panic!("{}", problem.detail));
    assert_eq!(next.after.as_deref(), Some(rank.as_bytes()), "a token is read back");
    assert!(rank.is_empty() || plan(Some(&(issued + rank))).is_err(), "a changed token is accepted");
}

/// Any condition can be negated, and a selection finds every match.
fn check_expression(filter: &str, order_by: &str, document: &str) {
    let Ok(expression) = Expression::parse(filter) else { return };
    let matches = expression.matches(document.as_bytes());
    if let Ok(negated) = Expression::parse(&format!("NOT ({filter})")) {
        assert_ne!(negated.matches(document.as_bytes()), matches);
        assert!(negated.format() == expression.format() && !negated.implies(&expression));
    }
    if let Ok(narrower) = Expression::parse(&format!("other = 1 AND ({filter})")) {
        assert!(narrower.implies(&expression), "a term is not implied");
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
