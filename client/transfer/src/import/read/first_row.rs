//! Tells a header from the first row of a table that has none. A row of ordinary words could be either, and passes.

use super::escapes;

/// The name that looks like a value. Each column comes with its name and a sample of the values below it.
pub fn value_among<'a>(columns: &[(&'a str, Vec<&str>)]) -> Option<&'a str> {
    if let Some((name, _)) = columns.iter().find(|(name, _)| is_value(name)) {
        return Some(*name);
    }
    // A word above numbers or dates shows a header.
    let named = || columns.iter().filter(|(name, values)| !name.is_empty() && !values.is_empty());
    if named().any(|(name, values)| !is_null(name) && values.iter().all(|value| is_value(value))) {
        return None;
    }
    named()
        .find(|(name, values)| values.contains(name) || is_one_of_the_codes(name, values))
        .map(|(name, _)| *name)
}

/// Whether it is a number, date, boolean, address or the like.
fn is_value(text: &str) -> bool {
    let is_numeric = text.contains(|c: char| c.is_ascii_digit()) && !text.contains(char::is_alphabetic);
    let is_time = text.get(..10).is_some_and(|date| date.parse::<jiff::civil::Date>().is_ok());
    let is_email = text.split_once('@').is_some_and(|(user, host)| !user.is_empty() && host.contains('.'));
    is_numeric
        || is_time
        || is_email
        || text.starts_with("http://")
        || text.starts_with("https://")
        || text.starts_with("{\"")
        || text.as_bytes() == escapes::NULL
        || text.eq_ignore_ascii_case("true")
        || text.eq_ignore_ascii_case("false")
        || uuid::Uuid::try_parse(text).is_ok()
}

fn is_null(text: &str) -> bool {
    ["null", "na", "n/a", "nan", "none", "-"].iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// Whether it is built like all the values, as `AED` is like `USD`, and `sku-9` like `sku-10`.
fn is_one_of_the_codes(name: &str, values: &[&str]) -> bool {
    let shape = |text: &str| {
        let class = |c: char| match c {
            '0'..='9' => '9',
            'a'..='z' => 'a',
            'A'..='Z' => 'A',
            other => other,
        };
        let mut shape: Vec<char> = text.chars().map(class).collect();
        shape.dedup_by(|a, b| a == b && *a == '9');
        shape
    };
    let own = shape(name);
    (own.contains(&'9') || (own.contains(&'A') && !own.contains(&'a')))
        && values.iter().all(|value| shape(value) == own)
}
