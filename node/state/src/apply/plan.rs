//! Turns a [`wire::Command`] into the steps that apply takes.
//!
//! The command is destructured in full, so that a new field does not compile until it is handled here.

use std::collections::BTreeMap;

use borough_proto::wire;

/// One action of an entry.
#[derive(Clone, Copy)]
pub(super) enum Step<'c> {
    Units(&'c [wire::Unit]),
    Install(&'c wire::Install),
    Raise(&'c wire::Raise),
    Sweep(&'c wire::Sweep),
    /// Measures collections if the leader has asked for it, or if the steps before have emptied the shard.
    Measure {
        is_requested: bool,
    },
    Index(&'c wire::index_task::Task),
    Subscription(&'c wire::SubscriptionTask),
    /// Adds the changes of the steps before to the subscriptions' queues.
    Enqueue,
    Changes(&'c wire::ChangeTask),
}

/// The settings of one log entry, and its steps in order.
pub(super) struct Plan<'c> {
    pub format: u32,
    pub stamp_ms: u64,
    pub session: Option<&'c wire::Session>,
    pub forget: &'c [wire::Txn],
    pub work_max: Option<u64>,
    pub own_hashes: Option<wire::HashRange>,
    pub quotas: &'c [wire::Quota],
    pub rules: &'c BTreeMap<u32, wire::Rules>,
    /// A task of a split or merge, which takes the place of everything else in its entry.
    pub reshard: Option<&'c wire::ReshardTask>,
    /// The order of the steps is part of the data format (I5).
    pub steps: [Option<Step<'c>>; 9],
}

impl<'c> Plan<'c> {
    pub fn of(command: &'c wire::Command) -> Self {
        #[rustfmt::skip]
        let wire::Command {
            format, stamp_ms, session, forget, work_max, own_hashes, quotas, rules, reshard_task,
            units, install, raise, sweep, measure, index_task, subscription_task, change_task,
            // These two only decide whether the entry is ignored.
            map_epoch: _, known_repair: _,
            // Only requests have these.
            age_ms: _, intact: _, knows_references: _,
        } = command;
        Self {
            format: *format,
            stamp_ms: *stamp_ms,
            session: session.as_ref(),
            forget,
            work_max: *work_max,
            own_hashes: *own_hashes,
            quotas,
            rules,
            reshard: reshard_task.as_deref(),
            steps: [
                Some(Step::Units(units)),
                install.as_deref().map(Step::Install),
                raise.as_deref().map(Step::Raise),
                sweep.as_ref().map(Step::Sweep),
                Some(Step::Measure { is_requested: *measure }),
                index_task.as_ref().and_then(|task| task.task.as_ref()).map(Step::Index),
                subscription_task.as_deref().map(Step::Subscription),
                Some(Step::Enqueue),
                change_task.as_deref().map(Step::Changes),
            ],
        }
    }
}
