//! Refuses writes whose document fails a rule of its collection. The rules come with the log entry (I5).
//!
//! Deletes are not checked, so a document that is older than a rule can always be removed. A document that
//! fails several rules is refused with the name that sorts first.

use borough_proto::wire::{self, OpStatus};
use borough_query::index::row::Source;
use borough_query::language::rules::failed_within;

use super::record::Record;
use crate::apply::refusal::Refusal;
use crate::{Apply, View, status};

impl<V: View + ?Sized> Apply<'_, V> {
    /// Refuses `op` if `record` fails a rule of its collection.
    pub(crate) fn check_rules(&mut self, op: &wire::Op, record: &Record) -> Result<(), Refusal> {
        let Some(rules) = self.entry.rules.get(&op.collection) else { return Ok(()) };
        let document =
            Source { id: &op.id, sort: op.sort.as_deref(), flags: record.flags, body: &record.body };
        let share = self.entry.budget.for_write(record.body.len(), false);
        let failed = failed_within(rules, document, &share.work);
        self.entry.budget.settle(&share)?;
        let Some((rule, misread)) = failed else { return Ok(()) };
        let reply = wire::OpReply { rule: rule.to_owned(), ..status(OpStatus::BadValue) };
        Err(reply.with_misread(misread, self.header.format).into())
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;
    use borough_proto::wire::index_task::Task;
    use borough_proto::wire::op::Action;
    use borough_proto::wire::step::Kind;

    use super::*;
    use crate::tests::{Shard, command, put, unit};
    use crate::txn::step_unit;

    fn solvent(units: Vec<wire::Unit>) -> wire::Command {
        let rules = wire::Rules {
            names: vec!["solvent".into()],
            conditions: vec!["n >= 0".into()],
            defined_in: Vec::new(),
        };
        wire::Command { format: format::V4, rules: [(1, rules)].into(), ..command(0, units) }
    }

    fn doing(id: &str, action: Action) -> wire::Op {
        wire::Op { action: Some(action), ..put(id, "{}") }
    }

    #[test]
    fn every_action_that_stores_is_checked_and_a_refusal_changes_nothing() {
        let mut shard = Shard::default();
        assert!(shard.op(0, put("a", r#"{"n":1}"#)).succeeded());
        let before = shard.read("a", 0);
        let patch = bytes::Bytes::from_static(br#"{"n":null}"#);
        let fields = vec![wire::AddField { path: "n".into(), amount: "-2".into(), ..Default::default() }];
        let update = wire::Update { add: fields.clone(), ..Default::default() };
        let create = Some(wire::Put { document: bytes::Bytes::from_static(b"{}"), flags: 0 });
        for op in [
            put("a", r#"{"n":-1}"#),
            doing("a", Action::Merge(wire::Merge { patch })),
            doing("a", Action::Add(wire::Add { fields })),
            doing("a", Action::Update(Box::new(update.clone()))),
            doing("new", Action::Update(Box::new(wire::Update { create, ..update }))),
        ] {
            let plain = unit(vec![put("b", r#"{"n":0}"#), op]);
            let prepare =
                wire::Unit { ops: plain.ops.clone(), ..step_unit(wire::Txn::default(), Kind::Prepare(1)) };
            for reply in shard.apply(solvent(vec![plain, prepare])).units {
                let outcomes: Vec<_> = reply.ops.iter().map(|op| (op.status(), op.rule.as_str())).collect();
                assert_eq!(outcomes, [(OpStatus::Aborted, ""), (OpStatus::BadValue, "solvent")]);
            }
        }
        assert_eq!([shard.read("a", 0), shard.read("b", 0), shard.read("new", 0)], [before, None, None]);
    }

    #[test]
    fn a_stored_document_that_fails_can_be_checked_and_deleted() {
        let mut shard = Shard::default();
        shard.apply(solvent(vec![unit(vec![put("b", r#"{"n":0}"#)])]));
        assert!(shard.op(0, put("a", "{}")).succeeded(), "rules end with their entry");
        let ops = [Action::Check(wire::Check::default()), Action::Delete(wire::Delete::default())];
        let reply = shard.apply(solvent(vec![unit(ops.map(|action| doing("a", action)).into())]));
        assert!(reply.units[0].ops.iter().all(wire::OpReply::succeeded));
    }

    #[test]
    fn a_leader_with_an_older_map_stores_nothing_once_rules_are_confirmed() {
        let mut shard = Shard::default();
        for rules_epoch in [7, 0] {
            let confirm = Kind::CloseDeleted(wire::CloseDeleted { rules_epoch, ..Default::default() });
            shard.apply(command(0, vec![step_unit(wire::Txn::default(), confirm)]));
        }
        let mut is_ignored = |map_epoch, op| {
            let reply = shard.apply(wire::Command { map_epoch, ..command(0, vec![unit(vec![op])]) });
            assert_eq!(
                reply.sealed,
                matches!(reply.ignored, Some(wire::command_reply::Ignored::RulesEpoch(_)))
            );
            reply.sealed
        };
        assert!(is_ignored(6, put("a", "{}")));
        assert!(!is_ignored(7, put("a", "{}")));
        assert!(!is_ignored(6, doing("a", Action::Delete(wire::Delete::default()))));
    }

    #[test]
    fn a_document_cannot_bring_a_misfit_into_a_partial_index() {
        let mut shard = Shard::default();
        let fields = vec![wire::IndexField { path: "name".into(), ..Default::default() }];
        let condition = "live = true".to_owned();
        let index = wire::IndexInfo { id: 2, collection: 1, fields, condition, ..Default::default() };
        let index_task = Some(Box::new(wire::IndexTask { task: Some(Task::Define(index)) }));
        shard.apply(wire::Command { index_task, ..Default::default() });
        assert!(shard.op(0, put("a", r#"{"name":7}"#)).succeeded());
        assert_eq!(shard.op(0, put("a", r#"{"name":7,"live":true}"#)).status(), OpStatus::BadValue);
    }
}
