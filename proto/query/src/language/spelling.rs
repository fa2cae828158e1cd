//! How conditions spell what SQL, MongoDB and Firestore spell otherwise, for the errors of text that does not parse.
//!
//! Each function takes the text before the place of the error, and the rest.

use borough_proto::data::time::Time;
use serde_json::json;

use crate::index::value::Value;

/// Longer values are not repeated in an error.
const VALUE_BYTES_MAX: usize = 60;

/// Words or symbols, separated by spaces, and what to write in their place.
type Advice = (&'static str, &'static str);

const EXAMPLE: &str = r#"write only the condition, as in age > 18 AND status IN ("new", "paid")"#;
pub(crate) const ORDER: &str = r#"write only fields and directions, as in "price desc, name""#;
const LIST: &str =
    r#"write status IN ("new", "paid") or NOT IN for a list, and tags:"a" for an element of an array"#;
const PATTERN: &str = r#"write a pattern as in name LIKE "Ada%", or with ILIKE to ignore case"#;
const PRESENT: &str =
    "write email != null for a field that has a value, and email = null for one that has none";

const IN_PLACE_OF_FIELD: [Advice; 3] = [
    ("< > =", "repeat the field, as in age >= 18 AND age <= 30"),
    ("!", "write NOT before a condition, or for a boolean, active = false"),
    ("'", "write a field's name without quotes, or in double quotes"),
];

const IN_PLACE_OF_OPERATOR: [Advice; 10] = [
    ("between", "write both bounds, as in age >= 18 AND age <= 30"),
    ("in not-in not_in nin", LIST),
    (
        "array-contains array-contains-any array_contains array_contains_any has @>",
        r#"for an element of an array, write tags:"a", or for several, tags:"a" OR tags:"b""#,
    ),
    (
        "contains includes",
        r#"write tags:"a" for an element of an array, or name LIKE "%a%" for part of a string"#,
    ),
    ("like ilike ~ !~ regexp regex rlike similar matches starts startswith ends endswith", PATTERN),
    ("match @@", r#"to search for words, write WORDS(subject, body) MATCH "text""#),
    ("exists isnull notnull null", PRESENT),
    (
        "(",
        r#"Borough computes no expressions; write name ILIKE "ada" to ignore case, tags:"a" for an element, or bounds such as at >= TIMESTAMP "2026-03-01" for a date"#,
    ),
    ("and or ) && ||", "a field needs a comparison, as in active = true"),
    (",", EXAMPLE),
];

const IN_PLACE_OF_VALUE: [Advice; 11] = [
    ("null none nil undefined", "write null"),
    ("true", "write true"),
    ("false", "write false"),
    (
        "now current_date current_timestamp today getdate date isodate interval to_date to_timestamp",
        r#"compute the time yourself, and write it as in TIMESTAMP "2026-03-01T09:00:00Z""#,
    ),
    ("[ array[ any( all(", LIST),
    ("(", r#"write one value without parentheses, or a list as in status IN ("new", "paid")"#),
    (". +", "write a number as in JSON, such as 0.5"),
    ("/", PATTERN),
    ("*", PRESENT),
    ("? $ : @ %s", "a condition has no placeholders; write the value as JSON"),
    ("select", "a condition has no subqueries; run that query first, and list its values after IN"),
];

const AFTER_COMPARISON: [Advice; 7] = [
    ("::", r#"a condition has no casts; for a time, write TIMESTAMP "2026-03-01""#),
    ("& ,", "write AND between conditions"),
    ("|", "write OR between alternatives"),
    ("order", "put the order into orderBy, as in \"price desc\""),
    ("limit offset", "set pageSize and skip instead"),
    ("group having", "use :aggregate with groupBy instead"),
    (";", "remove the semicolon"),
];

/// What `text` has after its first word or symbol, if that is `word`.
fn after<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    let is_letter = |next: char| next.is_alphanumeric() || matches!(next, '_' | '-');
    let (start, rest) = text.split_at_checked(word.len())?;
    let is_whole = !word.ends_with(char::is_alphabetic) || !rest.starts_with(is_letter);
    (start.eq_ignore_ascii_case(word) && is_whole).then(|| rest.trim_start())
}

fn look_up(table: &[Advice], rest: &str) -> Option<String> {
    let found = table.iter().find(|(words, _)| words.split(' ').any(|word| after(rest, word).is_some()));
    found.map(|(_, advice)| (*advice).to_owned())
}

/// For a whole statement, or a filter in JSON.
pub(crate) fn of_text(text: &str) -> Option<String> {
    let text = text.trim_start();
    let is_statement = ["select", "where", ".where"]
        .into_iter()
        .any(|word| after(text, word).is_some_and(|rest| !rest.starts_with(['=', '<', '>', '!', ':'])));
    (is_statement || ["{", "[{", "$or:", "$and:"].iter().any(|start| text.starts_with(start)))
        .then(|| EXAMPLE.to_owned())
}

pub(crate) fn of_field(_: &str, rest: &str) -> Option<String> {
    // SQL has the element first, as in `'a' = ANY(tags)`.
    let after_value = quoted(rest).and_then(|value| rest.get(value.len() + 2..)).unwrap_or_default();
    let operator = after_value.trim_start_matches([' ', '=']);
    look_up(&[("any in", LIST)], operator).or_else(|| look_up(&IN_PLACE_OF_FIELD, rest))
}

pub(crate) fn of_operator(before: &str, rest: &str) -> Option<String> {
    if after(rest, "not").and_then(|rest| after(rest, "between")).is_some() {
        return Some("write both bounds, as in age < 18 OR age > 30".to_owned());
    }
    // As in `name.startsWith("A")`.
    let method = before.rsplit_once('.').filter(|_| rest.starts_with('('));
    if let Some(advice) = method.and_then(|(_, name)| look_up(&IN_PLACE_OF_OPERATOR, name)) {
        return Some(advice);
    }
    // The end of the text is like that of a parenthesis.
    let rest = if rest.is_empty() { ")" } else { after(rest, "not").unwrap_or(rest) };
    look_up(&IN_PLACE_OF_OPERATOR, rest)
}

pub(crate) fn of_connective(_: &str, rest: &str) -> Option<String> {
    look_up(&AFTER_COMPARISON, rest)
}

pub(crate) fn of_value(before: &str, rest: &str) -> Option<String> {
    let advice = match (before.chars().next_back()?, rest.chars().next()?) {
        // It is part of a path.
        _ if before.ends_with("->") => return None,
        ('=', '=') => "write = or != with one equals sign",
        ('<', '>') => "write != for <>",
        ('=', '>' | '<') => "write >= or <=",
        ('=', '~') => PATTERN,
        ('=', '[') if rest.starts_with("[]") => "for an empty array, write tags IS ARRAY AND .tags[0] = null",
        ('=', '{') => r#"compare one member at a time, as in address.city = "Paris""#,
        (_, '{') => EXAMPLE,
        // As in `"a" IN (tags)`.
        ('(', first) if first.is_alphabetic() && look_up(&IN_PLACE_OF_VALUE, rest).is_none() => LIST,
        _ => return quoted(rest).map(of_quoted).or_else(|| of_doubled(rest)).or_else(|| of_bare(rest)),
    };
    Some(advice.to_owned())
}

pub(crate) fn of_pattern(_: &str, rest: &str) -> Option<String> {
    let pattern = quoted(rest)?;
    let meant = with_wildcards(pattern);
    let wildcards = if meant == pattern { "" } else { ", with % for any text and _ for one character" };
    Some(format!("write {}{wildcards}", json!(meant)))
}

/// A glob or a simple regular expression, as a pattern of `LIKE`.
pub(crate) fn with_wildcards(pattern: &str) -> String {
    let anchored = match (pattern.strip_prefix('^'), pattern.strip_suffix('$')) {
        (None, None) => pattern.to_owned(),
        (Some(rest), None) => format!("{rest}*"),
        (None, Some(rest)) => format!("*{rest}"),
        (Some(rest), Some(_)) => rest.trim_end_matches('$').to_owned(),
    };
    anchored.replace(".*", "*").replace("**", "*").replace('*', "%").replace('?', "_")
}

/// What `rest` starts with in other quotes than those of JSON.
fn quoted(rest: &str) -> Option<&str> {
    let (inner, later) = rest.strip_prefix(['\'', '`', '‘', '“'])?.split_once(['\'', '`', '’', '”'])?;
    Some(inner).filter(|inner| inner.len() <= VALUE_BYTES_MAX && !later.starts_with('\''))
}

fn of_quoted(text: &str) -> String {
    match Value::from_json(text) {
        Some(Value::Number(_)) => format!("write {text} for a number, or {} for a string", json!(text)),
        _ if Time::parse(text).is_some() => format!("write TIMESTAMP {}", json!(text)),
        _ => format!("write {}", json!(text)),
    }
}

/// For a string of SQL with a quote in it, such as `'O''Neil'`.
fn of_doubled(rest: &str) -> Option<String> {
    let marked = rest.strip_prefix('\'')?.replace("''", "\0");
    Some(of_quoted(&quoted(&format!("'{marked}"))?.replace('\0', "'")))
}

fn of_bare(rest: &str) -> Option<String> {
    let rest = after(rest, "new").filter(|later| after(later, "date").is_some()).unwrap_or(rest);
    let word = rest.split(|next: char| next.is_whitespace() || "),".contains(next)).next()?;
    let later = word.find(['&', '|', ';']).and_then(|at| of_connective("", word.get(at..)?));
    look_up(&IN_PLACE_OF_VALUE, rest).or(later).or_else(|| match word {
        _ if word.len() > VALUE_BYTES_MAX => None,
        _ if Time::parse(word).is_some() => Some(of_quoted(word)),
        _ if word.contains('(') => Some("a condition has no functions; write the value itself".to_owned()),
        _ => word.starts_with(char::is_alphabetic).then(|| {
            format!(
                "write {} if it is a string. A field comes first, and cannot be compared with another field",
                json!(word)
            )
        }),
    })
}

#[cfg(test)]
mod tests {
    use crate::Expression;
    use crate::language::filter::parse_order;

    #[test]
    fn other_languages_get_an_error_with_the_right_spelling() {
        let cases = r#"status = 'active' -> write "active"
            status = “active” -> write "active"
            status IN ('a', 'b') -> write "a"
            status = active -> write "active" if it is a string
            a = b -> cannot be compared with another field
            18 < age -> A field comes first
            age > '18' -> write 18 for a number
            a == 1 -> one equals sign
            a !== 1 -> one equals sign
            a <> 1 -> write !=
            a => 1 -> write >=
            a IS NULL -> = null
            a IS TRUE -> = true
            a = NULL -> write null
            a != None -> write null
            a = True -> write true
            a EXISTS -> != null
            a:* -> != null
            a BETWEEN 1 AND 2 -> both bounds
            a NOT BETWEEN 1 AND 2 -> age < 18 OR age > 30
            tags = [] -> .tags[0] = null
            name.startsWith("A") -> LIKE "Ada%"
            name = 'O''Neil' -> write "O'Neil"
            a = 1 && b = 2 -> write AND
            a=1&&b=2 -> write AND
            (a = 1 || b = 2) -> write OR
            a = 1, b = 2 -> write AND
            a = 1; -> semicolon
            active -> active = true
            NOT active AND a = 1 -> active = true
            !active -> write NOT
            'a' = 1 -> without quotes
            at > 2026-01-01 -> TIMESTAMP "2026-01-01"
            at > '2026-01-01 09:00' -> TIMESTAMP "2026-01-01 09:00"
            at > TIMESTAMP '2026-01-01' -> TIMESTAMP "2026-01-01"
            at > now() -> compute the time
            at > DATE '2026-01-01' -> compute the time
            lower(name) = "a" -> ILIKE
            a = ObjectId("1") -> no functions
            price * qty > 5 -> computes no expressions
            price > 5 * 2 -> computes no expressions
            {"age": {"$gt": 5}} -> age > 18
            {age: 5} -> age > 18
            age: {"$gt": 5} -> age > 18
            WHERE a = 1 -> only the condition
            where("a", "==", 1) -> only the condition
            a = 1 ORDER BY b -> orderBy
            a = 1 LIMIT 5 -> pageSize
            tags array-contains "a" -> tags:"a"
            tags array-contains-any ["a"] -> tags:"a" OR tags:"b"
            "a" = ANY(tags) -> tags:"a"
            tags = ["a"] -> tags:"a"
            a in ["x"] -> IN ("new", "paid")
            a not-in ["x"] -> NOT IN
            a IN (SELECT id FROM b) -> no subqueries
            "a" IN (tags) -> tags:"a"
            'a' = ANY(tags) -> tags:"a"
            a = ("x", "y") -> IN ("new", "paid")
            a = {"b": 1} -> address.city
            a > 1 AND < 5 -> repeat the field
            a > .5 -> 0.5
            at > new Date() -> compute the time
            at > "2026-01-01"::date -> no casts
            name LIKE '^a.*' -> write "a%"
            a = $1 -> no placeholders
            name LIKE 'a*' -> write "a%", with %
            name LIKE a% -> LIKE "Ada%"
            name ~ "^a" -> LIKE "Ada%"
            name = /^a/ -> LIKE "Ada%""#;
        for (text, advice) in cases.lines().map(|line| line.trim().split_once(" -> ").unwrap()) {
            let detail = Expression::parse(text).unwrap_err().detail;
            assert!(detail.contains(advice), "{text}: {detail}");
        }
        for order_by in ["ORDER BY price", r#"{"price": -1}"#, "price desc NULLS LAST"] {
            let detail = parse_order(order_by).unwrap_err().detail;
            assert!(detail.contains("price desc, name"), "{order_by}: {detail}");
        }
    }
}
