//! The planted defects that need more than a condition. Each function takes what it needs as arguments, so that this
//! module depends on none of its callers.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_node_storage::fault::defect::{Defect, has};
use borough_proto::wire;
use borough_proto::wire::reshard_request::Call;
use borough_proto::wire::reshard_task::Task;
use parking_lot::Mutex;
use tokio::time::sleep;

/// The shard's previous batch of a restore, to be proposed again after `command`, as a slow network could deliver it.
pub fn late_batch(shard: u32, command: wire::Command) -> Option<wire::Command> {
    static PREVIOUS: Mutex<BTreeMap<u32, wire::Command>> = Mutex::new(BTreeMap::new());
    if has(Defect::InstallOldPage) { PREVIOUS.lock().insert(shard, command) } else { None }
}

/// The voter's first vouch, in place of its current one.
pub fn old_vouch(vouch: wire::Leadership) -> wire::Leadership {
    static FIRST: Mutex<BTreeMap<u64, wire::Leadership>> = Mutex::new(BTreeMap::new());
    if has(Defect::ReuseVouch) { *FIRST.lock().entry(vouch.voter).or_insert(vouch) } else { vouch }
}

/// Waits for later pages of the split or merge `id`, and returns a request that repeats `page`.
pub async fn late_page(id: u64, shard: u32, page: wire::CopyPage) -> wire::ReshardRequest {
    sleep(Duration::from_millis(20)).await;
    let task = wire::ReshardTask { id, task: Some(Task::Copy(page)) };
    wire::ReshardRequest { shard, call: Some(Call::Propose(task)), ..Default::default() }
}

/// Delays the reports of every other shard, which widens the race in a defective cut.
pub async fn delay_report(shard: u32, hold_max: Duration) {
    let delay = if has(Defect::CutWithoutConfirm) {
        hold_max * 3 / 2
    } else if has(Defect::CutWithoutGate) || has(Defect::TellAndOpen) {
        hold_max / 2
    } else {
        return;
    };
    sleep(delay * (shard % 2)).await;
}

/// Delays the resolves that a defective cut does not wait for.
pub async fn delay_resolves() {
    if has(Defect::CutWithOpenDecision) {
        sleep(Duration::from_millis(200)).await;
    }
}

/// Answers a read from a replaced shard's own data, as slowly as a router that has not heard of the successors.
pub async fn stale_read(
    read: &wire::Read,
    get: impl Fn(&wire::DocumentKey) -> Option<wire::Document>,
) -> wire::ReadReply {
    sleep(Duration::from_millis(100)).await;
    let item = |key| wire::ReadItem { document: get(key), ..Default::default() };
    wire::ReadReply { items: read.keys.iter().map(item).collect() }
}
