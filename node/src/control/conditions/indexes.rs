//! Index builds and checks of references that wait for documents to be repaired, and definitions whose paths look mistaken. Neither ends by itself.

use borough_proto::conditions::{Condition, DOCUMENT_NEEDS_REPAIR, DOCUMENTS_NEED_REPAIR, Kind};
use borough_proto::query::rules;
use borough_proto::wire::{IndexInfo, IndexState};

use super::Facts;
use crate::placement::builds;

const NAMED_MAX: usize = 10;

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
            let remedy = format!(
                "write the missing targets, or change or delete the orphans that `borough cluster status` lists; to \
                 delete the reference, run `borough cluster cancel {}`",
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
    facts.map.indexes.iter().filter(|index| index.state() != IndexState::Ready).filter_map(blocked).collect()
}

pub(super) fn suspect_paths(facts: &Facts<'_>) -> Vec<Condition> {
    let mut doubts = Vec::new();
    for info in &facts.map.collections {
        for index in facts.map.indexes.iter().filter(|index| index.collection == info.id) {
            doubts.extend(index.doubt().map(|doubt| (index.label(facts.map), doubt)));
        }
        for (name, condition) in info.rules_by_name() {
            doubts
                .extend(rules::doubt(&condition).map(|doubt| (format!("rule {}/{name}", info.name), doubt)));
        }
    }
    let warning = |(subject, doubt): (String, String)| {
        let message = format!("{subject} may have no effect, because a path looks mistaken: {doubt}");
        Kind::PATH_SUSPECT.warning(subject, message, "replace it with one that has the path that you mean")
    };
    let hidden = facts.map.indexes.iter().filter_map(|index| hidden_keys(facts, index));
    doubts.into_iter().map(warning).chain(hidden).collect()
}
