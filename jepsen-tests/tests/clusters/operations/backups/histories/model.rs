//! What a cluster should hold after writes and restores. It knows nothing of backups, and calls no cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The field `list` of a card names one of these, with the same id.
pub const LISTS: &str = "lists";
pub const CARDS: &str = "cards";
/// It is created and deleted between two backups.
pub const BRIEF: &str = "brief";

/// A job queue, for the type `created`.
pub const MAIL: &str = "mail";
/// A subscription to all changes.
pub const AUDIT: &str = "audit";
/// Has a delayed job for each of `LISTS`. None is ever due.
pub const REMIND: &str = "remind";

/// An id and a sort key.
pub type Key = (String, String);
pub type Document = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Collection {
    pub options: BTreeMap<String, Value>,
    /// The value of `size` that a rule forbids.
    pub forbidden: Option<String>,
    /// Whether `code` has a unique index.
    pub is_unique: bool,
    /// Whether `list` is a reference to `LISTS`, which cascades.
    pub refers: bool,
    pub documents: BTreeMap<Key, Document>,
    pub subscriptions: BTreeMap<String, Backlog>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Backlog {
    /// The document of each job, sorted, because a restore may write in any order.
    pub jobs: Vec<(Key, Option<Document>)>,
    pub waiting: u64,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Model(pub BTreeMap<String, Collection>);

/// The part of the data that a restore in place covers. Whatever is empty does not limit it.
#[derive(Debug, Default)]
pub struct Scope {
    pub partition: Option<String>,
    pub collections: Vec<&'static str>,
    pub fields: Vec<&'static str>,
}

/// What a restore in place has to do.
#[derive(Debug, Default)]
pub struct Undo {
    pub writes: Vec<(String, Key, Option<Document>)>,
    /// Something has changed again after the interval, so it stays, and the command must exit with 1.
    pub keeps: bool,
}

impl Model {
    pub fn document(&self, name: &str, key: &Key) -> Option<&Document> {
        self.0.get(name)?.documents.get(key)
    }

    fn keys(&self, name: &str) -> impl Iterator<Item = &Key> {
        self.0.get(name).into_iter().flat_map(|collection| collection.documents.keys())
    }

    /// Stores or deletes one document, and queues its jobs. Those of `MAIL` need `sends_mail`.
    pub fn store(&mut self, name: &str, key: &Key, document: Option<Document>, sends_mail: bool) {
        let Some(collection) = self.0.get_mut(name) else { return };
        let previous = match document.clone() {
            Some(document) => collection.documents.insert(key.clone(), document),
            None => collection.documents.remove(key),
        };
        for (subscription, backlog) in &mut collection.subscriptions {
            if subscription == REMIND {
                backlog.waiting = collection.documents.len() as u64;
            } else if subscription == AUDIT || (previous.is_none() && sends_mail) {
                backlog.jobs.push((key.clone(), document.clone()));
                backlog.jobs.sort();
            }
        }
    }

    /// An application's write, whose deletions cascade.
    pub fn write(&mut self, name: &str, key: &Key, document: Option<Document>) {
        let cascades = name == LISTS && document.is_none();
        self.store(name, key, document, true);
        if cascades {
            for orphan in self.orphans() {
                if orphan.0 == key.0 {
                    self.store(CARDS, &orphan, None, true);
                }
            }
        }
    }

    fn orphans(&self) -> Vec<Key> {
        let cards = self.0.get(CARDS).filter(|cards| cards.refers);
        let cards = cards.into_iter().flat_map(|cards| &cards.documents);
        let orphans = cards
            .filter(|(key, card)| self.document(LISTS, &(key.0.clone(), card["list"].clone())).is_none());
        orphans.map(|(key, _)| key.clone()).collect()
    }

    /// Whether the unique indexes and the reference hold.
    pub fn is_consistent(&self) -> bool {
        let has_no_duplicates = |collection: &Collection| {
            let codes = BTreeSet::from_iter(collection.documents.values().map(|document| &document["code"]));
            !collection.is_unique || codes.len() == collection.documents.len()
        };
        self.0.values().all(has_no_duplicates) && self.orphans().is_empty()
    }

    /// Whether the rule lets this be written. Stored documents need not meet it.
    pub fn allows(&self, name: &str, document: Option<&Document>) -> bool {
        let forbidden = self.0.get(name).and_then(|collection| collection.forbidden.as_ref());
        document.is_none_or(|document| Some(&document["size"]) != forbidden)
    }

    /// The result of `--replace`. Collections that did not exist `then` stay as they are.
    pub fn replaced(&self, then: &Self, only: Option<&str>) -> Self {
        let mut result = self.clone();
        result.0.extend(then.0.clone().into_iter().filter(|(name, _)| only.is_none_or(|only| only == name)));
        result
    }

    /// Reverts what differs between `start` and `end`, unless it has changed again in one of the `later` states.
    pub fn undo(&self, start: &Self, end: &Self, later: &[Self], scope: &Scope) -> Undo {
        let mut undo = Undo::default();
        for name in [LISTS, CARDS, BRIEF].into_iter().filter(|name| scope.has_collection(name)) {
            let keys = BTreeSet::from_iter(start.keys(name).chain(end.keys(name)));
            for key in keys.into_iter().filter(|key| scope.partition.as_ref().is_none_or(|id| *id == key.0)) {
                let [before, after, live] = [start, end, self].map(|model| model.document(name, key));
                let states = || later.iter().map(|model| model.document(name, key));
                let wanted = match (before, after, live) {
                    (Some(before), Some(after), Some(live)) => {
                        let mut wanted = live.clone();
                        for (field, value) in wanted.iter_mut().filter(|(field, _)| scope.has_field(field)) {
                            let has_changed =
                                states().any(|state| state.is_none_or(|state| state[field] != after[field]));
                            *value =
                                undo.revert(&before[field], &after[field], &live[field], has_changed).clone();
                        }
                        Some(wanted)
                    }
                    (Some(before), Some(after), None) => {
                        undo.keeps |=
                            before.iter().any(|(field, old)| scope.has_field(field) && *old != after[field]);
                        None
                    }
                    _ if scope.fields.is_empty() => {
                        undo.revert(before, after, live, states().any(|state| state != after)).cloned()
                    }
                    _ => continue,
                };
                if wanted.as_ref() != live {
                    undo.writes.push((name.to_owned(), key.clone(), wanted));
                }
            }
        }
        undo
    }

    /// How `found` differs from this model, one line each.
    pub fn differences(&self, found: &Self) -> Vec<String> {
        let (expected, found) = (self.lines(), found.lines());
        let missing = expected.difference(&found).map(|line| format!("missing: {line}"));
        missing.chain(found.difference(&expected).map(|line| format!("unexpected: {line}"))).collect()
    }

    fn lines(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for (name, collection) in &self.0 {
            let Collection { options, forbidden, is_unique, refers, documents, subscriptions } = collection;
            lines.insert(format!(
                "{name}: {options:?}, rule {forbidden:?}, unique {is_unique}, refers {refers}"
            ));
            lines.extend(documents.iter().map(|document| format!("{name} {document:?}")));
            for (subscription, Backlog { jobs, waiting }) in subscriptions {
                lines.insert(format!("{name}-{subscription}: {} jobs, {waiting} waiting", jobs.len()));
                for same in jobs.chunk_by(PartialEq::eq) {
                    lines.insert(format!("{name}-{subscription} {same:?}"));
                }
            }
        }
        lines
    }
}

impl Scope {
    pub fn has_collection(&self, name: &str) -> bool {
        self.collections.is_empty() || self.collections.contains(&name)
    }

    fn has_field(&self, name: &str) -> bool {
        self.fields.is_empty() || self.fields.contains(&name)
    }
}

impl Undo {
    /// What a field or a whole document becomes.
    fn revert<T: PartialEq>(&mut self, before: T, after: T, live: T, has_changed: bool) -> T {
        if live == after && !has_changed {
            return before;
        }
        self.keeps |= before != after && before != live;
        live
    }
}
