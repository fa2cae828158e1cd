//! What a condition says about the fields that hold times.

use borough_proto::data::time::Time;

use super::{Expression, Node, Test, Type, Value, grammar};

impl Expression {
    /// Whether it compares the field with `TIMESTAMP`, or requires it to be one.
    pub(crate) fn says_time(&self, path: &str) -> bool {
        let is_own = |field: usize| self.fields.get(field).is_some_and(|field| field.path == path);
        let requires =
            |node: &&Node| matches!(node, Node::Test(field, Test::Is(Type::Timestamp)) if is_own(*field));
        self.tests().iter().any(|&(own, test)| own == path && matches!(test, Test::Time(_)))
            || self.root.terms().iter().any(requires)
    }

    /// The fields that it compares with a string that is a time, without `TIMESTAMP`.
    pub fn times_as_text(&self) -> Vec<&str> {
        let is_time = |value: &Value<'_>| matches!(value, Value::Text(text) if Time::parse(text).is_some());
        let found = self.tests().into_iter().filter(|(_, test)| match test {
            Test::Compare(_, value) | Test::Has(value) => is_time(value),
            Test::In(values) => values.iter().any(is_time),
            Test::Time(_) | Test::Like(_) | Test::Is(_) => false,
        });
        found.map(|(path, _)| path).collect()
    }

    /// `text` with `TIMESTAMP` before those strings, in these fields.
    pub(crate) fn with_timestamps(text: &str, paths: &[&str]) -> String {
        let mut written = text.to_owned();
        for rest in grammar::times_as_text(text, paths).into_iter().rev() {
            written.insert_str(text.len() - rest, " TIMESTAMP ");
        }
        written
    }
}
