//! JSON types of indexes and counts.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::data::field_path::canonical;
use crate::wire::{self, FieldKind};

/// The body of `PUT /admin/v1/collections/{name}/indexes/{index}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct IndexDefinition {
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 4))]
    pub fields: Vec<IndexField>,
    /// No two documents may have the same values. Documents with a null or missing field are exempt.
    #[serde(default)]
    pub unique: bool,
    #[serde(default)]
    pub scope: IndexScope,
    /// A condition such as `deletedAt = null`. Other documents are left out, also from `unique`.
    #[serde(
        default,
        rename = "where",
        deserialize_with = "not_empty",
        skip_serializing_if = "Option::is_none"
    )]
    #[cfg_attr(feature = "openapi", schema(min_length = 1))]
    pub condition: Option<String>,
    /// What `ignoreCase` ignores. By default an existing index keeps its folding, and a new one gets `unicode`, or `ascii`
    /// below data format 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folding: Option<Folding>,
}

/// `unicode` ignores case in all alphabets, and how a letter is composed. `ascii` treats only A-Z as a-z.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Folding {
    Ascii,
    Unicode,
}

/// An empty condition would silently index every document.
fn not_empty<'de, D: Deserializer<'de>>(member: D) -> Result<Option<String>, D::Error> {
    match Option::<String>::deserialize(member)? {
        Some(text) if text.is_empty() => Err(serde::de::Error::custom("the condition is empty")),
        condition => Ok(condition),
    }
}

impl IndexDefinition {
    pub fn new(fields: impl IntoIterator<Item = IndexField>) -> Self {
        let fields = fields.into_iter().collect();
        Self { fields, unique: false, scope: IndexScope::Collection, condition: None, folding: None }
    }

    /// Makes it a partial index, of the documents that meet `condition`.
    #[must_use]
    pub fn only_where(self, condition: impl Into<String>) -> Self {
        Self { condition: Some(condition.into()), ..self }
    }

    #[must_use]
    pub fn unique(self) -> Self {
        Self { unique: true, ..self }
    }

    #[must_use]
    pub fn per_partition(self) -> Self {
        Self { scope: IndexScope::Partition, ..self }
    }

    /// See [`IndexScope::Global`].
    #[must_use]
    pub fn global(self) -> Self {
        Self { scope: IndexScope::Global, ..self }
    }

    /// As backups and exports have it. They name only the folding of all alphabets, so that earlier releases read the rest.
    #[must_use]
    pub fn archived(self) -> Self {
        Self { folding: self.folding.filter(|&folding| folding != Folding::Ascii), ..self }
    }

    /// The reverse of [`Self::archived`].
    #[must_use]
    pub fn restored(self) -> Self {
        let ignores_case = self.fields.iter().any(|field| field.ignore_case);
        Self { folding: self.folding.or(ignores_case.then_some(Folding::Ascii)), ..self }
    }
}

/// One field of an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "an object with a \"field\" member")]
pub struct IndexField {
    /// A path such as `address.city`.
    pub field: String,
    #[serde(default, rename = "type")]
    pub kind: FieldType,
    /// Ignores case, in the index and in all queries, unless an older index has the field.
    #[serde(default)]
    pub ignore_case: bool,
    /// The field is an array, and each element has the `type`. One field of an index can be.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub array: bool,
    /// For orders whose fields differ in direction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub descending: bool,
    /// Set in responses if the index has `where`, so that older clients fail instead of overlooking that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

impl IndexField {
    pub fn string(path: impl Into<String>) -> Self {
        Self {
            field: path.into(),
            kind: FieldType::String,
            ignore_case: false,
            array: false,
            descending: false,
            partial: false,
        }
    }

    pub fn number(path: impl Into<String>) -> Self {
        Self { kind: FieldType::Number, ..Self::string(path) }
    }

    pub fn boolean(path: impl Into<String>) -> Self {
        Self { kind: FieldType::Boolean, ..Self::string(path) }
    }

    /// A string that is a time, such as `2026-03-01T09:00:00+01:00`. The index orders by instant.
    pub fn timestamp(path: impl Into<String>) -> Self {
        Self { kind: FieldType::Timestamp, ..Self::string(path) }
    }

    /// Text for word search. All fields of its index must have this type.
    pub fn words(path: impl Into<String>) -> Self {
        Self { kind: FieldType::Words, ..Self::string(path) }
    }

    #[must_use]
    pub fn ignore_case(self) -> Self {
        Self { ignore_case: true, ..self }
    }

    /// Indexes each element of an array.
    #[must_use]
    pub fn array(self) -> Self {
        Self { array: true, ..self }
    }

    #[must_use]
    pub fn descending(self) -> Self {
        Self { descending: true, ..self }
    }
}

/// The type of an indexed field. A `timestamp` is a string that is a time, and orders by instant. An index whose fields
/// all have the type `words` serves word search.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum FieldType {
    #[default]
    String,
    Number,
    Boolean,
    Timestamp,
    Words,
}

impl fmt::Display for FieldType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Whether queries and uniqueness span the collection or one partition of a sorted collection. `global` spans the
/// collection and also keeps the rows of each value of the first field in one shard. A query that fixes that field then
/// need not ask every shard, but a write that changes the indexed fields is a transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum IndexScope {
    #[default]
    Collection,
    Partition,
    Global,
}

/// An index and the state of its build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Index {
    pub name: String,
    pub fields: Vec<IndexField>,
    pub unique: bool,
    pub scope: IndexScope,
    /// Of a partial index: the condition that its documents meet.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Set if a field has `ignoreCase`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folding: Option<Folding>,
    /// `building` or `ready`.
    pub state: String,
    /// The id of the operation that builds it.
    pub operation: String,
    /// Only in the response to a `PUT`: likely mistakes, and where it disagrees with another index on a field's case or type.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Index {
    /// Whether it serves queries.
    pub fn is_ready(&self) -> bool {
        self.state == "ready"
    }

    pub fn definition(&self) -> IndexDefinition {
        let fields = self.fields.iter().map(|field| IndexField { partial: false, ..field.clone() }).collect();
        let (condition, folding) = (self.condition.clone(), self.folding);
        // A router before release 0.8 names no folding, and has only that of A-Z.
        IndexDefinition { fields, unique: self.unique, scope: self.scope, condition, folding }.restored()
    }
}

/// The indexes of a collection, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct IndexList {
    pub items: Vec<Index>,
}

impl FromIterator<Index> for IndexList {
    fn from_iter<I: IntoIterator<Item = Index>>(items: I) -> Self {
        Self { items: items.into_iter().collect() }
    }
}

/// The response of `GET /v1/{collection}:count`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Count {
    pub count: u64,
    /// Likely mistakes in the request, each with the right spelling.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl From<FieldKind> for FieldType {
    fn from(kind: FieldKind) -> Self {
        match kind {
            FieldKind::String => Self::String,
            FieldKind::Number => Self::Number,
            FieldKind::Boolean => Self::Boolean,
            FieldKind::Timestamp => Self::Timestamp,
            FieldKind::Words => Self::Words,
        }
    }
}

impl From<IndexDefinition> for wire::IndexInfo {
    fn from(definition: IndexDefinition) -> Self {
        let is_unicode = definition.folding != Some(Folding::Ascii);
        let fields = definition.fields.into_iter().map(
            |IndexField { field, kind, ignore_case, array, descending, partial: _ }| {
                let kind = match kind {
                    FieldType::String => FieldKind::String,
                    FieldType::Number => FieldKind::Number,
                    FieldType::Boolean => FieldKind::Boolean,
                    FieldType::Timestamp => FieldKind::Timestamp,
                    FieldType::Words => FieldKind::Words,
                };
                let path = canonical(&field).into_owned();
                let folds_unicode = ignore_case && is_unicode;
                wire::IndexField { path, kind: kind.into(), ignore_case, folds_unicode, array, descending }
            },
        );
        let partition_scope = definition.scope == IndexScope::Partition;
        let global = definition.scope == IndexScope::Global;
        Self {
            fields: fields.collect(),
            unique: definition.unique,
            partition_scope,
            global,
            condition: definition.condition.unwrap_or_default(),
            ..Self::default()
        }
    }
}

impl wire::IndexInfo {
    /// `None` unless a field ignores case.
    pub fn folding(&self) -> Option<Folding> {
        let field = self.fields.iter().find(|field| field.ignore_case)?;
        Some(if field.folds_unicode { Folding::Unicode } else { Folding::Ascii })
    }
}

impl From<&wire::IndexInfo> for Index {
    fn from(info: &wire::IndexInfo) -> Self {
        let field = |field: &wire::IndexField| IndexField {
            field: field.path.clone(),
            kind: field.kind().into(),
            ignore_case: field.ignore_case,
            array: field.array,
            descending: field.descending,
            partial: !info.condition.is_empty(),
        };
        Self {
            name: info.name.clone(),
            fields: info.fields.iter().map(field).collect(),
            unique: info.unique,
            scope: match (info.partition_scope, info.global) {
                (true, _) => IndexScope::Partition,
                (false, true) => IndexScope::Global,
                (false, false) => IndexScope::Collection,
            },
            condition: (!info.condition.is_empty()).then(|| info.condition.clone()),
            folding: info.folding(),
            state: if info.state() == wire::IndexState::Ready { "ready" } else { "building" }.to_owned(),
            operation: info.operation.to_string(),
            warnings: Vec::new(),
        }
    }
}
