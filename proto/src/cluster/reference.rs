//! A reference as the catalog holds it: an index with a target.

use crate::data::field_path::canonical;
use crate::rest::http_api::{self, ReferenceDefinition};
use crate::wire::reference::OnDelete;
use crate::wire::{self, CollectionInfo};

impl wire::IndexInfo {
    /// A new reference from `source` to `target`, which is the collection that `definition` names.
    pub fn of_reference(
        name: &str,
        definition: &ReferenceDefinition,
        source: &CollectionInfo,
        target: &CollectionInfo,
    ) -> Self {
        let on_delete = match definition.on_delete {
            None => OnDelete::Unenforced,
            Some(http_api::OnDelete::Restrict) => OnDelete::Restrict,
            Some(http_api::OnDelete::Cascade) => OnDelete::Cascade,
            Some(http_api::OnDelete::Unset) => OnDelete::Unset,
        };
        let path = canonical(&definition.field).into_owned();
        Self {
            collection: source.id,
            name: name.to_owned(),
            fields: vec![wire::IndexField { path, ..Default::default() }],
            partition_scope: definition.on_delete.is_some(),
            enforce_at_once: definition.enforce_at_once == Some(true),
            reference: Some(wire::Reference {
                target: target.id,
                is_target_sorted: target.sort_key,
                on_delete: on_delete.into(),
            }),
            ..Self::default()
        }
    }

    /// Its reference as the API shows it. `to` is empty if `map` lacks the target.
    pub fn shown_reference(&self, map: &wire::ClusterMap) -> http_api::Reference {
        let reference = self.reference.unwrap_or_default();
        let on_delete = match reference.on_delete() {
            OnDelete::Unenforced => None,
            OnDelete::Restrict => Some(http_api::OnDelete::Restrict),
            OnDelete::Cascade => Some(http_api::OnDelete::Cascade),
            OnDelete::Unset => Some(http_api::OnDelete::Unset),
        };
        let state = match (on_delete, self.state()) {
            (None, _) => "declared",
            (Some(_), wire::IndexState::Ready) => "enforced",
            (Some(_), wire::IndexState::Building | wire::IndexState::Paused) => "checking",
        };
        http_api::Reference {
            name: self.name.clone(),
            field: self.reference_path().to_owned(),
            to: name_of(map, reference.target).to_owned(),
            on_delete,
            enforce_at_once: self.enforce_at_once,
            state: state.to_owned(),
            operation: on_delete.map(|_| self.operation.to_string()),
            warnings: Vec::new(),
        }
    }

    /// Whether shards build and maintain it, which they do unless it is a reference that is only declared.
    pub fn is_in_shards(&self) -> bool {
        self.reference.is_none() || self.enforced().is_some()
    }

    /// Whether both are enforced references that check the same, so that one can become the other in place.
    pub fn checks_like(&self, other: &Self) -> bool {
        let both = self.enforced().zip(other.enforced());
        self.fields == other.fields && both.is_some_and(|(own, other)| own.target == other.target)
    }

    /// What messages call it.
    pub fn noun(&self) -> &'static str {
        if self.reference.is_some() { "reference" } else { "index" }
    }

    /// Such as `reference comments/ticket`.
    pub fn label(&self, map: &wire::ClusterMap) -> String {
        format!("{} {}/{}", self.noun(), self.collection_name(map), self.name)
    }

    /// Empty if `map` lacks its collection.
    pub fn collection_name<'m>(&self, map: &'m wire::ClusterMap) -> &'m str {
        name_of(map, self.collection)
    }

    /// Whether the two cannot both exist. Indexes and references have separate names.
    pub fn is_named_like(&self, other: &Self) -> bool {
        (self.collection, &self.name, self.reference.is_some())
            == (other.collection, &other.name, other.reference.is_some())
    }

    /// Its reference, if shards check that.
    pub fn enforced(&self) -> Option<&wire::Reference> {
        self.reference.as_ref().filter(|reference| reference.on_delete() != OnDelete::Unenforced)
    }

    /// Whether it is a reference whose field lies inside another, so that documents can have [`hidden_keys`].
    pub fn has_nested_reference(&self) -> bool {
        self.reference.is_some() && self.reference_path().contains('.')
    }

    /// The path of its reference's field.
    pub fn reference_path(&self) -> &str {
        self.fields.first().map_or("", |field| field.path.as_str())
    }
}

impl wire::Reference {
    /// The key of the target `key`, as a document with the id `own_id` names it.
    pub fn key_of(&self, own_id: &str, key: &str) -> wire::DocumentKey {
        let (id, sort) = if self.is_target_sorted { (own_id, Some(key.to_owned())) } else { (key, None) };
        wire::DocumentKey { collection: self.target, id: id.to_owned(), sort }
    }
}

pub fn name_of(map: &wire::ClusterMap, id: u32) -> &str {
    map.find_collection(id).map_or("", |info| info.name.as_str())
}
