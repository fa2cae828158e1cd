//! The groups of an aggregate: a node adds documents to them, and a reader merges those of the nodes.

use std::collections::BTreeMap;

use borough_proto::limits::{
    AGGREGATE_SELECT_MAX, DOCUMENT_BYTES_MAX, ELEMENT_GROUPS_BYTES_MAX, GROUP_FIELDS_MAX,
    GROUPS_REPLY_BYTES_MAX,
};
use borough_proto::wire::{self, AggregateGroup, MeasureKind};
use bytes::Bytes;

use super::elements::{self, Elements};
use super::field::{Field, Refusal};
use super::partial::Partial;
use super::table::{FIELD_END, Table};
use crate::Invalid;
use crate::index::row::Source;
use crate::language::filter::within;
use crate::language::path::{self, Found};

/// About the size of a [`wire::PartialValue`]. It is fixed, so that a result within the limits stays so in later versions.
const VALUE_BYTES: usize = 88;
/// Going through the elements of arrays can cost as much as reading the document this often.
const ELEMENT_PASSES: usize = 16;
/// If there are too many groups, the refusal names a document that is in at least this many.
const WIDE_GROUPS_MIN: usize = 100;

/// Partial results.
#[derive(Debug, Clone)]
pub struct Groups {
    grouped: Grouped,
    /// The position of the path with `[]` among those that form the groups.
    array: Option<(usize, Elements)>,
    measures: Vec<Measure>,
    has_elements: bool,
    refusal: Option<Refusal>,
    /// See [`wire::AggregateGroups`].
    pub widest: Option<wire::DocumentCount>,
}

#[derive(Debug, Clone)]
struct Measure {
    kind: MeasureKind,
    key: wire::SortKey,
    elements: Option<Elements>,
}

/// The groups, and the fields that form them.
#[derive(Debug, Clone)]
struct Grouped {
    by: Vec<wire::SortKey>,
    table: Table,
    /// The current key and its JSON, kept to reuse their memory.
    key: Vec<u8>,
    fields: String,
}

impl Grouped {
    /// Counts a document in the group of these values, and returns its number.
    fn enter(&mut self, document: Source<'_>, found: &[Found<'_>]) -> Result<usize, Refusal> {
        self.key.clear();
        self.fields.clear();
        let mut left = DOCUMENT_BYTES_MAX;
        for (key, &found) in self.by.iter().zip(found) {
            let field = Field { key, document, found };
            // Only paths that overlap can take more than their document.
            left = left
                .checked_sub(field.stored().len())
                .ok_or_else(|| field.refusal(&format!("a group of more than {DOCUMENT_BYTES_MAX} bytes")))?;
            field.encode(&mut self.key);
            self.fields.push_str(&field.json());
            self.fields.push(FIELD_END);
        }
        Ok(self.table.add(&self.key, &self.fields, 1))
    }
}

/// The groups of one document with arrays.
struct Memberships<'a> {
    /// What the document has at the paths that form the groups, with nothing in place of the array.
    found: Vec<Found<'a>>,
    /// The array's elements, and the group of each.
    elements: Vec<&'a str>,
    groups: Vec<usize>,
    /// The group without an element, once the document is in it.
    rest: Option<usize>,
    /// What it adds to its groups, as the limit counts that.
    bytes: usize,
}

impl Memberships<'_> {
    /// The distinct groups within `scope`, or all that the document is in so far. Without any, it enters that of null.
    fn within(
        &mut self,
        scope: Option<&str>,
        grouped: &mut Grouped,
        document: Source<'_>,
        own: &mut Vec<usize>,
    ) -> Result<(), Refusal> {
        let range = scope.map_or(0..self.elements.len(), |scope| elements::inside(scope, &self.elements));
        own.clear();
        own.extend(self.groups.get(range).unwrap_or_default());
        own.extend(self.rest.filter(|_| scope.is_none()));
        own.sort_unstable();
        own.dedup();
        if own.is_empty() {
            if self.rest.is_none() {
                self.rest = Some(grouped.enter(document, &self.found)?);
            }
            own.extend(self.rest);
        }
        Ok(())
    }

    fn charge(&mut self, bytes: usize, field: &Field<'_>) -> Result<(), Refusal> {
        self.bytes += bytes;
        if self.bytes > ELEMENT_GROUPS_BYTES_MAX {
            return Err(field.refusal(&format!("more than {ELEMENT_GROUPS_BYTES_MAX} bytes of groups")));
        }
        Ok(())
    }
}

impl Groups {
    pub fn new(request: wire::Aggregate) -> Self {
        let wire::Aggregate { group_by: by, measures } = request;
        let mut paths = by.iter().map(|key| key.path.as_str()).enumerate();
        let array = paths.find(|(_, field)| path::has_each(field));
        let measure = |measure: wire::Measure| {
            let (kind, key) = (measure.kind(), measure.field.unwrap_or_default());
            Measure { kind, elements: Elements::of(&key.path, array.map(|(_, field)| field)), key }
        };
        let measures: Vec<_> = measures.into_iter().map(measure).collect();
        let array = array.and_then(|(position, field)| Some((position, Elements::of(field, None)?)));
        let table = Table::new(measures.iter().map(|measure| measure.kind).collect());
        Self {
            has_elements: array.is_some() || measures.iter().any(|measure| measure.elements.is_some()),
            grouped: Grouped { by, table, key: Vec::new(), fields: String::new() },
            array,
            measures,
            refusal: None,
            widest: None,
        }
    }

    /// For a request from another process.
    pub fn checked(request: &wire::Aggregate) -> Result<Self, Invalid> {
        within("groupBy", request.group_by.len(), GROUP_FIELDS_MAX, "fields")?;
        within("select", request.measures.len(), AGGREGATE_SELECT_MAX, "members")?;
        let is_known =
            |measure: &wire::Measure| measure.field.is_some() && MeasureKind::try_from(measure.kind).is_ok();
        if !request.measures.iter().all(is_known) {
            return Err(Invalid::new("select", "has a value that this node cannot compute"));
        }
        let measured = request.measures.iter().filter_map(|measure| measure.field.as_ref());
        request.group_by.iter().chain(measured).try_for_each(|key| path::validate(&key.path, "select"))?;
        let arrays = request.group_by.iter().filter(|key| path::has_each(&key.path)).count();
        within("groupBy", arrays, 1, "paths with []")?;
        Ok(Self::new(request.clone()))
    }

    /// About how often [`Self::add`] may read a document.
    pub fn passes(&self) -> usize {
        if self.has_elements { ELEMENT_PASSES } else { 0 }
    }

    /// What [`Self::add`] needs of each document.
    pub fn paths(&self) -> Vec<String> {
        let measured = self.measures.iter().map(|measure| &measure.key);
        self.grouped.by.iter().chain(measured).map(|field| field.path.clone()).collect()
    }

    pub(super) fn table(&self) -> &Table {
        &self.grouped.table
    }

    pub fn count(&self) -> usize {
        self.table().count()
    }

    /// The memory that the groups fill.
    pub fn filled_bytes(&self) -> usize {
        self.table().bytes()
    }

    /// The same with the room for further groups.
    pub fn allocated_bytes(&self) -> usize {
        self.table().allocated_bytes()
    }

    /// An estimate of their memory as a node's reply.
    pub fn bytes(&self) -> usize {
        let group = size_of::<AggregateGroup>()
            + self.grouped.by.len() * size_of::<String>()
            + self.measures.len() * VALUE_BYTES;
        self.filled_bytes() + self.count() * group
    }

    /// Whether a node must end its reply.
    pub fn is_full(&self) -> bool {
        self.refusal.is_some() || self.bytes() >= GROUPS_REPLY_BYTES_MAX
    }

    /// `found` is what the document has at each of [`Self::paths`].
    pub fn add(&mut self, document: Source<'_>, found: &[Found<'_>]) {
        let (grouped, measured) = found.split_at_checked(self.grouped.by.len()).unwrap_or_default();
        let added = if self.has_elements {
            self.add_elements(document, grouped, measured)
        } else {
            self.add_fields(document, grouped, measured)
        };
        if let Err(refusal) = added {
            self.refusal = Some(refusal);
        }
    }

    /// Merges in a document that is in many groups.
    pub fn note(&mut self, widest: Option<wire::DocumentCount>) {
        self.widest = self.widest.take().into_iter().chain(widest).max_by_key(|wide| wide.count);
    }

    fn add_fields(
        &mut self,
        document: Source<'_>,
        grouped: &[Found<'_>],
        measured: &[Found<'_>],
    ) -> Result<(), Refusal> {
        let group = self.grouped.enter(document, grouped)?;
        let Grouped { table, key: buffer, .. } = &mut self.grouped;
        for (position, (measure, &found)) in self.measures.iter().zip(measured).enumerate() {
            let field = Field { key: &measure.key, document, found };
            table.update(group, position, |value| field.add_to(value, buffer)).transpose()?;
        }
        Ok(())
    }

    /// Counts the document once for each distinct element, and adds the values of each scope to its groups.
    fn add_elements<'a>(
        &mut self,
        document: Source<'_>,
        grouped: &[Found<'a>],
        measured: &[Found<'a>],
    ) -> Result<(), Refusal> {
        let found = grouped.to_vec();
        let mut member =
            Memberships { found, elements: Vec::new(), groups: Vec::new(), rest: None, bytes: 0 };
        let whole = self.array.as_ref().and_then(|(position, _)| member.found.get_mut(*position));
        let array =
            elements::outline(whole.map_or(Found::Nothing, |whole| std::mem::replace(whole, Found::Nothing)));
        member.elements = self.array.as_ref().map(|(_, path)| path.values(&array)).unwrap_or_default();
        self.enter_elements(&mut member, document, measured)?;
        let mut own = Vec::new();
        member.within(None, &mut self.grouped, document, &mut own)?;
        // Those in the grouped array come first, because an element can put the document into the group of null.
        let all = self.measures.iter().zip(measured).enumerate();
        let (first, later): (Vec<_>, Vec<_>) = all.partition(|(_, (measure, _))| {
            measure.elements.as_ref().is_some_and(Elements::is_in_grouped_array)
        });
        for (position, (measure, &found)) in first.into_iter().chain(later) {
            let (values, scopes) = match &measure.elements {
                Some(path) if path.is_in_grouped_array() => (path.values(&array), Some(path.scopes(&array))),
                Some(path) => (path.values(&elements::outline(found)), None),
                None => (Vec::new(), None),
            };
            let field = |found| Field { key: &measure.key, document, found };
            let whole = scopes.is_none().then_some(None);
            for scope in scopes.into_iter().flatten().map(Some).chain(whole) {
                let mut part = Partial::new(measure.kind);
                let range = scope.map_or(0..values.len(), |scope| elements::inside(scope, &values));
                let inside = values.get(range).unwrap_or_default().iter().copied().map(Found::Value);
                for found in inside.chain(measure.elements.is_none().then_some(found)) {
                    field(found).add_to(&mut part, &mut self.grouped.key)?;
                }
                member.within(scope, &mut self.grouped, document, &mut own)?;
                if measure.elements.is_some() {
                    member.charge(own.len().saturating_sub(1) * part.allocated_bytes(), &field(found))?;
                }
                for &group in &own {
                    self.grouped.table.update(group, position, |value| value.merge(&part));
                }
            }
        }
        Ok(())
    }

    /// Counts the document in the group of each distinct element.
    fn enter_elements(
        &mut self,
        member: &mut Memberships<'_>,
        document: Source<'_>,
        measured: &[Found<'_>],
    ) -> Result<(), Refusal> {
        let Some(&(array, _)) = self.array.as_ref() else { return Ok(()) };
        let Grouped { by, key: encoded, .. } = &mut self.grouped;
        let Some(key) = by.get(array) else { return Ok(()) };
        let mut other_bytes = 0;
        for (_, (key, &found)) in by.iter().zip(&member.found).enumerate().filter(|(at, _)| *at != array) {
            other_bytes += VALUE_BYTES + Field { key, document, found }.json().len();
        }
        for (Measure { key, elements, .. }, &found) in self.measures.iter().zip(measured) {
            let repeated = elements.is_none().then(|| Field { key, document, found }.json().len());
            other_bytes += VALUE_BYTES + repeated.unwrap_or(0);
        }
        // The least spelling of each distinct element, and each element's place among those.
        let (mut distinct, mut places) = (Vec::<&str>::new(), Vec::new());
        let (mut known, elements) = (BTreeMap::<Vec<u8>, usize>::new(), std::mem::take(&mut member.elements));
        for &json in &elements {
            let element = Field { key, document, found: Found::Value(json) };
            encoded.clear();
            element.encode(encoded);
            let place = known.get(encoded.as_slice()).copied().unwrap_or(distinct.len());
            places.push(place);
            if let Some(kept) = distinct.get_mut(place) {
                *kept = json.min(*kept);
            } else {
                member.charge(VALUE_BYTES + json.len() + other_bytes, &element)?;
                known.insert(encoded.clone(), place);
                distinct.push(json);
            }
        }
        if distinct.len() >= WIDE_GROUPS_MIN {
            self.note(Some(wire::DocumentCount { document: document.label(), count: distinct.len() as u64 }));
        }
        let (mut found, mut groups) = (member.found.clone(), Vec::with_capacity(distinct.len()));
        for json in distinct {
            if let Some(value) = found.get_mut(array) {
                *value = Found::Value(json);
            }
            groups.push(self.grouped.enter(document, &found)?);
        }
        member.groups = places.into_iter().filter_map(|place| groups.get(place).copied()).collect();
        member.elements = elements;
        Ok(())
    }

    /// Adds a group of a node's reply.
    pub fn merge(&mut self, other: &AggregateGroup) {
        let Grouped { table, fields, .. } = &mut self.grouped;
        fields.clear();
        for json in &other.fields {
            fields.push_str(json);
            fields.push(FIELD_END);
        }
        let group = table.add(&other.key, fields, other.count);
        for (position, part) in other.values.iter().enumerate().take(self.measures.len()) {
            table.update(group, position, |value| value.merge_reply(part));
        }
    }

    /// A node's reply. Its groups have no order.
    pub fn into_reply(self) -> wire::AggregateGroups {
        let table = &self.grouped.table;
        let group = |number: usize| AggregateGroup {
            key: Bytes::copy_from_slice(table.key(number)),
            fields: table.fields(number).map(str::to_owned).collect(),
            count: table.documents(number),
            values: table.values(number).iter().map(Partial::to_reply).collect(),
        };
        wire::AggregateGroups {
            groups: (0..table.count()).map(group).collect(),
            is_mistyped: self.refusal.as_ref().is_some_and(|refusal| refusal.is_mistyped),
            refusal: self.refusal.map(|refusal| refusal.detail),
            widest: self.widest,
        }
    }
}
