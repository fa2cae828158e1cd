//! Index builds and checks of references that wait for documents to be repaired, and definitions whose paths look mistaken. Neither ends by itself.

use borough_proto::conditions::{Condition, Kind};
use borough_proto::query::rules;
use borough_proto::wire::{IndexInfo, IndexState};

use super::Facts;
use crate::placement::builds;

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
            let message = format!(
                "{subject} is not enforced, because {documents} no target in {to}, or one with a TTL"
            );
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
    doubts.into_iter().map(warning).collect()
}
