//! A query's text without its values, for logs and statistics.
//!
//! It works on the text, because a parsed path no longer shows that a name was quoted, and such a name may be a user's value.

use borough_proto::health::diagnostics::QueryShape;

use super::{Search, Selection};
use crate::index::value::Value;
use crate::language::filter::Parser;
use crate::language::path;

/// Longer shapes are cut off.
const CHARACTERS_MAX: usize = 400;

impl Search {
    /// The query without its values. Its figures are zero.
    pub fn shape(&self, collection: &str, selection: &Selection) -> QueryShape {
        self.grouped_shape(collection, selection, None)
    }

    /// `group_by` is that of an aggregate.
    pub(crate) fn grouped_shape(
        &self,
        collection: &str,
        selection: &Selection,
        group_by: Option<&[String]>,
    ) -> QueryShape {
        let order_by = self.request.order_by.as_deref().unwrap_or_default();
        let masked = Masked::new(self.request.filter.as_deref().unwrap_or_default(), order_by, group_by);
        QueryShape {
            collection: collection.to_owned(),
            shape: masked.text.chars().take(CHARACTERS_MAX).collect(),
            scanned: selection.scans(),
            sorted: selection.sorts(),
            index: selection.index.as_ref().map(|index| index.name.clone()),
            // The advice would name them.
            advice: selection.advice.clone().filter(|_| !masked.hides_names),
            ..Default::default()
        }
    }
}

#[derive(Default)]
struct Masked {
    text: String,
    hides_names: bool,
}

impl Masked {
    /// The filter and the order are valid.
    fn new(filter: &str, order_by: &str, group_by: Option<&[String]>) -> Self {
        let mut masked = Self::default();
        masked.filter(filter);
        if masked.text.is_empty() {
            masked.push("(all)");
        }
        if !order_by.trim().is_empty() {
            masked.push("ORDER BY");
            tokens(order_by).for_each(|token| masked.word(token));
        }
        if let Some(fields) = group_by {
            masked.push(if fields.is_empty() { "AGGREGATE" } else { "GROUP BY" });
            for (position, field) in fields.iter().enumerate() {
                masked.text.extend((position > 0).then_some(','));
                masked.path(field);
            }
        }
        masked
    }

    fn filter(&mut self, filter: &str) {
        let mut tokens = tokens(filter).peekable();
        while let Some(token) = tokens.next() {
            let next = tokens.peek().copied().unwrap_or(")");
            // A quoted field is followed by its operator.
            let ends_test = [")", "AND", "OR"].iter().any(|end| next.eq_ignore_ascii_case(end));
            if token.eq_ignore_ascii_case("IN") && next == "(" {
                tokens.find(|&token| token == ")");
                self.push("IN (?)");
            } else if ends_test
                && (token.starts_with('"')
                    || Value::from_json(token).is_some_and(|value| value != Value::Null))
            {
                self.push("?");
            } else {
                self.word(token);
            }
        }
    }

    /// Anything but a value.
    fn word(&mut self, token: &str) {
        match Value::from_json(token) {
            Some(Value::Text(quoted)) => self.path(&quoted),
            _ => self.path(token),
        }
    }

    fn path(&mut self, field: &str) {
        let (mut shown, mut rest) = (String::new(), field);
        while let Some((before, quoted)) =
            rest.find('"').filter(|_| path::is_extended(field)).and_then(|at| rest.split_at_checked(at))
        {
            shown.extend([before, "?"]);
            let name = tokens(quoted).next().filter(|name| name.len() > 1).unwrap_or(quoted);
            (rest, self.hides_names) = (quoted.strip_prefix(name).unwrap_or_default(), true);
        }
        shown.push_str(rest);
        self.push(&shown);
    }

    fn push(&mut self, token: &str) {
        if !(self.text.is_empty() || self.text.ends_with('(') || matches!(token, ")" | ",")) {
            self.text.push(' ');
        }
        self.text.push_str(token);
    }
}

/// The words, strings and symbols of a text.
fn tokens(text: &str) -> impl Iterator<Item = &str> {
    let mut parser = Parser::bounded("filter", text, usize::MAX).ok();
    std::iter::from_fn(move || {
        let parser = parser.as_mut()?;
        let (word, rest) = (parser.token(), parser.rest);
        // A bare word includes the colon of `tags:5`.
        let word = if word.starts_with(['"', '.']) { word } else { word.split(':').next()? };
        let token = match word {
            "" if rest.starts_with(['!', '<', '>']) && rest.get(1..2) == Some("=") => rest.get(..2)?,
            "" => rest.get(..rest.chars().next()?.len_utf8())?,
            word => word,
        };
        parser.skip(token);
        Some(token)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Expression;

    #[test]
    fn values_and_quoted_names_are_masked() {
        for (filter, shape, hides_names) in [
            ("", "(all)", false),
            (r#"a="x"AND b>=-1.5e3 or c!=true"#, "a = ? AND b >= ? or c != ?", false),
            (r#"NOT ("a b" = "x" OR "like" LIKE "x%")"#, "NOT (a b = ? OR like LIKE ?)", false),
            (r#"a NOT IN ("x", ")", 7) AND b in(1)"#, "a NOT IN (?) AND b IN (?)", false),
            (r#"tags:7 AND tags:"x" AND a:b:false"#, "tags : ? AND tags : ? AND a : b : ?", false),
            (r#"at < TIMESTAMP "2026-01-01" AND b IS NUMBER"#, "at < TIMESTAMP ? AND b IS NUMBER", false),
            (r#"WORDS(a, b) MATCH "x\ud83d""#, "WORDS (a, b) MATCH ?", false),
            (r#"a = null AND .items[].sku:"x""#, "a = null AND .items[].sku : ?", false),
            (r#".hits["x\"]"][0]["x"] > 7"#, ".hits[?][0][?] > ?", true),
            (r#"".hits[\"x\"]" > 7"#, ".hits[?] > ?", true),
        ] {
            assert!(filter.is_empty() || Expression::parse(filter).is_ok(), "{filter}");
            let masked = Masked::new(filter, "", None);
            assert_eq!((masked.text.as_str(), masked.hides_names), (shape, hides_names), "{filter}");
        }
        let fields = ["a".to_owned(), r#".b["x"]"#.to_owned()];
        assert_eq!(Masked::new("", "", Some(&fields)).text, "(all) GROUP BY a, .b[?]");
        assert_eq!(Masked::new("a=1", r#""b" desc,.c["x"]"#, None).text, "a = ? ORDER BY b desc, .c[?]");
    }
}
