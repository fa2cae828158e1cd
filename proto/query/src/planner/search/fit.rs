//! How one index serves a query: a set of values for each of its first fields, then a range and an order.

use std::collections::BTreeSet;
use std::ops::Range;

use borough_proto::limits::{IN_VALUES_MAX, INDEX_FIELDS_MAX, INDEX_VALUE_BYTES_MAX};
use borough_proto::wire::{self, IdOrder, IndexField};
use bytes::Bytes;

use super::terms::{Key, Relation, Searched, Term, Terms};
use crate::Case;
use crate::index::row::{after, claim_key, invert};
use crate::index::value::Value;
use crate::language::expression::encode_id;
use crate::language::filter::Operator;
use crate::language::words;

/// The encodings of the values that a field may have, in ascending order.
type Values = BTreeSet<Vec<u8>>;

/// The first bytes of the encodings of ids of digits, and of the other ids.
const ID_TAGS: [u8; 2] = [4, 5];
/// As text, every id of digits comes before this.
pub(super) const AFTER_DIGITS: &str = ":";

#[derive(Clone)]
pub(super) struct Fit<'a> {
    pub index: &'a wire::IndexInfo,
    pub choices: Vec<wire::Choice>,
    /// The range of what follows the choices. An empty `end` is unbounded.
    pub start: Vec<u8>,
    pub end: Vec<u8>,
    /// A part of that range without matches.
    pub gap: Option<Range<Vec<u8>>>,
    pub reverse: bool,
    /// Set for a word index.
    pub words: Option<Box<wire::WordRows>>,
    /// The filter excludes null in some field, so that every match has a row.
    pub narrows: bool,
    /// It serves every term of the filter.
    pub is_whole: bool,
    /// Every row in the ranges matches.
    pub is_precise: bool,
    has_range: bool,
    /// The values of a lookup in a unique index.
    unique: Option<Vec<u8>>,
}

impl<'a> Fit<'a> {
    /// For a query that compares each field as the index does.
    pub fn new(index: &'a wire::IndexInfo, terms: &Terms<'_>) -> Option<Self> {
        Self::comparing(index, terms, IdOrder::Text, IndexField::case)
    }

    /// `ids` affects only the range. `case_in` says how the query compares a field of the index.
    pub fn comparing(
        index: &'a wire::IndexInfo,
        terms: &Terms<'_>,
        ids: IdOrder,
        case_in: impl Fn(&IndexField) -> Case,
    ) -> Option<Self> {
        if index.has_words() {
            return None;
        }
        let terms = &terms.for_index(index, case_in);
        let (mut fixed, mut runs) = (Vec::new(), 1);
        for field in &index.fields {
            let Some(values) = values_of(field, terms, index.has_ordered_ids(field)) else { break };
            runs *= values.len().max(1);
            if runs > IN_VALUES_MAX {
                break;
            }
            fixed.push((field, values));
        }
        (0..=fixed.len()).rev().find_map(|count| Self::with(index, terms, fixed.get(..count)?, ids))
    }

    fn with(
        index: &'a wire::IndexInfo,
        terms: &Terms<'_>,
        fixed: &[(&IndexField, Values)],
        ids: IdOrder,
    ) -> Option<Self> {
        let free = index.fields.get(fixed.len()..)?;
        // Without an element to look for, a document has many rows or none.
        if free.iter().any(|field| field.array) {
            return None;
        }
        let null = encoded(&Value::Null, Case::Exact);
        let is_one_value = |(_, values): &(&IndexField, Values)| values.len() == 1 && !values.contains(&null);
        let is_lookup =
            index.unique && !index.partition_scope && free.is_empty() && fixed.iter().all(is_one_value);
        let order: &[&Key] = if is_lookup { &[] } else { &terms.order };
        let is_fixed = |key: &Key| fixed.iter().any(|(field, _)| field.path == key.path && !field.array);
        let (leading, rest) = order.split_at_checked(order.iter().take_while(|key| is_fixed(key)).count())?;
        let against = |(key, field): (&&Key, &IndexField)| key.descending != field.descending;
        let reverse = rest.iter().zip(free).next().map_or(terms.descending, against);
        let follows = |pair: (&&Key, &IndexField)| pair.0.path == pair.1.path && against(pair) == reverse;
        let later = free.iter().skip(1).filter(|field| !terms.is_constant(&field.path));
        let sorting: Vec<&IndexField> = free.first().into_iter().chain(later).collect();
        if rest.len() > sorting.len() || !rest.iter().zip(sorting).all(follows) {
            return None;
        }
        let ranges: Vec<_> = free
            .first()
            .into_iter()
            .flat_map(|field| terms.on(&field.path))
            .filter(|term| term.is_range())
            .collect();
        let narrows = !ranges.is_empty() || fixed.iter().any(|(_, values)| !values.contains(&null));
        if !narrows && (rest.is_empty() || !leading.is_empty()) {
            return None;
        }
        // Unless the index keeps nulls, only some of the documents without the field have a row.
        let skips_nulls = !narrows && (!index.keeps_nulls || terms.excludes_null_from_order());
        let bounded = free.first().filter(|_| skips_nulls || !ranges.is_empty());
        let (start, end, gap) = match bounded {
            Some(field) if index.has_ordered_ids(field) && !ranges.is_empty() => {
                let [first, second] = id_ranges(field, &ranges, ids);
                (first.start, second.end, Some(first.end..second.start))
            }
            Some(field) => {
                let (start, end) = range(field, &ranges, |_| false);
                (start, end, None)
            }
            None => (Vec::new(), Vec::new(), None),
        };
        let served = |(field, _): &(&IndexField, Values)| {
            if field.array {
                1
            } else {
                terms.on(&field.path).filter(|term| term.relation != Relation::Has).count()
            }
        };
        let choice = |(position, (field, values)): (usize, &(&IndexField, Values))| {
            // Without an order, that of the index. Never by element: a document's rows must rank alike to count once.
            let (rank, descending) = match leading.iter().enumerate().find(|(_, key)| key.path == field.path)
            {
                Some((rank, key)) => (Some(rank), key.descending != reverse),
                None => (
                    (order.is_empty() && !field.array && values.len() > 1).then_some(position),
                    field.descending,
                ),
            };
            wire::Choice {
                values: values.iter().map(|value| Bytes::from(stored(field, value.clone()))).collect(),
                rank: rank.and_then(|rank| u32::try_from(rank).ok()),
                inverted: descending != field.descending,
            }
        };
        let is_whole =
            !terms.has_others && fixed.iter().map(served).sum::<usize>() + ranges.len() == terms.list.len();
        let bounds_ids = index.orders_ids && terms.on("id").any(Term::is_range);
        Some(Self {
            index,
            choices: fixed.iter().enumerate().map(choice).collect(),
            start,
            end,
            gap,
            reverse,
            words: None,
            narrows,
            is_whole,
            is_precise: is_whole && !bounds_ids,
            has_range: !ranges.is_empty(),
            unique: is_lookup
                .then(|| fixed.iter().flat_map(|(_, values)| values).flatten().copied().collect()),
        })
    }

    /// For a word index that has all fields of one of the searches in `terms`. It disregards their order.
    pub fn of_words(index: &'a wire::IndexInfo, terms: &Terms<'_>) -> Option<Self> {
        let is_covered = |search: &Searched<'_>| {
            search.paths.iter().all(|path| index.has_field(path, wire::FieldKind::Words))
        };
        let queries: Vec<_> =
            terms.searches().into_iter().filter(is_covered).map(|search| search.query).collect();
        let mut rows = (!queries.is_empty()).then(|| words::wanted(index.tokenizer(), &queries))?;
        rows.fields = index.fields.iter().map(|field| field.path.clone()).collect();
        let (mut choices, mut start, mut end, mut gap) = (Vec::new(), Vec::new(), Vec::new(), None);
        if rows.whole.is_empty() && !rows.prefix.is_empty() {
            // The overflow rows come first.
            (start, end) = (words::OVERFLOW.to_vec(), after(&rows.prefix));
            gap = Some(after(words::OVERFLOW)..rows.prefix.to_vec());
        } else {
            let overflow = (!rows.whole.is_empty()).then_some(Bytes::from_static(words::OVERFLOW));
            choices.push(wire::Choice { values: overflow.into_iter().collect(), ..Default::default() });
        }
        Some(Self {
            index,
            choices,
            start,
            end,
            gap,
            reverse: false,
            words: Some(Box::new(rows)),
            narrows: true,
            is_whole: false,
            is_precise: false,
            has_range: false,
            unique: None,
        })
    }

    /// Greater is better.
    pub fn merit(&self) -> (bool, bool, usize, bool) {
        (self.unique.is_some(), self.narrows, self.choices.len() + usize::from(self.has_range), self.is_whole)
    }

    pub fn claim(&self) -> Option<wire::DocumentKey> {
        self.unique.as_ref().map(|values| claim_key(self.index, "", values))
    }
}

fn encoded(value: &Value<'_>, case: Case) -> Vec<u8> {
    let mut bytes = Vec::new();
    value.encode(case, &mut bytes);
    bytes
}

fn stored(field: &IndexField, mut value: Vec<u8>) -> Vec<u8> {
    if field.descending {
        invert(&mut value);
    }
    value
}

/// The values of `term` that are null or have the field's type. Others equal nothing.
fn fitting(field: &IndexField, term: &Term<'_>, as_ids: bool) -> Values {
    let values = term
        .values
        .iter()
        .filter(|value| term.is_time || value.kind().is_none_or(|kind| kind == field.kind()));
    let encodings = values.map(|value| match value {
        Value::Text(id) if as_ids => {
            let mut bytes = Vec::new();
            encode_id(id, field.case(), &mut bytes);
            bytes
        }
        _ => encoded(value, field.case()),
    });
    encodings.collect()
}

/// `None` if the filter lists no values for the field.
fn values_of(field: &IndexField, terms: &Terms<'_>, as_ids: bool) -> Option<Values> {
    let relation = if field.array { Relation::Has } else { Relation::OneOf };
    let mut values = fitting(field, terms.on(&field.path).find(|term| term.relation == relation)?, as_ids);
    values.retain(|value| value.len() <= INDEX_VALUE_BYTES_MAX + 2 * INDEX_FIELDS_MAX);
    let null = encoded(&Value::Null, Case::Exact);
    for term in terms.on(&field.path).filter(|_| !field.array) {
        let others = fitting(field, term, as_ids);
        values.retain(|value| match term.relation {
            Relation::Has | Relation::Prefix => true,
            Relation::OneOf => others.contains(value),
            // The nodes test it.
            Relation::Range(_) if as_ids => *value != null,
            Relation::Range(operator) => {
                *value != null && others.iter().any(|bound| operator.holds(value.cmp(bound)))
            }
        });
    }
    Some(values)
}

/// The positions of the ids of digits and of the other ids that may meet all of `ranges`, the lower ones first.
fn id_ranges(field: &IndexField, ranges: &[&Term<'_>], order: IdOrder) -> [Range<Vec<u8>>; 2] {
    let is_paging = |term: &Term<'_>| match (term.relation, term.values.as_slice()) {
        (Relation::Range(_), [Value::Text(bound)]) => order.applies_to(bound),
        _ => false,
    };
    // Ids of digits on both sides of any position can pass a comparison as text.
    let bounds_digits = |term: &&Term<'_>| match (term.relation, term.values.as_slice()) {
        (Relation::Range(operator), [Value::Text(bound)]) => {
            let is_lower = matches!(operator, Operator::Greater | Operator::AtLeast);
            is_paging(term) || (is_lower && &**bound >= AFTER_DIGITS)
        }
        _ => term.prefixes(field).iter().flatten().all(|prefix| prefix.as_str() >= AFTER_DIGITS),
    };
    let of_digits: Vec<_> = ranges.iter().copied().filter(bounds_digits).collect();
    let within = |tag: u8, (start, end): (Vec<u8>, Vec<u8>)| {
        let lowest = stored(field, vec![tag]);
        let highest = after(&lowest);
        let start = start.clamp(lowest, highest.clone());
        let end = end.clamp(start.clone(), highest);
        start..end
    };
    let [digits, others] = ID_TAGS;
    let digits = within(digits, range(field, &of_digits, |_| true));
    let others = within(others, range(field, ranges, is_paging));
    if field.descending { [others, digits] } else { [digits, others] }
}

/// The positions of the values other than null that meet all of `ranges`. `is_id` says whose bounds are encoded as ids.
pub(super) fn range(
    field: &IndexField,
    ranges: &[&Term<'_>],
    is_id: impl Fn(&Term<'_>) -> bool,
) -> (Vec<u8>, Vec<u8>) {
    let null = stored(field, encoded(&Value::Null, Case::Exact));
    // No value starts with 0xff, inverted or not.
    let (mut start, mut end) =
        if field.descending { (Vec::new(), null) } else { (after(&null), vec![u8::MAX]) };
    for term in ranges {
        if let Some(prefixes) = term.prefixes(field) {
            let [one, other] = prefixes.map(|prefix| {
                let mut at = stored(field, encoded(&Value::Text(prefix.into()), field.case()));
                // The terminator.
                at.pop();
                at
            });
            end = end.min(after(&one).max(after(&other)));
            start = start.max(one.min(other));
            continue;
        }
        let (Relation::Range(operator), Some(bound)) =
            (term.relation, fitting(field, term, is_id(term)).pop_first())
        else {
            return (end.clone(), end);
        };
        let at = stored(field, bound);
        let is_inclusive = matches!(operator, Operator::AtMost | Operator::AtLeast);
        if matches!(operator, Operator::Less | Operator::AtMost) == field.descending {
            start = start.max(if is_inclusive { at } else { after(&at) });
        } else {
            end = end.min(if is_inclusive { after(&at) } else { at });
        }
    }
    (start, end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Expression;

    #[test]
    fn a_field_with_one_value_does_not_interrupt_the_order() {
        let paths = ["a", "b", "c", "d"];
        let fields = paths.map(|path| IndexField { path: path.to_owned(), ..Default::default() });
        let index = wire::IndexInfo { fields: fields.to_vec(), ..Default::default() };
        let order = paths.map(|path| Key { path: path.to_owned(), descending: false });
        let filter = Expression::parse(r#"a = "x" AND c = "y""#).unwrap();
        let fit = Fit::new(&index, &Terms::new(Some(&filter), &order)).unwrap();
        assert!(fit.narrows && !fit.is_whole);
    }
}
