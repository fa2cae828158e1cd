//! What a shard records. This is replicated state, because apply may not read the cluster map or settings (I5).

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::wire::{self, Images};
use bytes::Bytes;
use prost::Message;

use super::history::History;
use super::reserve::Reserves;
use crate::{Apply, Header, View, keys};

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Rule {
    #[prost(enumeration = "Images", tag = "1")]
    pub images: i32,
    /// Every change after this position was recorded.
    #[prost(uint64, tag = "2")]
    pub since: u64,
    #[prost(uint64, tag = "3")]
    pub since_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Rules {
    /// The version of the catalog's settings that `collections` reflects.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(btree_map = "uint32, message", tag = "2")]
    pub collections: BTreeMap<u32, Rule>,
    /// Set while a hold has `record_all`.
    #[prost(message, optional, tag = "3")]
    pub all: Option<Rule>,
    #[prost(message, optional, tag = "4")]
    pub limits: Option<wire::ChangeLimits>,
    /// Set while records from before a merge may be left. From format 6 it stays, to tell which are lost.
    #[prost(message, optional, tag = "5")]
    pub history: Option<History>,
    /// Set only by [`Self::for_read`]: where its part of that history was trimmed.
    #[prost(message, optional, tag = "6")]
    pub trimmed: Option<Rule>,
    /// Set once the size limit has been shared among collections (format 3), or anything was trimmed (format 6).
    #[prost(message, optional, tag = "240")]
    pub(super) reserves: Option<Reserves>,
}

impl Rules {
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn load<V: View + ?Sized>(view: &V, header: &Header) -> Result<Arc<Self>, StoreError> {
        let stored = if header.has_changes { view.get(&keys::RULES)? } else { None };
        super::decode(stored.unwrap_or_default()).map(Arc::new)
    }

    /// Whether nothing is recorded.
    pub fn is_empty(&self) -> bool {
        self.collections.is_empty() && self.all.is_none()
    }

    /// The number by which the shard's limits are multiplied. It is 1 unless the cluster started small.
    pub fn limit_factor(&self) -> u32 {
        self.limits.map_or(1, |limits| limits.factor.clamp(1, borough_proto::limits::LIMIT_FACTOR_MAX))
    }

    /// The images in the records of a collection; `None` if it has no records.
    pub(super) fn images(&self, collection: u32) -> Option<Images> {
        self.collections.get(&collection).into_iter().chain(&self.all).map(Rule::images).max()
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(crate) fn change_task(&mut self, task: &wire::ChangeTask) -> Result<(), StoreError> {
        if task.limits.is_some() && task.limits != self.shard.rules.limits {
            self.edit_rules(|rules| rules.limits = task.limits);
        }
        if let Some(settings) =
            task.settings.as_ref().filter(|settings| settings.version > self.shard.rules.version)
        {
            let new = self.rule_from_now();
            self.edit_rules(|rules| {
                rules.version = settings.version;
                rules.collections.retain(|id, _| settings.collections.contains_key(id));
                for (&id, &images) in &settings.collections {
                    rules.collections.entry(id).or_insert(new).images = images;
                }
            });
        }
        if let Some(change) = &task.hold {
            self.change_hold(change)?;
        }
        task.trim_before_ms.map_or(Ok(()), |before_ms| self.enforce_retention(before_ms))
    }

    pub(super) fn set_record_all(&mut self, on: bool) {
        if on != self.shard.rules.all.is_some() {
            let rule = on.then(|| self.rule_from_now());
            self.edit_rules(|rules| rules.all = rule);
        }
    }

    /// Expires every earlier position, so that readers learn that the history has changed (I14).
    pub(crate) fn restart_changes(&mut self) {
        let now = self.rule_from_now();
        if !self.shard.rules.is_empty() {
            self.edit_rules(|rules| {
                for rule in rules.collections.values_mut().chain(&mut rules.all) {
                    *rule = Rule { images: rule.images, ..now };
                }
            });
        }
    }

    pub(super) fn rule_from_now(&self) -> Rule {
        Rule {
            images: Images::After.into(),
            since: self.header.end_of(self.entry.index),
            since_ms: self.header.time_ms,
        }
    }

    pub(super) fn edit_rules(&mut self, edit: impl FnOnce(&mut Rules)) {
        edit(Arc::make_mut(&mut self.shard.rules));
        self.header.has_changes = true;
        self.overlay.put(Bytes::from_static(&keys::RULES), self.shard.rules.encode_to_vec().into());
    }
}
