//! The groups of an aggregate: a node adds documents to them, and a reader merges those of the nodes.
//!
//! Values with equal keys can differ in spelling. The least spelling is kept, so that the result does not depend on the shards.

use std::borrow::Cow;
use std::collections::BTreeMap;

use borough_proto::limits::{
    AGGREGATE_SELECT_MAX, AGGREGATE_VALUE_BYTES_MAX, DOCUMENT_BYTES_MAX, ELEMENT_GROUPS_BYTES_MAX,
    GROUP_FIELDS_MAX, SUM_PLACES_MAX,
};
use borough_proto::wire::{self, AggregateGroup, MeasureKind, PartialValue};
use bytes::Bytes;
use serde_json::value::RawValue;

use super::sum;
use crate::index::row::Source;
use crate::index::value::Value;
use crate::language::filter::within;
use crate::language::path::{self, Found};
use crate::planner::search::encode_sort_key;
use crate::{Case, Invalid};

/// A node ends its reply at this size, and the reader asks for the rest.
const REPLY_BYTES_MAX: usize = 1 << 20;
/// Arrays and objects that are nested deeper are compared as text.
const DEPTH_MAX: usize = 16;
/// About the size of a [`PartialValue`]. It is fixed, so that a result within the limits stays so in later versions.
const VALUE_BYTES: usize = 88;
/// Grouping by the elements of an array can cost as much as reading it this often.
const ELEMENT_PASSES: usize = 16;
/// If there are too many groups, the refusal names a document that is in at least this many.
const WIDE_GROUPS_MIN: usize = 100;

/// Why a document could not be added.
#[derive(Debug, Clone)]
struct Refusal {
    detail: String,
    /// Otherwise it is past a limit.
    is_mistyped: bool,
}

/// Partial results, in the order of their keys.
#[derive(Debug, Clone)]
pub struct Groups {
    request: wire::Aggregate,
    /// The position of the path with `[]` among those that form the groups.
    array: Option<usize>,
    groups: BTreeMap<Bytes, AggregateGroup>,
    bytes: usize,
    refusal: Option<Refusal>,
    /// See [`wire::AggregateGroups`].
    widest: Option<wire::DocumentCount>,
    /// The current document's key, kept to reuse its memory.
    key: Vec<u8>,
}

impl Groups {
    pub fn new(request: wire::Aggregate) -> Self {
        let array = request.group_by.iter().position(|key| path::has_each(&key.path));
        Self {
            request,
            array,
            groups: BTreeMap::new(),
            bytes: 0,
            refusal: None,
            widest: None,
            key: Vec::new(),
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
        let groups = Self::new(request.clone());
        for (position, field) in groups.paths().iter().enumerate() {
            let validate =
                if groups.array == Some(position) { path::validate } else { path::validate_single };
            validate(field, "select")?;
        }
        Ok(groups)
    }

    /// Whether it groups by the elements of an array.
    pub(crate) fn has_elements(&self) -> bool {
        self.array.is_some()
    }

    /// About how often [`Self::add`] may read a document.
    pub fn passes(&self) -> usize {
        if self.has_elements() { ELEMENT_PASSES } else { 0 }
    }

    /// What [`Self::add`] needs of each document.
    pub fn paths(&self) -> Vec<String> {
        let measured = self.request.measures.iter().filter_map(|measure| measure.field.as_ref());
        self.request.group_by.iter().chain(measured).map(|field| field.path.clone()).collect()
    }

    pub fn count(&self) -> usize {
        self.groups.len()
    }

    /// An estimate of its memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a node must end its reply.
    pub fn is_full(&self) -> bool {
        self.refusal.is_some() || self.bytes >= REPLY_BYTES_MAX
    }

    /// `found` is what the document has at each of [`Self::paths`].
    pub fn add(&mut self, document: Source<'_>, found: &[Found<'_>]) {
        let added = match self.array {
            Some(array) => self.add_elements(array, document, found),
            None => self.try_add(document, found),
        };
        if let Err(refusal) = added {
            self.refusal = Some(refusal);
        }
    }

    /// Merges in a document that is in many groups.
    pub fn note(&mut self, widest: Option<wire::DocumentCount>) {
        self.widest = self.widest.take().into_iter().chain(widest).max_by_key(|wide| wide.count);
    }

    /// Adds the document once for each distinct element of the array at this position, or as null if it has none.
    fn add_elements(
        &mut self,
        array: usize,
        document: Source<'_>,
        found: &[Found<'_>],
    ) -> Result<(), Refusal> {
        let Self { request, key: encoded, .. } = self;
        let (Some(key), Some(&whole)) = (request.group_by.get(array), found.get(array)) else {
            return Ok(());
        };
        let measured = request.measures.iter().filter_map(|measure| measure.field.as_ref());
        let mut other_bytes = 0;
        for (position, (key, &found)) in request.group_by.iter().chain(measured).zip(found).enumerate() {
            if position != array {
                other_bytes += VALUE_BYTES + Field { key, document, found }.json().len();
            }
        }
        let (mut distinct, mut bytes) = (BTreeMap::<Vec<u8>, &str>::new(), 0);
        for json in path::elements(whole, &key.path).unwrap_or_default() {
            let element = Field { key, document, found: Found::Value(json) };
            encoded.clear();
            element.encode(encoded);
            if let Some(kept) = distinct.get_mut(encoded.as_slice()) {
                *kept = json.min(*kept);
                continue;
            }
            bytes += VALUE_BYTES + json.len() + other_bytes;
            if bytes > ELEMENT_GROUPS_BYTES_MAX {
                return Err(element.refusal(&format!("more than {ELEMENT_GROUPS_BYTES_MAX} bytes of groups")));
            }
            distinct.insert(encoded.clone(), json);
        }
        if distinct.len() >= WIDE_GROUPS_MIN {
            self.note(Some(wire::DocumentCount { document: document.label(), count: distinct.len() as u64 }));
        }
        let (mut values, null) = (found.to_vec(), distinct.is_empty().then_some(Found::Nothing));
        for element in distinct.into_values().map(Found::Value).chain(null) {
            if let Some(value) = values.get_mut(array) {
                *value = element;
            }
            self.try_add(document, &values)?;
        }
        Ok(())
    }

    fn try_add(&mut self, document: Source<'_>, found: &[Found<'_>]) -> Result<(), Refusal> {
        let Self { request, groups, bytes, key, .. } = self;
        let (grouped, measured) = found.split_at_checked(request.group_by.len()).unwrap_or_default();
        let fields =
            || request.group_by.iter().zip(grouped).map(|(key, &found)| Field { key, document, found });
        key.clear();
        let mut left = DOCUMENT_BYTES_MAX;
        for field in fields() {
            // Only paths that overlap can take more than their document.
            left = left
                .checked_sub(field.stored().len())
                .ok_or_else(|| field.refusal(&format!("a group of more than {DOCUMENT_BYTES_MAX} bytes")))?;
            field.encode(key);
        }
        let group = match groups.get_mut(key.as_slice()) {
            Some(group) => group,
            None => {
                let empty = PartialValue { skipped: Some(0), ..Default::default() };
                let values = vec![empty; request.measures.len()];
                let fields = fields().map(|field| field.json().into_owned()).collect();
                let group = AggregateGroup { key: Bytes::copy_from_slice(key), fields, count: 0, values };
                *bytes += size(&group);
                groups.entry(group.key.clone()).or_insert(group)
            }
        };
        let before = size(group);
        group.count += 1;
        group.fields.iter_mut().zip(fields()).for_each(|(kept, field)| keep_least(kept, &field.json()));
        for ((measure, value), &found) in request.measures.iter().zip(&mut group.values).zip(measured) {
            if let Some(field) = &measure.field {
                Field { key: field, document, found }.add_to(value, measure.kind(), key)?;
            }
        }
        *bytes = *bytes - before + size(group);
        Ok(())
    }

    /// Adds a group of a node's reply.
    pub fn merge(&mut self, mut other: AggregateGroup) {
        let Some(group) = self.groups.get_mut(&other.key) else {
            // A slice would keep the whole message in memory.
            other.key = Bytes::copy_from_slice(&other.key);
            other.values.iter_mut().for_each(|value| value.key = Bytes::copy_from_slice(&value.key));
            self.bytes += size(&other);
            self.groups.insert(other.key.clone(), other);
            return;
        };
        let before = size(group);
        group.count = group.count.saturating_add(other.count);
        group.fields.iter_mut().zip(&other.fields).for_each(|(kept, json)| keep_least(kept, json));
        for ((measure, value), part) in self.request.measures.iter().zip(&mut group.values).zip(&other.values)
        {
            match measure.kind() {
                MeasureKind::Sum => sum::merge(value, part),
                kind @ (MeasureKind::Min | MeasureKind::Max) => offer(value, kind, &part.key, &part.json),
            }
        }
        self.bytes = self.bytes - before + size(group);
    }

    /// Leaves it empty.
    pub fn take(&mut self) -> wire::AggregateGroups {
        self.bytes = 0;
        let groups = std::mem::take(&mut self.groups).into_values().collect();
        let refusal = self.refusal.take();
        wire::AggregateGroups {
            groups,
            is_mistyped: refusal.as_ref().is_some_and(|refusal| refusal.is_mistyped),
            refusal: refusal.map(|refusal| refusal.detail),
            widest: self.widest.take(),
        }
    }
}

/// One field of one document.
struct Field<'a> {
    key: &'a wire::SortKey,
    document: Source<'a>,
    found: Found<'a>,
}

impl<'a> Field<'a> {
    /// As callers see the document, with the `id` and `sort` that a read adds.
    fn json(&self) -> Cow<'a, str> {
        match (self.document.value_from(&self.key.path, || Found::Nothing), self.found) {
            (Some(Value::Text(added)), _) => serde_json::Value::from(&*added).to_string().into(),
            (_, Found::Value(json)) => json.into(),
            (_, Found::Nothing | Found::NoObject) => "null".into(),
        }
    }

    /// Empty if the body has nothing there.
    fn stored(&self) -> &'a str {
        if let Found::Value(json) = self.found { json } else { "" }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let json = self.stored();
        encode_sort_key(self.key, self.document, self.found, out);
        // In a sort, all arrays tie, as do all objects and all strings with an unpaired surrogate.
        if json.starts_with(['[', '{']) || (json.contains("\\u") && Value::from_json(json).is_none()) {
            encode_contents(json, DEPTH_MAX, out);
        }
    }

    fn add_to(
        &self,
        value: &mut PartialValue,
        kind: MeasureKind,
        buffer: &mut Vec<u8>,
    ) -> Result<(), Refusal> {
        let json = self.json();
        match kind {
            MeasureKind::Sum if json.starts_with(|first: char| first == '-' || first.is_ascii_digit()) => {
                sum::add(value, &json).ok_or_else(|| {
                    self.refusal(&format!("a number with digits over {SUM_PLACES_MAX} places from the point"))
                })?;
            }
            MeasureKind::Sum if sum::is_number_as_text(&json) => return Err(self.mistyped()),
            MeasureKind::Sum if json != "null" => value.skipped = value.skipped.map(|count| count + 1),
            MeasureKind::Min | MeasureKind::Max if json != "null" => {
                if json.len() > AGGREGATE_VALUE_BYTES_MAX {
                    return Err(self.refusal(&format!("more than {AGGREGATE_VALUE_BYTES_MAX} bytes")));
                }
                buffer.clear();
                self.encode(buffer);
                offer(value, kind, buffer, &json);
            }
            MeasureKind::Sum | MeasureKind::Min | MeasureKind::Max => {}
        }
        Ok(())
    }

    fn refusal(&self, what: &str) -> Refusal {
        let (document, path) = (self.document.label(), &self.key.path);
        let detail = format!("{document} has {what} in {path:?}; leave it out with a filter");
        Refusal { detail, is_mistyped: false }
    }

    fn mistyped(&self) -> Refusal {
        let (document, path) = (self.document.label(), &self.key.path);
        let detail = format!(
            "{document} has a number written as text in {path:?}, which sum and avg cannot add; store it as a number, \
             or to leave such documents out, add the condition {} IS NUMBER to the filter",
            path::parsable(path)
        );
        Refusal { detail, is_mistyped: true }
    }
}

/// Appends bytes that are the same for equal values, whatever their spacing and the order of their members.
fn encode_contents(json: &str, depth: usize, out: &mut Vec<u8>) {
    let opens = |bracket: char| depth > 0 && json.starts_with(bracket);
    if opens('[') {
        out.push(6);
        for element in path::array(json.as_bytes()).unwrap_or_default() {
            encode_contents(element, depth - 1, out);
        }
    } else if opens('{')
        && let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(json)
    {
        out.push(7);
        for (name, value) in members {
            Value::Text(name.into()).encode(Case::Exact, out);
            encode_contents(value.get(), depth - 1, out);
        }
    } else if let Some(value) = Value::from_json(json) {
        value.encode(Case::Exact, out);
    } else {
        out.push(8);
        Value::Text(json.into()).encode(Case::Exact, out);
    }
    out.push(0);
}

fn keep_least(kept: &mut String, json: &str) {
    if json < kept.as_str() {
        *kept = json.to_owned();
    }
}

/// Keeps the least or the greatest key. An empty one stands for no value.
fn offer(kept: &mut PartialValue, kind: MeasureKind, key: &[u8], json: &str) {
    let order = if kind == MeasureKind::Max { kept.key[..].cmp(key) } else { key.cmp(&kept.key[..]) };
    if !key.is_empty() && (kept.key.is_empty() || order.then_with(|| json.cmp(kept.json.as_str())).is_lt()) {
        (kept.key, kept.json) = (Bytes::copy_from_slice(key), json.to_owned());
    }
}

fn size(group: &AggregateGroup) -> usize {
    let value =
        |value: &PartialValue| VALUE_BYTES + value.key.len() + value.json.len() + 32 * value.limbs.len();
    let fields: usize = group.fields.iter().map(|json| size_of::<String>() + json.len()).sum();
    size_of::<AggregateGroup>() + group.key.len() + fields + group.values.iter().map(value).sum::<usize>()
}
