//! What a restore does if the backups cannot tell the definitions of a moment: it lists how the two cuts around the
//! moment differ, and refuses unless the operator has chosen one of them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use anyhow::{Result, bail};
use borough_proto::wire;

use super::Plan;
use crate::format::{Collection, Cut, Index, Reference, Subscription};
use crate::{Event, Observer};

/// The differences that are printed.
const LISTED_MAX: usize = 50;

/// One of the two cuts around a moment, whose definitions are restored if the backups cannot tell those of the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Earlier,
    Later,
}

impl Side {
    pub(crate) fn flag(self) -> &'static str {
        match self {
            Self::Earlier => "--definitions=earlier",
            Self::Later => "--definitions=later",
        }
    }
}

/// What a plan is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To create collections with their definitions.
    Restore,
    /// Likewise, but without their subscriptions.
    RestoreUnsubscribed,
    /// To change documents in the live collections. It only matters which collection had each name.
    InPlace,
}

struct Difference {
    /// Empty for a collection that neither cut has.
    collection: String,
    text: String,
    /// The name belongs to another collection in the later cut.
    is_replaced: bool,
    /// Set for what the recorded changes show, but neither side restores.
    unknown: Option<Unknown>,
}

#[derive(Clone, Copy)]
enum Unknown {
    Collection,
    Subscription,
}

/// How the cuts around a moment differ.
pub(crate) struct Doubt {
    differences: Vec<Difference>,
    /// The names that cannot have belonged to an unknown collection at the moment.
    taken: Vec<String>,
    /// Without its files.
    later: Cut,
}

impl Doubt {
    pub(super) fn new(earlier: &Cut, later: &Cut) -> Self {
        // The changes between the cuts lack the documents of a collection that was restored meanwhile.
        let mut lacking: HashSet<u32> = later.restores.installed.iter().copied().collect();
        for old in &earlier.collections {
            lacking.remove(&old.id);
        }
        let (installed, collections): (Vec<_>, Vec<_>) =
            later.collections.iter().cloned().partition(|new| lacking.contains(&new.id));
        let mut subscriptions = later.subscriptions.clone();
        if let Some(listed) = &mut subscriptions {
            listed.retain(|new| !lacking.contains(&new.definition.collection));
        }
        let installed = installed.into_iter().map(|new| new.name);
        let restoring = later.restoring.iter().cloned().chain(installed).collect();
        let (number, restores) = (later.number, later.restores.clone());
        let later = Cut { number, collections, subscriptions, restoring, restores, ..Cut::default() };
        Self { differences: differences(earlier, &later), taken: Vec::new(), later }
    }

    pub(super) fn has_replaced(&self) -> bool {
        self.differences.iter().any(|difference| difference.is_replaced)
    }

    /// Adds the later cut's new collections to the `earlier` one if they are among the `written` ones, because they
    /// must have existed. Returns the ids of the written collections that neither cut has.
    pub(super) fn add_written(&mut self, earlier: &mut Cut, mut written: HashSet<u32>) -> HashSet<u32> {
        for id in earlier.collections.iter().map(|old| &old.id).chain(&self.later.restores.installed) {
            written.remove(id);
        }
        let new = Vec::from_iter(self.later.collections.iter().filter(|new| written.remove(&new.id)));
        let names: HashSet<_> = new.iter().map(|new| &new.name).collect();
        // A collection whose name had been taken again was deleted by then.
        earlier.collections.retain(|old| !names.contains(&old.name));
        earlier.restoring.retain(|name| !names.contains(name));
        earlier.collections.extend(new.into_iter().cloned());
        if let Some(listed) = &mut earlier.subscriptions {
            let own = self.later.subscriptions.iter().flatten().filter(|new| names.contains(&new.collection));
            listed.retain(|old| {
                !names.contains(&old.collection) && own.clone().all(|new| new.name != old.name)
            });
            listed.extend(own.cloned());
        }
        for difference in &mut self.differences {
            difference.is_replaced &= !names.contains(&difference.collection);
        }
        if !written.is_empty() {
            let text = format!(
                "neither backup has {} of the collections that were written to, so neither restores them",
                written.len()
            );
            let unknown = Some(Unknown::Collection);
            self.differences.push(Difference {
                collection: String::new(),
                text,
                is_replaced: false,
                unknown,
            });
            let lasting: HashSet<_> = self.later.collections.iter().map(|new| new.id).collect();
            let taken = earlier.collections.iter().filter(|old| lasting.contains(&old.id));
            self.taken = taken.map(|old| old.name.clone()).collect();
        }
        written
    }

    /// Notes the collections whose events were `queued` for a subscription that neither cut has.
    pub(super) fn add_subscribed(&mut self, earlier: &Cut, queued: &HashMap<u64, Option<u32>>) {
        let listed = earlier.subscriptions.iter().chain(&self.later.subscriptions).flatten();
        let known: HashSet<_> = listed.map(|one| one.definition.id).collect();
        let sources: HashSet<_> =
            queued.iter().filter(|(id, _)| !known.contains(*id)).filter_map(|(_, source)| *source).collect();
        for Collection { name, .. } in earlier.collections.iter().filter(|old| sources.contains(&old.id)) {
            let text = format!(
                "neither backup has a subscription of {name} that got events, so neither restores it"
            );
            let unknown = Some(Unknown::Subscription);
            self.differences.push(Difference { collection: name.clone(), text, is_replaced: false, unknown });
        }
    }
}

impl Plan {
    /// Fails if the backups cannot tell the definitions of the collections that `is_chosen` at the plan's moment, unless
    /// the operator has chosen a `side`.
    pub fn settle(
        &mut self,
        side: Option<Side>,
        purpose: Purpose,
        is_chosen: impl Fn(&str) -> bool,
        observer: Observer<'_>,
    ) -> Result<()> {
        let Some(doubt) = self.between.as_ref().and_then(|between| between.doubt.as_ref()) else {
            return Ok(());
        };
        let matters = |difference: &&Difference| match (purpose, difference.unknown) {
            (Purpose::InPlace, _) => difference.is_replaced && is_chosen(&difference.collection),
            (Purpose::RestoreUnsubscribed, Some(Unknown::Subscription)) => false,
            // It may have had the chosen name.
            (_, Some(Unknown::Collection)) => {
                is_chosen("") || !doubt.taken.iter().any(|name| is_chosen(name))
            }
            _ => is_chosen(&difference.collection),
        };
        let found = Vec::from_iter(doubt.differences.iter().filter(matters));
        if found.is_empty() {
            return Ok(());
        }
        let mut list: String = found.iter().take(LISTED_MAX).map(|one| format!("\n  {}", one.text)).collect();
        if found.len() > LISTED_MAX {
            list += &format!("\n  and {} more", found.len() - LISTED_MAX);
        }
        let (first, last) = (doubt.later.number - 1, doubt.later.number);
        let chosen = match side {
            None => bail!(
                "the backups cannot tell which of these changes between backups {first} and {last} came before that \
                 moment; nothing was changed{list}\nhint: restore the definitions of backup {first} with --definitions \
                 earlier, or those of backup {last} with --definitions later"
            ),
            Some(Side::Earlier) => first,
            Some(Side::Later) => {
                self.cut.set_definitions(doubt.later.clone());
                last
            }
        };
        observer(Event::Notice(format!(
            "using the definitions of backup {chosen}; these changed between backups {first} and {last}:{list}"
        )));
        for one in found {
            let kind = match one.unknown {
                Some(Unknown::Collection) => "collection",
                Some(Unknown::Subscription) => "subscription",
                None => continue,
            };
            observer(Event::not_restored(kind, "", one.text.clone()));
        }
        Ok(())
    }
}

/// The items of both lists, paired by their `name`.
fn pair<'a, T>(
    lists: [&'a [T]; 2],
    name: impl Fn(&'a T) -> &'a String,
) -> impl Iterator<Item = (&'a String, Option<&'a T>, Option<&'a T>)> {
    let [old, new] = lists.map(|list| BTreeMap::from_iter(list.iter().map(|item| (name(item), item))));
    let names = BTreeSet::from_iter(old.keys().chain(new.keys()).copied());
    names.into_iter().map(move |name| (name, old.get(name).copied(), new.get(name).copied()))
}

fn verb<T>(old: Option<&T>, new: Option<&T>, is_same: impl Fn(&T, &T) -> bool) -> Option<&'static str> {
    match (old, new) {
        (Some(old), Some(new)) => (!is_same(old, new)).then_some("changed"),
        (Some(_), None) => Some("deleted"),
        (None, _) => Some("created"),
    }
}

fn differences(earlier: &Cut, later: &Cut) -> Vec<Difference> {
    let mut found = Vec::new();
    let mut add = |collection: &String, text: String, is_replaced: bool| {
        found.push(Difference { collection: collection.clone(), text, is_replaced, unknown: None });
    };
    let mut kept = HashSet::new();
    for (name, old, new) in pair::<Collection>([&earlier.collections, &later.collections], |one| &one.name) {
        match (old, new) {
            (Some(old), Some(new)) if old.id == new.id => {
                kept.insert(name);
                changes_within(old, new).into_iter().for_each(|text| add(name, text, false));
            }
            (Some(_), None) if !later.restoring.contains(name) => {
                add(name, format!("collection {name} was deleted"), false);
            }
            (None, _) => add(name, format!("collection {name} was created"), false),
            _ => add(name, format!("collection {name} was replaced"), true),
        }
    }
    let lists = [earlier, later].map(|cut| cut.subscriptions.as_deref().unwrap_or_default());
    for (name, old, new) in pair(lists, |one| &one.name) {
        let Some(verb) = verb(old, new, is_same_subscription) else { continue };
        let collections = BTreeSet::from_iter(old.into_iter().chain(new).map(|one| &one.collection));
        for collection in collections.into_iter().filter(|collection| kept.contains(collection)) {
            add(collection, format!("subscription {name} of {collection} was {verb}"), false);
        }
    }
    found
}

fn changes_within(old: &Collection, new: &Collection) -> Vec<String> {
    let (collection, mut texts) = (&old.name, Vec::new());
    let [(old_rules, old_options), (new_rules, new_options)] = [old, new].map(|one| {
        let mut info = one.info();
        (info.rules.take(), (info, one.changes()))
    });
    texts.extend((old_options != new_options).then(|| format!("the options of {collection} were changed")));
    texts.extend((old_rules != new_rules).then(|| format!("the rules of {collection} were changed")));
    for (name, old, new) in pair::<Index>([&old.indexes, &new.indexes], |one| &one.name) {
        let verb = verb(old, new, |old, new| old.definition == new.definition);
        texts.extend(verb.map(|verb| format!("index {name} of {collection} was {verb}")));
    }
    for (name, old, new) in pair::<Reference>([&old.references, &new.references], |one| &one.name) {
        let verb = verb(old, new, is_same_reference);
        texts.extend(verb.map(|verb| format!("reference {name} of {collection} was {verb}")));
    }
    texts
}

/// A cut that leaves out the target does not name it.
fn is_same_reference(old: &Reference, new: &Reference) -> bool {
    let (mut old, mut new) = (old.definition.clone(), new.definition.clone());
    if old.to.is_empty() || new.to.is_empty() {
        old.to.clear();
        new.to.clear();
    }
    old == new
}

/// Seeks do not count, because change records have their effects.
fn is_same_subscription(old: &Subscription, new: &Subscription) -> bool {
    let [old, new] = [old, new].map(|one| wire::SubscriptionInfo {
        revision: 0,
        seek_revision: 0,
        seek_ms: 0,
        resume_revision: 0,
        ..one.definition.clone()
    });
    old == new
}
