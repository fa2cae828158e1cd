//! Index builds and checks of references that wait for documents to be repaired, and definitions whose paths look mistaken
//! or can lose data. None ends by itself.

use std::collections::BTreeMap;

use borough_placement::operations::builds;
use borough_proto::cluster::format::Feature;
use borough_proto::health::conditions::{Condition, DOCUMENT_NEEDS_REPAIR, DOCUMENTS_NEED_REPAIR, Kind};
use borough_proto::wire::{self, IndexInfo, IndexState};
use borough_query::index::definition::doubt_of;
use borough_query::language::rules;

use super::{CONDITIONS_MAX, Facts};

const NAMED_MAX: usize = 10;

/// What these conditions need of all definitions. It is worked out once for each map.
#[derive(Default)]
pub(crate) struct Definitions {
    epoch: Option<u64>,
    mistaken_paths: Vec<Condition>,
    unsafe_cascades: Vec<Condition>,
    /// The indexes and references that some documents may not fit.
    unchecked: Vec<IndexInfo>,
}

impl Definitions {
    pub(super) fn follow(&mut self, map: &wire::ClusterMap) {
        if self.epoch.replace(map.epoch) == Some(map.epoch) {
            return;
        }
        let is_unchecked = |index: &&IndexInfo| {
            index.state() != IndexState::Ready || (index.has_nested_reference() && !index.checks_arrays)
        };
        self.unchecked = map.indexes.iter().filter(is_unchecked).cloned().collect();
        self.mistaken_paths = mistaken_paths(map);
        self.unsafe_cascades = unsafe_cascades(map);
    }
}

/// Names the documents at fault for a reference with a nested path. `conditions::without_ids` can hide them.
fn named_misfits(facts: &Facts<'_>, index: &IndexInfo) -> Option<String> {
    if !index.has_nested_reference() {
        return None;
    }
    let count = builds::blocking(facts.map, facts.observed, index.id);
    let need = if count == 1 { DOCUMENT_NEEDS_REPAIR } else { DOCUMENTS_NEED_REPAIR };
    let keys = builds::misfits(facts.map, facts.observed, index.id);
    let keys: Vec<_> = keys.iter().take(NAMED_MAX).map(|key| format!("{key:?}")).collect();
    (count > 0).then(|| format!("{count} {need}: {}", keys.join(", ")))
}

/// Only a reference from before data format 7 can be ready in spite of hidden keys.
fn hidden_keys(facts: &Facts<'_>, index: &IndexInfo) -> Option<Condition> {
    let named =
        named_misfits(facts, index).filter(|_| index.state() == IndexState::Ready && !index.checks_arrays)?;
    let (subject, path) = (index.label(facts.map), index.reference_path());
    let message =
        format!("{subject} does not check the keys that an array hides from its path {path:?}; {named}");
    let remedy = "replace it with one whose path has [] after the array, as in .lines[].product, or change those documents";
    Some(Kind::PATH_SUSPECT.warning(subject, message, remedy))
}

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let blocked = |index: &IndexInfo| {
        let documents = match builds::blocking(facts.map, facts.observed, index.id) {
            0 => return None,
            1 => "1 document has".to_owned(),
            count => format!("{count} documents have"),
        };
        let subject = index.label(facts.map);
        if index.reference.is_some() {
            let to = index.shown_reference(facts.map).to;
            let state =
                if index.enforce_at_once { "is enforced only for new writes" } else { "is not enforced" };
            let mut message =
                format!("{subject} {state}, because {documents} no target in {to}, or one with a TTL");
            if let Some(named) = named_misfits(facts, index) {
                message = format!("{message}, or keys that an array hides from its path; {named}");
            }
            let bind = if index.enforce_at_once {
                ""
            } else {
                "to bind new writes meanwhile, set its enforceAtOnce; "
            };
            let remedy = format!(
                "write the missing targets, or change or delete the orphans that `borough cluster status` lists; {bind}to \
                 delete the reference, run `borough cluster cancel {}`",
                index.operation
            );
            return Some(Kind::INDEX_BLOCKED.warning(subject, message, remedy));
        }
        if let Some(objection) = builds::objection(facts.map, facts.observed, index) {
            let message = format!("the build of {subject} is blocked, so it serves no queries: {objection}");
            let remedy = format!(
                "run `borough cluster cancel {}`, and create the index again; if the definition is right, repair the \
                 documents that `borough cluster status` lists",
                index.operation
            );
            return Some(Kind::INDEX_BLOCKED.warning(subject, message, remedy));
        }
        let fault = if index.unique { "a duplicate value, or the wrong" } else { "the wrong" };
        let message = format!(
            "the build of {subject} is blocked, so it serves no queries: {documents} {fault} type or size"
        );
        let remedy = format!(
            "repair the documents that `borough cluster status` lists; if the definition is wrong, run \
             `borough cluster cancel {}`",
            index.operation
        );
        Some(Kind::INDEX_BLOCKED.warning(subject, message, remedy))
    };
    let building = facts.definitions.unchecked.iter().filter(|index| index.state() != IndexState::Ready);
    building.filter_map(blocked).chain(facts.definitions.unsafe_cascades.iter().cloned()).collect()
}

pub(super) fn suspect_paths(facts: &Facts<'_>) -> Vec<Condition> {
    let Definitions { mistaken_paths, unchecked, .. } = facts.definitions;
    let hidden = unchecked.iter().filter_map(|index| hidden_keys(facts, index));
    mistaken_paths.iter().cloned().chain(hidden).collect()
}

/// Below data format 8, these delete a document as soon as one of its targets is deleted.
fn unsafe_cascades(map: &wire::ClusterMap) -> Vec<Condition> {
    let is_unsafe = |info: &&IndexInfo| {
        !map.has(Feature::SharedReferrers)
            && info.enforced().is_some_and(|own| own.on_delete() == wire::reference::OnDelete::Cascade)
            && !matches!(info.reference_path(), "id" | "sort")
    };
    let warning = |info: &IndexInfo| {
        let (subject, path) = (info.label(map), info.reference_path());
        let message =
            format!("if {path:?} is an array, {subject} can delete documents that have other targets");
        Kind::CASCADE_UNSAFE.warning(
            subject,
            message,
            "run `borough cluster upgrade`, or set its onDelete to \"unset\"",
        )
    };
    map.indexes.iter().filter(is_unsafe).take(CONDITIONS_MAX).map(warning).collect()
}

fn mistaken_paths(map: &wire::ClusterMap) -> Vec<Condition> {
    let mut of_indexes = BTreeMap::<u32, Vec<(String, String)>>::new();
    for index in &map.indexes {
        if let Some(doubt) = doubt_of(index) {
            of_indexes.entry(index.collection).or_default().push((index.label(map), doubt));
        }
    }
    let mut doubts = Vec::new();
    for info in &map.collections {
        doubts.extend(of_indexes.remove(&info.id).unwrap_or_default());
        for (name, condition) in info.rules_by_name() {
            doubts
                .extend(rules::doubt(&condition).map(|doubt| (format!("rule {}/{name}", info.name), doubt)));
        }
    }
    let warning = |(subject, doubt): (String, String)| {
        let message = format!("{subject} may have no effect, because a path looks mistaken: {doubt}");
        Kind::PATH_SUSPECT.warning(subject, message, "replace it with one that has the path that you mean")
    };
    doubts.into_iter().take(CONDITIONS_MAX).map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cascade_that_may_have_an_array_is_named_until_format_8() {
        let cascade = |path: &str| IndexInfo {
            name: path.to_owned(),
            fields: vec![wire::IndexField { path: path.to_owned(), ..Default::default() }],
            reference: Some(wire::Reference {
                on_delete: wire::reference::OnDelete::Cascade.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let named = |format| {
            let map = wire::ClusterMap {
                format,
                indexes: vec![cascade("id"), cascade("labels")],
                ..Default::default()
            };
            Vec::from_iter(unsafe_cascades(&map).iter().map(|found| found.message.contains("/labels")))
        };
        assert_eq!([named(7), named(8)], [vec![true], vec![]]);
    }

    #[test]
    fn definitions_are_examined_once_for_each_map() {
        let index = |id, path: &str, state: IndexState| IndexInfo {
            id,
            collection: 1,
            fields: vec![wire::IndexField { path: path.to_owned(), ..Default::default() }],
            state: state.into(),
            ..Default::default()
        };
        let mut map = wire::ClusterMap {
            collections: vec![wire::CollectionInfo { id: 1, ..Default::default() }],
            indexes: (2..500).map(|id| index(id, "email", IndexState::Ready)).collect(),
            ..Default::default()
        };
        let mut definitions = Definitions::default();
        let mut counts = |map: &wire::ClusterMap| {
            definitions.follow(map);
            (definitions.mistaken_paths.len(), definitions.unchecked.len())
        };
        assert_eq!(counts(&map), (0, 0));
        map.indexes.push(index(500, "tags[0]", IndexState::Building));
        assert_eq!(counts(&map), (0, 0));
        map.epoch += 1;
        assert_eq!(counts(&map), (1, 1));
    }
}
