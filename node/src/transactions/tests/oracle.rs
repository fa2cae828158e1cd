//! A serial database that runs each transaction whole, at the entry that commits it.
//!
//! Reads and refusals must match one of its states during their call. A document may expire at any moment after its
//! shard's time has passed the deadline. The oracle removes it when somebody first sees it gone, and it must stay gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Result, ensure};
use borough_proto::ClusterMap;
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, OpStatus};
use borough_state::tests::naive_merge;
use serde_json::{Value, json};

use super::cluster::SHARDS;
use crate::transactions::shard_of;

#[derive(Debug, PartialEq)]
pub struct Document {
    pub body: Value,
    pub version: u64,
    expires_ms: Option<u64>,
}

impl From<&wire::Document> for Document {
    fn from(found: &wire::Document) -> Self {
        Self { body: parse(&found.body), version: found.version, expires_ms: found.expires_ms }
    }
}

type State = BTreeMap<String, Arc<Document>>;

/// A position in the serial order, with each shard's time.
#[derive(Clone, Copy, Default)]
pub struct Moment {
    state: usize,
    times_ms: [u64; SHARDS],
}

struct Transaction {
    ops: Vec<wire::Op>,
    began: Moment,
    outcome: Option<Vec<wire::OpReply>>,
    told_not_applied: bool,
}

#[derive(Default)]
pub struct Oracle {
    map: Arc<ClusterMap>,
    states: Vec<State>,
    pub now: Moment,
    calls: Vec<Vec<Transaction>>,
    /// The call that each session belongs to.
    sessions: Vec<usize>,
    /// Every document that a call has named.
    pub ids: BTreeSet<String>,
    /// The unique index on `email` is ready.
    pub unique: bool,
    /// What the run has covered.
    pub seen: BTreeSet<String>,
    pub violation: Option<String>,
}

fn parse(body: &[u8]) -> Value {
    serde_json::from_slice(body).unwrap_or_default()
}

/// The status of `op` without regard to indexes, and the body that it leaves.
fn evaluate(op: &wire::Op, before: Option<&Document>) -> (OpStatus, Option<Value>) {
    let condition = op.precondition.clone().unwrap_or_default();
    match (op.action.as_ref().unwrap(), before.map(|document| document.body.clone())) {
        (Action::Merge(_) | Action::Add(_) | Action::Delete(_), None) => (OpStatus::NotFound, None),
        (_, Some(body)) if condition.if_absent => (OpStatus::Exists, Some(body)),
        (_, None) if condition.if_present => (OpStatus::PreconditionFailed, None),
        (Action::Put(put), None) => (OpStatus::Created, Some(parse(&put.document))),
        (Action::Put(put), Some(_)) => (OpStatus::Replaced, Some(parse(&put.document))),
        (Action::Merge(merge), body) => {
            (OpStatus::Merged, Some(naive_merge(body.as_ref(), &parse(&merge.patch))))
        }
        (Action::Add(add), Some(mut body)) => {
            let sum = body["n"].as_i64().unwrap_or(0) + add.fields[0].amount.parse::<i64>().unwrap();
            body["n"] = json!(sum);
            (if sum < 0 { OpStatus::OutOfBounds } else { OpStatus::Merged }, Some(body))
        }
        (Action::Delete(_), _) => (OpStatus::Deleted, None),
        (_, body) => (OpStatus::Checked, body),
    }
}

impl Oracle {
    pub fn new(map: Arc<ClusterMap>) -> Self {
        Self { map, states: vec![State::new()], ..Self::default() }
    }

    /// Keeps the first violation.
    pub fn report(&mut self, result: Result<()>) {
        if let Err(error) = result {
            self.violation.get_or_insert(format!("{error:#}"));
        }
    }

    pub fn begin_call(&mut self, units: &[wire::Unit]) -> usize {
        self.ids.extend(units.iter().flat_map(|unit| &unit.ops).map(|op| op.id.clone()));
        let began = self.now;
        let open = |unit: &wire::Unit| Transaction {
            ops: unit.ops.clone(),
            began,
            outcome: None,
            told_not_applied: false,
        };
        self.calls.push(units.iter().map(open).collect());
        self.calls.len() - 1
    }

    pub fn begin_session(&mut self, call: usize) -> wire::Session {
        self.sessions.push(call);
        wire::Session { id: self.sessions.len() as u64, sequence: 1, acknowledged: 0 }
    }

    fn current(&self) -> &State {
        &self.states[self.now.state]
    }

    fn push(&mut self, state: State) {
        self.states.push(state);
        self.now.state += 1;
    }

    /// The document in `state`, unless its deadline had passed by `moment`.
    fn live_in<'s>(&self, state: &'s State, id: &str, moment: Moment) -> Option<&'s Document> {
        let time_ms = moment.times_ms[shard_of(&self.map, id).get() as usize];
        state.get(id).map(Arc::as_ref).filter(|document| document.expires_ms.is_none_or(|ms| ms > time_ms))
    }

    pub fn live(&self, id: &str) -> Option<&Document> {
        self.live_in(self.current(), id, self.now)
    }

    fn seen_absent(&mut self, id: &str) -> Result<()> {
        ensure!(self.live(id).is_none(), "{id} was taken for absent, but is {:?}", self.live(id));
        let mut state = self.current().clone();
        if state.remove(id).is_some() {
            self.seen.insert("expiry".to_owned());
            self.push(state);
        }
        Ok(())
    }

    pub fn read(&mut self, id: &str, began: Moment, found: Option<&wire::Document>) -> Result<()> {
        let found = found.map(Document::from);
        let matches = |state: &State| match &found {
            Some(found) => self.live_in(state, id, began) == Some(found),
            None => !state.contains_key(id),
        };
        if self.states[began.state..].iter().any(matches) {
            return Ok(());
        }
        ensure!(found.is_none(), "stale read of {id}: {found:?}");
        self.seen_absent(id)
    }

    /// Takes every entry of every shard, in the order in which they are applied.
    pub fn applied(
        &mut self,
        shard: usize,
        command: &wire::Command,
        reply: &wire::CommandReply,
    ) -> Result<()> {
        self.now.times_ms[shard] = self.now.times_ms[shard].max(command.stamp_ms);
        let Some(session) = command.session else { return Ok(()) };
        let call = self.sessions[session.id as usize - 1];
        for (number, reply) in reply.units.iter().enumerate() {
            if reply.is_blocked() || reply.replayed {
                continue;
            }
            let transaction = &mut self.calls[call][number];
            let (ops, began) = (transaction.ops.clone(), transaction.began);
            ensure!(transaction.outcome.replace(reply.ops.clone()).is_none(), "decided twice: {ops:?}");
            ensure!(!transaction.told_not_applied, "decided after `not-applied`: {ops:?}");
            ensure!(reply.ops.len() == ops.len(), "{reply:?} does not answer {ops:?}");
            self.seen.extend(reply.ops.iter().map(|op| format!("{:?}", op.status())));
            match reply.ops.iter().position(|op| !op.succeeded() && op.status() != OpStatus::Aborted) {
                Some(cause) => self.refuse(&ops, &ops[cause], reply.ops[cause].status(), began)?,
                None => {
                    self.calls[call][number].outcome = Some(self.commit(&ops, reply.ops.clone(), began)?)
                }
            }
        }
        Ok(())
    }

    /// Returns the replies with the documents that checks have to return.
    fn commit(
        &mut self,
        ops: &[wire::Op],
        mut replies: Vec<wire::OpReply>,
        began: Moment,
    ) -> Result<Vec<wire::OpReply>> {
        for (op, reply) in ops.iter().zip(&replies) {
            if matches!((reply.status(), reply.version), (OpStatus::Created, _) | (OpStatus::Checked, 0)) {
                self.seen_absent(&op.id)?;
            }
        }
        let mut state = self.current().clone();
        for (op, reply) in ops.iter().zip(&mut replies) {
            let before = self.live_in(self.current(), &op.id, began);
            let (status, body) = evaluate(op, before);
            let stale =
                status == OpStatus::Checked && reply.version != before.map_or(0, |found| found.version);
            ensure!(
                status == reply.status() && !stale,
                "not serializable: {op:?} on {before:?} gave {reply:?}"
            );
            state.remove(&op.id);
            let Some(body) = body else { continue };
            if op.returns_document() {
                reply.document = body.to_string().into();
            }
            state.insert(
                op.id.clone(),
                Arc::new(Document { body, version: reply.version, expires_ms: reply.expires_ms }),
            );
        }
        self.push(state);
        ops.iter().try_for_each(|op| self.check_unique(&op.id))?;
        Ok(replies)
    }

    /// Every other document with this one's email must have expired.
    pub fn check_unique(&mut self, id: &str) -> Result<()> {
        let Some(email) = self.live(id).filter(|_| self.unique).map(|found| found.body["email"].clone())
        else {
            return Ok(());
        };
        ensure!(!email.is_number(), "{id} has a value of the wrong type");
        for (other, document) in self.current().clone() {
            if other != id && email.is_string() && document.body["email"] == email {
                ensure!(self.live(&other).is_none(), "{id} and {other} both have {email}");
                self.seen_absent(&other)?;
            }
        }
        Ok(())
    }

    fn refuse(&self, ops: &[wire::Op], cause: &wire::Op, status: OpStatus, began: Moment) -> Result<()> {
        let explains = |state: &State, moment| {
            let email_after = |id: &str| {
                let before = self.live_in(state, id, moment);
                let body = match ops.iter().find(|op| op.id == id) {
                    Some(op) => evaluate(op, before).1,
                    None => before.map(|document| document.body.clone()),
                };
                body.unwrap_or_default()["email"].clone()
            };
            // The value that it asks for. The operation may have other reasons to fail too.
            let email = match &cause.action {
                Some(
                    Action::Put(wire::Put { document: body, .. })
                    | Action::Merge(wire::Merge { patch: body }),
                ) => parse(body)["email"].clone(),
                _ => Value::Null,
            };
            let also_asks = |op: &wire::Op| {
                let unconditional = wire::Op { precondition: None, ..op.clone() };
                op.id != cause.id
                    && evaluate(&unconditional, None).1.is_some_and(|body| body["email"] == email)
            };
            match status {
                OpStatus::BadValue => email.is_number(),
                OpStatus::Taken => {
                    let held = self.ids.iter().any(|id| *id != cause.id && email_after(id) == email);
                    email.is_string() && (held || ops.iter().any(also_asks))
                }
                _ => evaluate(cause, self.live_in(state, &cause.id, moment)).0 == status,
            }
        };
        let states = &self.states[began.state..];
        let explained = states.iter().any(|state| explains(state, began) || explains(state, self.now));
        ensure!(explained, "{status:?} for {} without a reason: {ops:?} on {states:?}", cause.id);
        Ok(())
    }

    /// The caller got this outcome for a unit.
    pub fn told(&self, call: usize, unit: usize, reply: &wire::UnitReply) -> Result<()> {
        let Transaction { ops, outcome, .. } = &self.calls[call][unit];
        let summary = |replies: &[wire::OpReply]| -> Vec<_> {
            // Real reads have no session, so they are never replayed.
            let body = |op: &wire::OpReply| {
                (op.status() == OpStatus::Checked && !reply.replayed).then(|| parse(&op.document))
            };
            replies.iter().map(|op| (op.status(), op.version, body(op))).collect()
        };
        let (told, logged) = (summary(&reply.ops), outcome.as_deref().map(summary));
        ensure!(logged.as_ref() == Some(&told), "told {told:?}, but the log has {logged:?}: {ops:?}");
        Ok(())
    }

    /// The caller was told that a unit was not applied and never will be.
    pub fn told_not_applied(&mut self, call: usize, unit: usize) -> Result<()> {
        let transaction = &mut self.calls[call][unit];
        transaction.told_not_applied = true;
        ensure!(transaction.outcome.is_none(), "told `not-applied` after {:?}", transaction.outcome);
        Ok(())
    }
}
