//! Plans the parts of a query that concern the documents' keys.
//!
//! - In a sorted collection, the filter `id = "acme"` names a partition, which can be read without an index.
//! - `start` and `end` bound the sort keys within a partition.
//! - The **order of ids** has ids of digits as numbers, before all others: `9`, `10`, `a`. Older indexes have them as
//!   text: `10`, `9`, `a`. A query's order, its bounds on `id` and its index must agree, or paging would lose documents.

use std::collections::BTreeSet;

use borough_proto::ClusterMap;
use borough_proto::cluster::format::Feature;
use borough_proto::limits::{ID_BYTES_MAX, SHORTCUT_KEYS_MAX, SORT_BYTES_MAX};
use borough_proto::rest::error::Problem;
use borough_proto::rest::http_api::QueryRequest;
use borough_proto::wire::{self, IdOrder, IndexState};

use super::fit::AFTER_DIGITS;
use super::scope::Scope;
use super::terms::{Relation, Terms};
use super::{Search, Selection, bad, guard};
use crate::index::definition::condition_bounds_id;
use crate::index::value::Value;
use crate::language::expression::IdBound;
use crate::language::filter::{Operator, within};
use crate::{Case, Expression, Invalid};

/// The members of `request` that bound its sort keys, each with its name.
fn bounds(request: &QueryRequest) -> impl Iterator<Item = (&'static str, &str)> {
    let both = [("start", request.start.as_deref()), ("end", request.end.as_deref())];
    both.into_iter().filter_map(|(name, bound)| Some((name, bound?)))
}

pub(super) fn check_range(request: &QueryRequest) -> Result<(), Invalid> {
    bounds(request).try_for_each(|(name, bound)| within(name, bound.len(), SORT_BYTES_MAX, "bytes"))
}

impl Search {
    /// Plans it in the partition that its filter names with `id = "..."`, if there is one.
    pub(super) fn plan_in_named_partition(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
    ) -> Option<Result<Selection, Problem>> {
        let terms = Terms::new(self.filter.as_ref(), &[]);
        if !self.may_name_partitions(map, collection, &terms) {
            return None;
        }
        // A number asks for the items that store it as an id of their own.
        let id = terms.on("id").find_map(|term| match (term.relation, term.values.as_slice()) {
            (Relation::OneOf, [Value::Text(id)]) if id.len() <= ID_BYTES_MAX => Some(id.to_string()),
            _ => None,
        })?;
        let is_partition_inferred = self.request.page_token.is_none();
        // The filter narrows the query to the partition, so a URL may read all of that.
        let planned = Self { is_in_url: false, ..self.clone() }.plan_in(map, collection, Some(&id));
        Some(planned.map(|selection| Selection { is_partition_inferred, ..selection }))
    }

    /// Plans a word search in the few partitions that its filter names with `id IN (...)`, if it does.
    pub(super) fn plan_in_named_partitions(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
    ) -> Option<Result<Selection, Problem>> {
        self.filter.as_ref().filter(|filter| filter.has_search())?;
        let partitions = Some(self.named_partitions(map, collection)?);
        let is_partition_inferred = self.request.page_token.is_none();
        let planned = Self { partitions, ..self.clone() }.plan_in(map, collection, None);
        Some(planned.map(|selection| Selection { is_partition_inferred, ..selection }))
    }

    /// The few ids of which every match has one, as its key or as a field of its own.
    pub(super) fn named_partitions(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
    ) -> Option<BTreeSet<String>> {
        let terms = Terms::new(self.filter.as_ref(), &[]);
        let id = |value: &&Value<'_>| match value {
            Value::Text(id) if id.len() <= ID_BYTES_MAX => Some(id.to_string()),
            _ => None,
        };
        let lists = terms.on("id").filter(|term| term.relation == Relation::OneOf);
        let ids: BTreeSet<_> =
            lists.filter_map(|term| term.values.iter().map(id).collect()).min_by_key(BTreeSet::len)?;
        (ids.len() <= SHORTCUT_KEYS_MAX && self.may_name_partitions(map, collection, &terms)).then_some(ids)
    }

    fn may_name_partitions(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        terms: &Terms<'_>,
    ) -> bool {
        let ready = map.indexes_of(collection.id).filter(|index| index.state() == IndexState::Ready);
        let mut fields = ready.flat_map(|index| &index.fields);
        let has_other_spellings = terms.says_time("id")
            || map.case_of(collection.id, "id").is_some_and(|case| case != Case::Exact)
            || fields.any(|field| field.path == "id" && field.kind() == wire::FieldKind::Timestamp);
        collection.sort_key && !has_other_spellings
    }

    pub(super) fn has_range(&self) -> bool {
        bounds(&self.request).next().is_some()
    }

    /// Whether it uses no index. Rows are not in the order of keys, and a filter would test a stored `sort` field.
    pub(super) fn reads_by_key(&self) -> bool {
        self.request.scan == Some(true) || self.has_range()
    }

    /// Refuses a range of sort keys outside a partition.
    pub(super) fn forbid_range(&self, collection: &wire::CollectionInfo) -> Result<(), Problem> {
        let Some((name, _)) = bounds(&self.request).next() else { return Ok(()) };
        let detail = format!(
            "applies to the sort keys of one id; use /v1/{}/{{id}}:query or :aggregate",
            collection.name
        );
        Err(bad(Invalid::new(name, detail)))
    }

    /// Narrows `scan`, which reads the documents of a partition, to the range of sort keys.
    pub(super) fn narrow_to_range(&self, scan: &mut wire::IndexScan) {
        let QueryRequest { start, end, .. } = &self.request;
        if end.as_ref().is_some_and(String::is_empty) {
            // No key comes before the empty one, but nodes take an empty end for none.
            scan.start = vec![0_u8].into();
            scan.end = vec![0_u8].into();
        } else {
            scan.start = start.clone().unwrap_or_default().into();
            scan.end = end.clone().unwrap_or_default().into();
        }
    }
}

/// Whether its condition compares ids as they are stored, so that it may lack a match of the same text in a query.
pub(super) fn bounds_stored_ids(index: &wire::IndexInfo) -> bool {
    !index.condition.is_empty()
        && !Feature::TextBounds.is_in(index.defined_in)
        && Expression::parse(&index.condition).is_ok_and(|own| own.quoted_number().is_some())
}

impl Scope<'_> {
    /// Whether the rows of `index` have all matches, in the right order, if ids compare like this.
    pub(super) fn agrees_on_ids(&self, index: &wire::IndexInfo, order: IdOrder) -> bool {
        if self.has_id_order() {
            order != IdOrder::Numeric || !condition_bounds_id(index)
        } else {
            !index.orders_ids
        }
    }

    /// Whether the collection has the order of ids. An index from before format 6 that has them as text decides, even
    /// where it is not used.
    fn has_id_order(&self) -> bool {
        let has_text = |index: &&wire::IndexInfo| {
            let is_in_condition = || !Feature::IdOrder.is_in(index.defined_in) && condition_bounds_id(index);
            index.state() == IndexState::Ready && (index.has_ids_as_text() || is_in_condition())
        };
        // In a sorted collection, a stored id need not be the key.
        !self.collection.sort_key && !self.usable.iter().any(has_text)
    }

    /// The string bounds on `id` in its filter.
    pub(super) fn id_bounds(&self) -> Vec<IdBound> {
        self.search.filter.as_ref().map(Expression::id_bounds).unwrap_or_default()
    }

    /// Whether the search has that order, and not that of text.
    ///
    /// A bound that is inclusive, or at the far end of the order, is no cursor. It compares text as it does without the
    /// order, and is the same on all pages, so it can decide for them all. So does any bound of a write.
    pub(super) fn orders_by_id(&self) -> bool {
        let key = self.search.order.iter().find(|key| key.path == "id");
        let is_write = guard::is_write(&self.search.request);
        let keeps_text =
            |bound: &IdBound| key.is_some_and(|key| is_write || !bound.is_cursor(key.descending));
        self.has_id_order() && !self.id_bounds().iter().any(keeps_text)
    }

    /// How its bounds on `id` compare. They always agree with an order by id, or paging would lose documents.
    pub(super) fn id_order(&self) -> IdOrder {
        let is_ordered = self.search.order.iter().any(|key| key.path == "id") && self.sort_key("id").by_id;
        if is_ordered && !self.id_bounds().is_empty() { IdOrder::Numeric } else { IdOrder::Text }
    }

    /// Whether its bounds make it order all ids as text, also those that are stored as numbers.
    pub(super) fn orders_ids_as_text(&self) -> bool {
        !self.collection.sort_key && !self.orders_by_id() && !self.id_bounds().is_empty()
    }

    /// Whether the nodes must sort, because `index` has the order of ids and the search has not.
    pub(super) fn misorders_ids(&self, terms: &Terms<'_>, index: &wire::IndexInfo) -> bool {
        if index.has_field("id", wire::FieldKind::Number) {
            return terms.order.iter().any(|key| key.path == "id") && self.orders_ids_as_text();
        }
        // The two orders differ only in the ids of digits.
        let excludes_digits = terms.on("id").any(|term| match (term.relation, term.values.as_slice()) {
            (Relation::Range(Operator::Greater | Operator::AtLeast), [Value::Text(bound)]) => {
                &**bound >= AFTER_DIGITS
            }
            _ => false,
        });
        index.orders_ids
            && terms.order.iter().any(|key| key.path == "id")
            && !excludes_digits
            && !self.orders_by_id()
    }
}

impl Terms<'_> {
    /// A bound such as `sort > 9` tests the stored numbers, so only their order lets it page, and not that of the keys.
    pub(super) fn bounds_sort_by_number(&self) -> bool {
        self.on("sort").any(|term| term.is_range() && term.kinds().contains(&wire::FieldKind::Number))
    }
}
