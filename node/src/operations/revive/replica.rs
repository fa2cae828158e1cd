//! Reads the data and the log of a replica, whether it runs or not. Everything here blocks.

use std::ops::Range;
use std::sync::Arc;

use borough_node_storage::store::{Engine as _, Space, SpaceId, StoreError};
use borough_node_storage::wal::{GroupLog, Position, WalError};
use borough_proto::{ReplicaId, wire};
use borough_state::revive::{Holdings, Trial};
use prost::Message as _;

use crate::node::Node;
use crate::raft::stored::{self, Payload};

const READ_BYTES: u64 = 1 << 20;

/// A survivor's replica.
pub(super) struct Stored {
    pub space: Arc<dyn Space>,
    pub log: GroupLog,
    /// Its last entry, applied or not.
    pub last: Position,
    /// The last entry that it knows to be committed. Another leader may have replaced the later ones.
    pub committed: u64,
    /// The entries that the log has, and those among them that are not applied.
    pub logged: Range<u64>,
    pub unapplied: Range<u64>,
}

impl Stored {
    /// The node must have the replica's log.
    pub fn open(node: &Node, replica: ReplicaId) -> Result<Self, StoreError> {
        let log = node.disk.wal.group(replica).map_err(|error| unreadable(replica, &error))?;
        let space = node.disk.engine.open_space(SpaceId { replica, generation: log.state().generation })?;
        let applied = stored::applied(&*space)?.applied.map(|id| (id.term, id.index));
        let next = applied.map_or(0, |(_, index)| index + 1);
        // Otherwise a snapshot has just replaced the log.
        let continues = log.last() >= applied
            && applied.is_none_or(|(term, index)| log.term_of(index).is_none_or(|own| own == term));
        let (last, logged) = match log.first_index().zip(log.last()).filter(|_| continues) {
            Some((first, last)) => (last, first..last.1 + 1),
            None => (applied.unwrap_or_default(), next..next),
        };
        let committed =
            log.state().committed.map_or(0, |(_, index)| index).max(next.saturating_sub(1)).min(last.1);
        Ok(Self { space, log, last, committed, unapplied: next..logged.end, logged })
    }

    /// What it holds with its log. The result is kept, because a long log may outlast the call that asks.
    pub fn holdings(&self, node: &Node) -> Result<Holdings, StoreError> {
        let (replica, inputs) = (self.log.replica(), (self.unapplied.start, self.committed, self.last));
        let mut known = node.reports.survivors.lock();
        if let Some(&(_, holdings)) = known.get(&replica).filter(|(own, _)| *own == inputs) {
            return Ok(holdings);
        }
        let replayed = Trial::new(&*self.space, self.committed).and_then(|mut trial| {
            read_commands(&self.log, self.unapplied.clone(), &mut |index, command| {
                trial.replay(index, &command)
            })?;
            Ok(trial.holdings())
        });
        // During a preview the replica runs. If it has applied entries meanwhile, even an error means nothing.
        if Self::open(node, replica)?.unapplied.start != self.unapplied.start {
            let (space, detail) = (replica.to_string(), "it is still applying entries; try again".to_owned());
            return Err(StoreError::Engine { operation: "read the log", space, detail });
        }
        let holdings = replayed?;
        known.insert(replica, (inputs, holdings));
        Ok(holdings)
    }
}

fn unreadable(replica: ReplicaId, error: &WalError) -> StoreError {
    let (space, detail) = (replica.to_string(), error.to_string());
    match error {
        WalError::Damaged(_) => StoreError::Damaged { space, detail },
        _ => StoreError::Engine { operation: "read the log", space, detail },
    }
}

/// Passes the commands among `entries` to `visit`, with their log indexes. Fails if the log lacks an entry.
pub(super) fn read_commands(
    log: &GroupLog,
    mut entries: Range<u64>,
    visit: &mut dyn FnMut(u64, wire::Command) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    while !entries.is_empty() {
        let records =
            log.read(entries.clone(), READ_BYTES).map_err(|error| unreadable(log.replica(), &error))?;
        if records.first().is_none_or(|record| record.index != entries.start) {
            let (space, detail) = (log.replica().to_string(), format!("entry {} was purged", entries.start));
            return Err(StoreError::Engine { operation: "read the log", space, detail });
        }
        for record in records {
            entries.start = record.index + 1;
            if let Some(Payload::Command(bytes)) = stored::payload(&record.payload)
                && let Ok(command) = wire::Command::decode(bytes)
            {
                visit(record.index, command)?;
            }
        }
    }
    Ok(())
}
