//! A change of some of a collection's options.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use serde::{Deserialize, Deserializer, Serialize};

use super::subscription::present;
use super::{ChangeOptions, Object};

/// The body of `PATCH /admin/v1/collections/{name}`. An absent member (`None`) keeps its option, and `null`
/// (`Some(None)`) removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct CollectionPatch {
    /// Cannot be changed, so it must have the collection's value.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = bool, required = false))]
    pub sort_key: Option<bool>,
    /// Seconds with an `s`, for example `"3600s"`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub default_ttl: Option<Option<String>>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = bool, required = false))]
    pub require_preconditions: Option<bool>,
    /// Records changes. It is replaced as a whole.
    #[serde(default, deserialize_with = "present_object", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ChangeOptions>))]
    pub changes: Option<Option<ChangeOptions>>,
    /// A quota for the collection.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1))]
    pub max_bytes: Option<Option<NonZeroU64>>,
    /// A quota for each id's documents.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1))]
    pub max_partition_bytes: Option<Option<NonZeroU64>>,
    /// Conditions, by name, on the document that a write would store. They are replaced as a whole.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, String>>))]
    pub rules: Option<Option<BTreeMap<String, String>>>,
    /// Sets these rules, or with `null` removes them, and keeps the others. A request cannot also have `rules`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rule_changes: BTreeMap<String, Option<String>>,
}

impl CollectionPatch {
    /// Sets `rules` to what its `rule_changes` make of the `current` ones.
    pub fn resolve_rules(&mut self, mut current: BTreeMap<String, String>) {
        for (name, condition) in &self.rule_changes {
            match condition {
                Some(condition) => current.insert(name.clone(), condition.clone()),
                None => current.remove(name),
            };
        }
        self.rules = Some(Some(current));
    }
}

fn present_object<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    member: D,
) -> Result<Option<Option<T>>, D::Error> {
    Ok(Some(Option::<Object<T>>::deserialize(member)?.map(|object| object.0)))
}
