//! Turns changes of the catalog and of the conditions into events.

use std::collections::BTreeMap;

use borough_placement::event_log::event;
use borough_placement::operations::builds;
use borough_proto::cluster::run::Run;
use borough_proto::health::conditions::{Kind, LOST_QUORUM_REMEDY, Severity, without_ids};
use borough_proto::rest::http_api::{ClusterEvent, OperationStatus};
use borough_proto::wire;

use super::conditions::tokens::TokenLog;
use super::conditions::{self, Definitions};
use crate::base::clock::now_ms;
use crate::node::{Control, Membership, Node, health};

/// Remembers what a member of the meta group saw last, so that it can continue as the leader.
#[derive(Default)]
pub(crate) struct Recorder {
    nodes: Option<Vec<wire::NodeInfo>>,
    led_term: u64,
    tokens: TokenLog,
    definitions: Definitions,
}

impl Recorder {
    /// Records what has changed since the last call.
    pub(crate) fn record(&mut self, node: &Node) {
        let (map, now_ms) = (node.map.get(), now_ms());
        let before = self.nodes.replace(map.nodes().to_vec());
        if health::is_cut_off(node) {
            // Whatever else a minority believes may be untrue of the rest of the cluster.
            let (subject, lost) = (format!("node {}", node.node_id().get()), unreachable(&node.membership));
            let message =
                format!("{subject} has no quorum of the meta group, because it cannot reach {lost}");
            let cut_off = Kind::NO_QUORUM.error(subject, message, LOST_QUORUM_REMEDY);
            return node.control.observed.lock().events.raise(&[cut_off], now_ms);
        }
        let Some(view) =
            node.meta().map(|meta| meta.view()).filter(|view| view.is_leader && health::leads_meta(node))
        else {
            return;
        };
        let mut events = before.map(|before| membership(&before, map.nodes(), now_ms)).unwrap_or_default();
        if std::mem::replace(&mut self.led_term, view.term) != view.term {
            let subject = format!("node {}", node.node_id().get());
            events.push(event(
                now_ms,
                "meta_leader_elected",
                &subject,
                &format!("{subject} leads the meta group"),
            ));
        }
        let knows_all = {
            let mut observed = node.control.observed.lock();
            observed.lead(view.term).tick(map.wire());
            observed.knows_all(map.wire())
        };
        let catalog = node.control.catalog.shared();
        let status = conditions::repeated_status(node, &catalog, &mut self.definitions);
        let names = builds::recorded_names(&catalog, &status.base.operations);
        events.extend(status.base.operations.iter().flat_map(|one| operation(one, &names)));
        let mut raised = status.conditions.unwrap_or_default();
        // Events and logs would keep an id after its erasure.
        for condition in &mut raised {
            condition.message.truncate(without_ids(&condition.message).len());
        }
        self.tokens.write(&raised, now_ms);
        node.control.observed.lock().stalls.note_operations(&status.base.operations);
        let log = &mut node.control.observed.lock().events;
        log.extend(events);
        if knows_all && !raised.iter().any(|found| found.is(Kind::NO_QUORUM)) {
            log.clear_others(&raised, map.nodes(), now_ms);
            log.raise(&raised, now_ms);
        }
    }
}

fn unreachable(membership: &Membership) -> String {
    let names: Vec<_> =
        membership.unreachable.lock().keys().map(|peer| format!("node {}", peer.get())).collect();
    names.join(", ")
}

pub(crate) fn record_backup_failure(control: &Control, reason: &str) {
    let stored_ms = control.catalog.catalog().last_backup.map_or(0, |last| last.time_ms);
    control.observed.lock().events.record_backup_failure(reason, stored_ms, now_ms());
}

fn membership(before: &[wire::NodeInfo], after: &[wire::NodeInfo], now_ms: u64) -> Vec<ClusterEvent> {
    let change = |info: &wire::NodeInfo| {
        let is_removed = |info: &wire::NodeInfo| info.state() == wire::NodeState::Removed;
        let version = Run::split_version(&info.version).0;
        let (kind, what) = match before.iter().find(|old| old.id == info.id) {
            None => ("node_joined", "joined".to_owned()),
            Some(old) if is_removed(info) && !is_removed(old) => ("node_removed", "was removed".to_owned()),
            // The version includes the id of the run.
            Some(old) if old.version != info.version => {
                ("node_restarted", format!("restarted with version {version}"))
            }
            Some(_) => return None,
        };
        let subject = format!("node {}", info.id);
        Some(event(now_ms, kind, &subject, &format!("{subject} ({}) {what}", info.addr)))
    };
    after.iter().filter_map(change).collect()
}

/// These depend only on the catalog, so recording them again adds nothing.
fn operation(
    operation: &OperationStatus,
    index_builds: &BTreeMap<String, String>,
) -> impl Iterator<Item = ClusterEvent> {
    let OperationStatus { id, state, .. } = operation;
    let subject = format!("operation {id}");
    let of_node = operation.node.map(|node| format!(" of node {node}")).unwrap_or_default();
    let name = format!("{subject} ({}{of_node})", operation.title(index_builds));
    let started = event(operation.started_ms, "operation_started", &subject, &format!("{name} started"));
    let ended = operation.ended_ms.map(|ended_ms| {
        let reason = operation.waits.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        let how = match state.as_str() {
            "done" => "finished".to_owned(),
            "cancelled" => format!("was cancelled{reason}"),
            _ => format!("{state}{reason}"),
        };
        let time_ms = ended_ms.max(operation.started_ms.saturating_add(1));
        let mut ended = event(time_ms, "operation_ended", &subject, &format!("{name} {how}"));
        ended.severity = (state == "failed").then_some(Severity::Warning);
        ended
    });
    std::iter::once(started).chain(ended)
}
