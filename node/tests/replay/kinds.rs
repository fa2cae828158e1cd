//! Names the kinds of commands and refusals, so that a test can tell whether the logs have them all.
//!
//! Every match here is exhaustive. A new kind of command therefore compiles only once it is listed, and then fails that
//! test until a log has it.

use std::collections::BTreeSet;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, OpStatus};

use crate::log::Outcome;

/// The kinds that format 5 lacks. Only the logs of a format with their feature can have them.
const LATER_KINDS: [(&str, Feature); 9] = [
    ("backup_change RecordCut", Feature::RestoredPages),
    ("backup_change RecordInPlace", Feature::RecordedRestores),
    ("catalog_command Batch", Feature::CatalogBatches),
    ("catalog_command Guarded", Feature::CatalogGuards),
    ("catalog_command Revival", Feature::Revival),
    ("refused by a reference", Feature::References),
    ("reshard_task Checkpoint", Feature::LocalSplits),
    ("reshard_change ChooseSeeds", Feature::LocalSplits),
    ("reshard_task Index", Feature::InheritedIndexes),
];

#[derive(Default)]
pub struct Kinds {
    pub seen: BTreeSet<String>,
    /// All alternatives to what has been seen.
    pub possible: BTreeSet<String>,
}

/// Notes which variant of the `oneof` it is.
macro_rules! variant {
    ($kinds:expr, $value:expr, $module:ident::$oneof:ident: $($variant:ident)+) => {
        let seen = $value.as_ref().map(|value| match value {
            $(wire::$module::$oneof::$variant(_) => stringify!($variant),)+
        });
        $($kinds.note(concat!(stringify!($module), " ", stringify!($variant)), seen == Some(stringify!($variant)));)+
    };
}

impl Kinds {
    fn note(&mut self, kind: &str, is_seen: bool) {
        let kinds = if is_seen { &mut self.seen } else { &mut self.possible };
        if !kinds.contains(kind) {
            kinds.insert(kind.to_owned());
        }
    }

    pub fn add(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Shard(command, reply) => {
                self.add_command(command);
                self.add_reply(reply);
            }
            Outcome::Meta(command, reply, _) => {
                self.add_catalog_command(command);
                self.note("refused", !reply.refused.is_empty());
                self.note("too_early", reply.too_early);
            }
        }
    }

    fn add_command(&mut self, command: &wire::Command) {
        let wire::Command {
            stamp_ms: _,
            session: _,
            age_ms: _,
            format: _,
            map_epoch: _,
            own_hashes: _,
            intact: _,
            units,
            sweep,
            install,
            raise,
            index_task,
            subscription_task,
            forget,
            change_task,
            reshard_task,
            quotas,
            measure,
            rules,
            work_max,
            known_repair,
            knows_references: _,
        } = command;
        self.note("sweep", sweep.is_some());
        self.note("install", install.is_some());
        self.note("raise", raise.is_some());
        self.note("forget", !forget.is_empty());
        self.note("change_task", change_task.is_some());
        self.note("quotas", !quotas.is_empty());
        self.note("measure", *measure);
        self.note("rules", !rules.is_empty());
        self.note("work_max", work_max.is_some());
        self.note("known_repair", known_repair.is_some());
        variant!(self, index_task.as_ref().and_then(|task| task.task.as_ref()), index_task::Task:
            Define Backfill Repaired Drop ClaimsCleaned Round);
        variant!(self, subscription_task.as_ref().and_then(|task| task.task.as_ref()), subscription_task::Task:
            Define Remove Seek Drop Pull Update DeadLetters ResumeExpiry Release Redrive);
        variant!(self, reshard_task.as_ref().and_then(|task| task.task.as_ref()), reshard_task::Task:
            Begin Seal Abort Create Copy Finish Checkpoint Index);
        for unit in units {
            variant!(self, unit.step.as_ref().and_then(|step| step.kind.as_ref()), step::Kind:
                Prepare Commit Resolve Inquire Reject Rehearse CloseIndex CloseDeleted Erase RepairTime);
            for op in &unit.ops {
                variant!(self, op.action, op::Action: Put Merge Delete Check Add Reindex Update DeleteAll);
            }
        }
    }

    fn add_reply(&mut self, reply: &wire::CommandReply) {
        self.note("stale_duplicate", reply.stale_duplicate);
        self.note("sealed", reply.sealed);
        for op in reply.units.iter().flat_map(|unit| &unit.ops) {
            self.note(op.status().as_str_name(), true);
            self.note("failed rule", !op.rule.is_empty());
            self.note("over_budget", op.over_budget);
            self.note("refused by a reference", op.reference_refusal != 0);
            for status in [OpStatus::ConditionFailed, OpStatus::NoSuchPlace, OpStatus::BadValue] {
                let kind = format!("misread path with {}", status.as_str_name());
                self.note(&kind, op.status() == status && !op.misread.is_empty());
            }
        }
    }

    fn add_catalog_command(&mut self, command: &wire::CatalogCommand) {
        use wire::catalog_command::Change;
        variant!(self, command.change, catalog_command::Change:
            Init Join PutCollection DeleteCollection StartOperation BeginMove FinishMove UndoMove ControlOperation
            IndexRound EndOperation Undrain RemoveNode Backup RaiseFormat Index Subscription Security SetChanges Reshard
            SetReplicas Confirmed SetEngine ConvertNode StartPurge NodePurged PurgeSettled StartTimeRepair Revival Batch
            Guarded);
        if let Some(Change::Backup(change)) = &command.change {
            variant!(self, change.action, backup_change::Action:
                Lease StartChain RenewChain BeginRestore FinishRestore BeginRound AdvanceStandby ForcePromotion
                BuildIndexes RecordCut RecordInPlace);
        } else if let Some(Change::Subscription(change)) = &command.change {
            variant!(self, change.action, subscription_change::Action: Put Seek Delete);
        } else if let Some(Change::Security(change)) = &command.change {
            variant!(self, change.action, security_change::Action: CreateToken RevokeToken RequireTokens RevokeCertificate);
        } else if let Some(Change::Reshard(change)) = &command.change {
            variant!(self, change.action, reshard_change::Action: Start Commit Fail Forget ChooseSeeds);
        }
    }

    /// The kinds of the data format `format` that nothing has had so far.
    pub fn missing(&self, format: u32) -> Vec<String> {
        let is_later =
            |kind: &str| LATER_KINDS.iter().any(|(later, feature)| *later == kind && !feature.is_in(format));
        let statuses = (1..10_000).filter_map(|number| OpStatus::try_from(number).ok());
        let all = self.possible.iter().cloned().chain(statuses.map(|status| status.as_str_name().to_owned()));
        all.filter(|kind| !self.seen.contains(kind) && !is_later(kind)).collect()
    }
}
