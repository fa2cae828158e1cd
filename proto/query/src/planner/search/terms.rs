//! The parts of a filter and an order that an index can serve.

use borough_proto::wire::{self, FieldKind};

use crate::index::value::Value;
use crate::language::expression::{Node, Test};
use crate::language::filter::Operator;
use crate::language::like::Pattern;
use crate::language::words::Query;
use crate::{Case, Expression};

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
    /// The field starts like the pattern. That narrows it, but the nodes must still test it.
    Prefix,
}

/// A condition on one field that every match meets.
#[derive(Debug)]
pub(super) struct Term<'a> {
    pub path: &'a str,
    pub relation: Relation,
    pub values: Vec<&'a Value<'static>>,
    /// The values are instants.
    pub is_time: bool,
    pattern: Option<&'a Pattern>,
}

/// A word search that every match meets.
pub(super) struct Searched<'a> {
    pub paths: Vec<&'a str>,
    pub query: &'a Query,
}

#[derive(Debug, Default)]
pub(super) struct Terms<'a> {
    filter: Option<&'a Expression>,
    /// What `AND` joins.
    pub nodes: Vec<&'a Node>,
    keys: &'a [Key],
    pub list: Vec<Term<'a>>,
    /// The filter has further conditions, which no index serves.
    pub has_others: bool,
    /// The fields that it requires with `!= null`, `LIKE` or `IS`.
    required: Vec<&'a str>,
    /// The order, without fields that have only one value.
    pub order: Vec<&'a Key>,
    /// The direction of ties.
    pub descending: bool,
}

impl<'a> Terms<'a> {
    pub fn new(filter: Option<&'a Expression>, order: &'a [Key]) -> Self {
        Self::of(filter, filter.map(|filter| filter.root.terms()).unwrap_or_default(), order, |_| true)
    }

    fn of(
        filter: Option<&'a Expression>,
        nodes: Vec<&'a Node>,
        keys: &'a [Key],
        is_served: impl Fn(&Term<'_>) -> bool,
    ) -> Self {
        let descending = keys.first().is_some_and(|key| key.descending);
        let mut terms = Self { filter, keys, descending, ..Self::default() };
        if let Some(filter) = filter {
            nodes.iter().for_each(|&node| terms.add(filter, node, &is_served));
        }
        terms.nodes = nodes;
        for key in keys {
            if !terms.is_constant(&key.path) && terms.order.iter().all(|earlier| earlier.path != key.path) {
                terms.order.push(key);
            }
        }
        terms
    }

    fn add(&mut self, filter: &'a Expression, node: &'a Node, is_served: &impl Fn(&Term<'_>) -> bool) {
        if let Node::Test(field, Test::Like(_) | Test::Is(_)) = node {
            self.required.extend(filter.fields.get(*field).map(|field| field.path.as_str()));
        }
        if let Some(term) = Term::of(filter, node).filter(is_served) {
            self.has_others |= term.relation == Relation::Prefix;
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

    /// The terms as `index` can use them, without those that its condition settles. `case_in` says how the query compares
    /// a field of the index.
    pub fn for_index(&self, index: &wire::IndexInfo, case_in: impl Fn(&wire::IndexField) -> Case) -> Self {
        let field = |path: &str| index.fields.iter().find(|field| field.path == path);
        let mut nodes = self.nodes.clone();
        if let Some(filter) = self.filter.filter(|_| !index.condition.is_empty())
            && let Ok(condition) = Expression::parse(&index.condition)
        {
            nodes.retain(|&node| {
                let has_field = Term::of(filter, node).is_some_and(|term| field(term.path).is_some());
                has_field
                    || !condition.implies(&Expression { root: node.clone(), fields: filter.fields.clone() })
            });
        }
        let mut terms = Self::of(self.filter, nodes, self.keys, |term| {
            let serves = |field: &wire::IndexField| {
                term.is_served_by(field) && term.is_found_by(field, case_in(field))
            };
            field(term.path).map_or(!term.is_time, serves)
        });
        // Such rows also lead to other spellings.
        let is_loose = |field: &wire::IndexField| {
            case_in(field) != field.case() && self.on(&field.path).next().is_some()
        };
        terms.has_others |= index.fields.iter().any(is_loose);
        terms
    }

    /// Whether the condition of `index` holds for every match. It heeds case, also in a field where the filter does not.
    pub fn is_within(&self, index: &wire::IndexInfo, case_of: &dyn Fn(&str) -> Case) -> bool {
        if index.condition.is_empty() {
            return true;
        }
        let Some((filter, condition)) = self.filter.zip(Expression::parse(&index.condition).ok()) else {
            return false;
        };
        let part = |root: Node| Expression { root, fields: filter.fields.clone() };
        // `for_index` would leave out such a term, although the query means something else by it.
        let seems_settled = |node: &&Node| {
            let term = part((*node).clone());
            condition.implies(&term) && !condition.implies(&term.ignoring_case(case_of))
        };
        let all = part(Node::All(self.nodes.iter().copied().cloned().collect())).ignoring_case(case_of);
        all.implies(&condition) || (all.entails(&condition) && !self.nodes.iter().any(seems_settled))
    }

    pub fn searches(&self) -> Vec<Searched<'a>> {
        let searched = |node: &'a Node| {
            let Node::Words(search) = node else { return None };
            Some(Searched { paths: self.filter?.paths_of(search), query: &search.query })
        };
        self.nodes.iter().copied().filter_map(searched).collect()
    }

    pub fn says_time(&self, path: &str) -> bool {
        self.filter.is_some_and(|filter| filter.says_time(path))
    }

    /// The terms of each branch, if there is an `OR` in this place.
    pub fn in_branches(&self, place: usize) -> Option<Vec<Self>> {
        let nodes = Some(branches(self.nodes.get(place).copied()?)).filter(|nodes| nodes.len() > 1)?;
        Some(nodes.into_iter().map(|node| self.in_branch(place, node)).collect())
    }

    /// The terms of the matches of `branch`, which belongs to the `OR` in this place.
    fn in_branch(&self, place: usize, branch: &'a Node) -> Self {
        let others = self.nodes.iter().enumerate().filter(|&(own, _)| own != place).map(|(_, &node)| node);
        Self::of(self.filter, branch.terms().into_iter().chain(others).collect(), &[], |_| true)
    }

    /// Whether an index may be read only for its order, which leaves out documents that lack the order's first field.
    /// A filter must exclude those itself, or matches would be lost.
    pub fn allows_order_alone(&self) -> bool {
        (self.list.is_empty() && !self.has_others) || self.excludes_null_from_order()
    }

    /// Whether every match has the order's first field.
    pub fn excludes_null_from_order(&self) -> bool {
        self.order.first().is_some_and(|key| self.required.contains(&key.path.as_str()))
    }

    /// Whether all matches have the same value in this field, so that it has no effect on their order.
    pub fn is_constant(&self, path: &str) -> bool {
        // Documents that are found by their key can have different numbers there.
        let is_key =
            |term: &Term<'_>| matches!(path, "id" | "sort") && term.kinds().contains(&FieldKind::String);
        self.on(path).any(|term| term.relation == Relation::OneOf && term.values.len() <= 1 && !is_key(term))
    }

    /// Whether the filter treats this field as an array.
    pub fn has_element_of(&self, path: &str) -> bool {
        self.on(path).any(|term| term.relation == Relation::Has)
    }

    pub fn on(&self, path: &str) -> impl Iterator<Item = &Term<'a>> {
        self.list.iter().filter(move |term| term.path == path)
    }
}

/// What `OR` joins, through any parentheses.
fn branches(node: &Node) -> Vec<&Node> {
    match node {
        Node::Any(nodes) => nodes.iter().flat_map(branches).collect(),
        Node::All(_) | Node::Not(_) | Node::Test(..) | Node::Words(_) => vec![node],
    }
}

/// Narrows `filter` to the documents for which this branch is the first that holds.
pub(super) fn only_branch(filter: Expression, branch: wire::Branch) -> Option<Expression> {
    let all = branches(filter.root.terms().get(branch.term as usize).copied()?);
    let (&own, earlier) = all.get(..=branch.number as usize)?.split_last()?;
    let earlier = Node::Not(Box::new(Node::Any(earlier.iter().copied().cloned().collect())));
    let root = Node::All(vec![own.clone(), earlier, filter.root.clone()]);
    Some(Expression { root, ..filter })
}

impl<'a> Term<'a> {
    fn of(filter: &'a Expression, node: &'a Node) -> Option<Self> {
        match node {
            Node::All(_) | Node::Not(_) | Node::Words(_) => None,
            Node::Test(field, test) => Self::of_test(&filter.fields.get(*field)?.path, test),
            // `a = 1 OR a = 2` is `a IN (1, 2)`.
            Node::Any(nodes) => {
                let mut terms =
                    nodes.iter().map(|node| Self::of(filter, node).filter(|term| !term.is_range()));
                let mut joined = terms.next()??;
                let first = (joined.path, joined.relation, joined.is_time);
                for term in terms {
                    let term = term.filter(|term| (term.path, term.relation, term.is_time) == first)?;
                    joined.values.extend(term.values);
                }
                Some(joined)
            }
        }
    }

    fn of_test(path: &'a str, test: &'a Test) -> Option<Self> {
        let term = |relation, values| Self { path, relation, values, is_time: false, pattern: None };
        match test {
            Test::Compare(Operator::Equal, value) => Some(term(Relation::OneOf, vec![value])),
            Test::Compare(operator, value) => Some(term(Relation::Range(*operator), vec![value])),
            Test::In(values) => Some(term(Relation::OneOf, values.iter().collect())),
            Test::Has(value) => Some(term(Relation::Has, vec![value])),
            Test::Time(test) => Some(Self { is_time: true, ..Self::of_test(path, test)? }),
            Test::Like(pattern) if pattern.prefixes(Case::Ascii).is_some() => {
                Some(Self { pattern: Some(&**pattern), ..term(Relation::Prefix, Vec::new()) })
            }
            Test::Like(_) | Test::Is(_) => None,
        }
    }

    pub fn is_range(&self) -> bool {
        matches!(self.relation, Relation::Range(_) | Relation::Prefix)
    }

    pub fn is_ilike(&self) -> bool {
        self.pattern.is_some_and(|pattern| pattern.is_folded)
    }

    /// The least and the greatest text that the row of a match can start with in `field`.
    pub fn prefixes(&self, field: &wire::IndexField) -> Option<[String; 2]> {
        self.pattern?.prefixes(field.case())
    }

    /// The types of its values other than null.
    pub fn kinds(&self) -> Vec<FieldKind> {
        let kinds = self.values.iter().filter_map(|value| value.kind());
        kinds.map(|kind| if self.is_time { FieldKind::Timestamp } else { kind }).collect()
    }

    /// Whether it asks for a key in the other spelling than `field` has, which its rows cannot answer.
    pub fn respells_key(&self, field: &wire::IndexField) -> bool {
        let other = match (self.path, field.kind()) {
            ("id" | "sort", FieldKind::Number) => FieldKind::String,
            ("id", FieldKind::String) => FieldKind::Number,
            _ => return false,
        };
        self.kinds().contains(&other)
    }

    /// Whether the rows of `field` lead to all matches, if the query compares that field in this case.
    fn is_found_by(&self, field: &wire::IndexField, case: Case) -> bool {
        case == field.case()
            || match self.relation {
                Relation::OneOf | Relation::Has => case < field.case() || self.kinds().is_empty(),
                Relation::Range(_) => false,
                Relation::Prefix => self.is_ilike() && case.max(field.case()) != Case::Unicode,
            }
    }

    /// Whether the rows of `field` say what it asks. Those of times say nothing about spelling, nor others about time.
    pub fn is_served_by(&self, field: &wire::IndexField) -> bool {
        match (self.relation == Relation::Prefix, field.kind() == FieldKind::Timestamp) {
            (true, _) => field.kind() == FieldKind::String && self.prefixes(field).is_some(),
            (false, true) => self.is_time || self.kinds().is_empty(),
            (false, false) => !self.is_time && !self.respells_key(field),
        }
    }
}
