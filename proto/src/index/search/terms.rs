//! The parts of a filter and an order that an index can serve.

use crate::http_api::FieldType;
use crate::index::expression::{Node, Test};
use crate::index::filter::Operator;
use crate::index::value::Value;
use crate::index::{Expression, Invalid};
use crate::wire;

/// One field of an order.
#[derive(Debug, Clone)]
pub(super) struct Key {
    pub path: String,
    pub descending: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    /// The field has one of the values.
    OneOf,
    /// The array has one of the values.
    Has,
    /// The field lies on one side of the only value.
    Range(Operator),
}

/// A condition on one field that every match meets.
#[derive(Debug)]
pub(super) struct Term<'a> {
    pub path: &'a str,
    pub relation: Relation,
    pub values: Vec<&'a Value<'static>>,
}

#[derive(Debug, Default)]
pub(super) struct Terms<'a> {
    pub list: Vec<Term<'a>>,
    /// The filter has further conditions, which no index serves.
    pub has_others: bool,
    /// The fields that it requires with `!= null`.
    required: Vec<&'a str>,
    /// Some term was written with `OR`.
    pub has_or: bool,
    /// The order, without fields that have only one value.
    pub order: Vec<&'a Key>,
    /// The direction of ties.
    pub descending: bool,
}

impl<'a> Terms<'a> {
    pub fn new(filter: Option<&'a Expression>, order: &'a [Key]) -> Self {
        let mut terms =
            Self { descending: order.first().is_some_and(|key| key.descending), ..Self::default() };
        if let Some(filter) = filter {
            terms.add(filter, &filter.root);
        }
        for key in order {
            if !terms.is_constant(&key.path) && terms.order.iter().all(|earlier| earlier.path != key.path) {
                terms.order.push(key);
            }
        }
        terms
    }

    fn add(&mut self, filter: &'a Expression, node: &'a Node) {
        if let Node::All(nodes) = node {
            nodes.iter().for_each(|node| self.add(filter, node));
        } else if let Some(term) = Term::of(filter, node) {
            self.has_or |= matches!(node, Node::Any(_));
            self.list.push(term);
        } else {
            self.has_others = true;
            if let Node::Not(inner) = node
                && let Node::Test(field, Test::Compare(Operator::Equal, Value::Null)) = &**inner
            {
                self.required.extend(filter.fields.get(*field).map(|field| field.path.as_str()));
            }
        }
    }

    /// Whether an index may be read only for its order, which leaves out documents that lack the order's first field.
    /// A filter must exclude those itself, or matches would be lost.
    pub fn allows_order_alone(&self) -> bool {
        (self.list.is_empty() && !self.has_others)
            || self.order.first().is_some_and(|key| self.required.contains(&key.path.as_str()))
    }

    /// Whether all matches have the same value in this field, so that it has no effect on their order.
    pub fn is_constant(&self, path: &str) -> bool {
        self.on(path).any(|term| term.relation == Relation::OneOf && term.values.len() <= 1)
    }

    pub fn on(&self, path: &str) -> impl Iterator<Item = &Term<'a>> {
        self.list.iter().filter(move |term| term.path == path)
    }

    /// Refuses values of another type than the index's.
    pub fn check_types(&self, index: &wire::IndexInfo) -> Result<(), Invalid> {
        for field in &index.fields {
            let mut kinds =
                self.on(&field.path).flat_map(|term| &term.values).filter_map(|value| value.kind());
            if kinds.any(|kind| kind != field.kind()) {
                let (path, name, kind) = (&field.path, &index.name, FieldType::from(field.kind()));
                let detail =
                    format!("{path:?} is a {kind} in index {name}, so it must be compared with a {kind}");
                return Err(Invalid::new("filter", detail));
            }
        }
        Ok(())
    }
}

impl<'a> Term<'a> {
    fn of(filter: &'a Expression, node: &'a Node) -> Option<Self> {
        match node {
            Node::All(_) | Node::Not(_) => None,
            Node::Test(field, test) => {
                let (relation, values) = match test {
                    Test::Compare(Operator::Equal, value) => (Relation::OneOf, vec![value]),
                    Test::Compare(operator, value) => (Relation::Range(*operator), vec![value]),
                    Test::In(values) => (Relation::OneOf, values.iter().collect()),
                    Test::Has(value) => (Relation::Has, vec![value]),
                };
                Some(Self { path: &filter.fields.get(*field)?.path, relation, values })
            }
            // `a = 1 OR a = 2` is `a IN (1, 2)`.
            Node::Any(nodes) => {
                let mut terms =
                    nodes.iter().map(|node| Self::of(filter, node).filter(|term| !term.is_range()));
                let mut joined = terms.next()??;
                for term in terms {
                    let term =
                        term.filter(|term| (term.path, term.relation) == (joined.path, joined.relation))?;
                    joined.values.extend(term.values);
                }
                Some(joined)
            }
        }
    }

    pub fn is_range(&self) -> bool {
        matches!(self.relation, Relation::Range(_))
    }
}
