//! The paths of a condition that may not mean what they appear to.

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{Hint, PathCheck, PathUse};

use super::words::SearchUse;
use super::{Expression, Node, Source, Test, WordSearch};
use crate::index::value::Value;
use crate::language::path::{self, Found, Lookup, PerPath, mistakes};
use crate::planner::arrays::is_has;

impl Expression {
    /// Those that were written without a leading dot.
    pub(crate) fn plain_paths(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(|field| !field.is_extended).map(|field| field.path.as_str())
    }

    /// Like [`Self::matches_in`], for a rule or an index.
    ///
    /// # Errors
    /// From format 5 on, explains the first path that lacks the dot which this document needs.
    pub fn test_in<'a>(
        &self,
        document: Source<'a>,
        lookup: &Lookup<'a, '_>,
        format: u32,
    ) -> Result<bool, Hint> {
        self.check_subscripts(lookup, format)?;
        Ok(self.matches_in(document, lookup, format))
    }

    fn check_subscripts(&self, lookup: &Lookup<'_, '_>, format: u32) -> Result<(), Hint> {
        let mut checked = self.plain_paths().filter(|_| Feature::PathChecks.is_in(format));
        checked.find_map(|path| path::misread(lookup, path)).map_or(Ok(()), Err)
    }

    /// Like [`Self::test_in`], for the `if` of a write.
    ///
    /// # Errors
    /// Also for `items.0.qty` over an array, and for `items.qty` if the condition holds only because that is null.
    pub fn test_write<'a>(
        &self,
        document: Source<'a>,
        lookup: &Lookup<'a, '_>,
        format: u32,
    ) -> Result<bool, Hint> {
        // As in older nodes, which do no work for it either (I5).
        if self.searches_too_early(format) {
            return Ok(false);
        }
        self.check_subscripts(lookup, format)?;
        let paths: PerPath<&str> = self.fields.iter().map(|field| field.path.as_str()).collect();
        let found = lookup.find_all(&paths);
        let holds = self.matches_found(document, lookup, &found, format);
        let (mut doubted, mut advice) = (Vec::new(), None);
        for (position, (field, found)) in self.fields.iter().zip(&found).enumerate() {
            if !Feature::PathChecks.is_in(format) || field.is_extended || *found != Found::NoObject {
                continue;
            }
            match mistakes::through_array(lookup, &field.path) {
                // `author.name != "a" AND NOT .author[].name:"a"` allows for both shapes.
                Some((meant, _)) if paths.contains(&meant.as_str()) => {}
                Some((meant, true)) => return Err(Hint::misread_path(&field.path, meant)),
                Some((meant, false)) => {
                    doubted.push(position);
                    advice.get_or_insert_with(|| Hint::misread_path(&field.path, meant));
                }
                None => {}
            }
        }
        let Some(advice) = advice.filter(|_| holds) else { return Ok(holds) };
        let rest = Self { root: self.root.without(&doubted, true), fields: self.fields.clone() };
        if rest.matches_found(document, lookup, &found, format) { Ok(true) } else { Err(advice) }
    }

    /// Each test with the position of its field, and whether it is negated.
    pub(crate) fn signed_tests(&self) -> Vec<(usize, &Test, bool)> {
        let mut tests = Vec::new();
        collect(&self.root, false, &mut tests);
        tests
    }

    /// Each test of the field at `path`, as a condition of its own.
    pub(crate) fn tests_of(&self, path: &str) -> Vec<Self> {
        let mut conditions = Vec::new();
        for (position, test, is_negated) in self.signed_tests() {
            if let Some(field) = self.fields.get(position).filter(|field| field.path == path) {
                let root = Node::Test(0, test.clone()).negated_if(is_negated);
                conditions.push(Self { root, fields: vec![field.clone()] });
            }
        }
        for SearchUse { search, is_negated } in self.searches() {
            let mut fields = search.fields.iter().filter_map(|&position| self.fields.get(position));
            if let Some(field) = fields.find(|field| field.path == path) {
                let own = WordSearch { fields: vec![0], query: search.query.clone() };
                let root = Node::Words(Box::new(own)).negated_if(is_negated);
                conditions.push(Self { root, fields: vec![field.clone()] });
            }
        }
        conditions
    }

    /// The paths with a test that a document passes if it lacks them.
    pub(crate) fn paths_passed_by_null(&self) -> Vec<String> {
        let tests = self.signed_tests();
        let is_passed = |position: usize| {
            tests
                .iter()
                .any(|&(field, test, is_negated)| field == position && accepts_null(test) != is_negated)
                || self.excludes_words(position)
        };
        let passed = self.fields.iter().enumerate().filter(|&(position, _)| is_passed(position));
        passed.map(|(_, field)| field.path.clone()).collect()
    }

    /// What nodes must check if it is the filter of a query.
    pub fn checks(&self) -> Vec<PathCheck> {
        let tests = self.signed_tests();
        let check = |position: usize, path: &str| {
            let (mut compares, mut searches, mut tests_type) = (false, false, false);
            let mut excludes_value = self.excludes_words(position);
            for &(_, test, is_negated) in tests.iter().filter(|(field, ..)| *field == position) {
                compares |= test.needs_single_value();
                searches |= is_has(test);
                tests_type |= matches!(test, Test::Is(_));
                excludes_value |= if is_negated {
                    test.needs_single_value() || !accepts_null(test)
                } else {
                    accepts_null(test)
                };
            }
            let used = match (compares, searches, tests_type) {
                (true, false, false) => PathUse::OneValue,
                (false, true, false) => PathUse::Elements,
                // Every document has an id, so this asks about a member that was imported.
                (false, false, false) if path == "_id" => return None,
                _ => PathUse::AnyValue,
            };
            Some(PathCheck { excludes_value, ..PathCheck::of(path, "filter", used)? })
        };
        let plain = self.fields.iter().enumerate().filter(|(_, field)| !field.is_extended);
        plain.filter_map(|(position, field)| check(position, &field.path)).collect()
    }
}

fn collect<'a>(node: &'a Node, is_negated: bool, tests: &mut Vec<(usize, &'a Test, bool)>) {
    match node {
        Node::All(nodes) | Node::Any(nodes) => nodes.iter().for_each(|node| collect(node, is_negated, tests)),
        Node::Not(inner) => collect(inner, !is_negated, tests),
        Node::Test(field, test) => tests.push((*field, test, is_negated)),
        Node::Words(_) => {}
    }
}

fn accepts_null(test: &Test) -> bool {
    match test {
        Test::Compare(_, value) => *value == Value::Null,
        Test::In(values) => values.contains(&Value::Null),
        Test::Time(test) => accepts_null(test),
        Test::Has(_) | Test::Like(_) | Test::Is(_) => false,
    }
}

impl Node {
    /// The same, but no test of these fields helps it to have the `wanted` result.
    fn without(&self, fields: &[usize], wanted: bool) -> Self {
        let each = |nodes: &[Self]| nodes.iter().map(|node| node.without(fields, wanted)).collect();
        match self {
            Self::All(nodes) => Self::All(each(nodes)),
            Self::Any(nodes) => Self::Any(each(nodes)),
            Self::Not(node) => Self::Not(Box::new(node.without(fields, !wanted))),
            Self::Test(field, _) if fields.contains(field) => Self::All(Vec::new()).negated_if(wanted),
            // A field without words can only help a search to fail.
            Self::Words(search) if !wanted && search.fields.iter().any(|field| fields.contains(field)) => {
                Self::All(Vec::new())
            }
            Self::Test(..) | Self::Words(_) => self.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;
    use borough_proto::data::work::Work;

    use super::*;
    use crate::writes::hint::explain_hint;

    #[test]
    fn a_path_that_ends_at_an_array_lets_no_write_through() {
        let body = br#"{"items":[{"qty":1}],"n":1}"#;
        for (text, old, new) in [
            ("items.0.qty != 1", true, Err(".items[0].qty")),
            ("items.0.qty = 1", false, Err(".items[0].qty")),
            ("items.qty != 1", true, Err(".items[].qty")),
            ("n = 1 AND items.qty = null", true, Err(".items[].qty")),
            ("NOT (items.qty > 0 OR n = 2)", true, Err(".items[].qty")),
            ("items.qty = 1", false, Ok(false)),
            ("items.qty != 1 AND n = 2", false, Ok(false)),
            ("items.qty != 1 OR n = 1", true, Ok(true)),
            ("items.qty != 2 AND NOT .items[].qty:2", true, Ok(true)),
            (".items.qty != 1", true, Ok(true)),
            ("items.other = null AND n.x = null", true, Ok(true)),
        ] {
            let test = |format| {
                let document = Source { id: "a", sort: None, flags: 0, body };
                Expression::parse(text).unwrap().test_write(
                    document,
                    &Lookup::new(body, &Work::unlimited()),
                    format,
                )
            };
            assert_eq!(test(format::V4), Ok(old), "{text}");
            match new {
                Ok(holds) => assert_eq!(test(format::V5), Ok(holds), "{text}"),
                Err(spelling) => {
                    assert!(
                        explain_hint(&test(format::V5).unwrap_err()).unwrap().contains(spelling),
                        "{text}"
                    )
                }
            }
        }
    }
}
