//! Reads several documents as they were at one moment.
//!
//! Versions never repeat, so two passes that find the same versions prove a moment between them. That fails when a
//! document changes or is absent. Then a transaction of unconditional checks reports the versions at its commit point.
//! It returns no bodies, so passes continue while its shared locks hold writers off, and collect them.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};

use super::{ForwardError, ReadContext, Reader, Why, failure};
use crate::exchange::backoff::Backoff;
use crate::exchange::forward::nothing_applied;
use crate::{ShardId, wire};

/// Even the largest documents then fit into one message.
const READ_KEYS_MAX: usize = 32;
/// Between passes while the checks run.
const PAUSES: Backoff = Backoff { first: Duration::from_millis(1), max: Duration::from_millis(8) };

/// Documents by the position of their key and their version.
type Seen = HashMap<(usize, u64), wire::Document>;

impl<C: ReadContext> Reader<'_, C> {
    /// The documents in the order of `keys`. Always strictly serializable, whatever staleness the request allows.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn snapshot(
        &mut self,
        keys: &[wire::DocumentKey],
    ) -> Result<Vec<Option<wire::Document>>, ForwardError> {
        let mut seen = Seen::new();
        let mut versions = self.pass(keys, &mut seen).await?;
        let mut proven =
            keys.len() <= 1 || !versions.contains(&0) && self.pass(keys, &mut seen).await? == versions;
        while !proven {
            versions = self.check(keys, &mut seen).await?;
            // Also when no body is missing: it moves the session past the deletions that the checks saw.
            let latest = self.pass(keys, &mut seen).await?;
            proven = versions
                .iter()
                .enumerate()
                .all(|(position, &version)| version == 0 || seen.contains_key(&(position, version)));
            if !proven {
                seen.retain(|(position, version), _| latest.get(*position) == Some(version));
            }
        }
        Ok(versions.into_iter().enumerate().map(|key| seen.remove(&key)).collect())
    }

    /// Reads each document once. Returns the versions, 0 for an absent document.
    async fn pass(&mut self, keys: &[wire::DocumentKey], seen: &mut Seen) -> Result<Vec<u64>, ForwardError> {
        let mut by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for (position, key) in keys.iter().enumerate() {
            by_shard.entry(self.shard_of(&key.id)?).or_default().push(position);
        }
        let (shards, parts): (Vec<_>, Vec<_>) = by_shard
            .iter()
            .flat_map(|(&shard, all)| all.chunks(READ_KEYS_MAX).map(move |part| ((shard, None), part)))
            .unzip();
        let keys_of = |place: usize| {
            let part = parts.get(place).copied().unwrap_or_default();
            part.iter().filter_map(|&position| keys.get(position).cloned()).collect()
        };
        let answers = self.forwarder.read_many(&shards, keys_of, self.deadline).await;
        let mut versions = vec![0; keys.len()];
        for (part, answer) in parts.iter().zip(answers) {
            let answer = answer?;
            self.context.observe(&answer);
            for (&position, item) in part.iter().zip(answer.body.items) {
                let (Some(version), Some(document)) = (versions.get_mut(position), item.document) else {
                    continue;
                };
                *version = document.version;
                if !seen.contains_key(&(position, *version)) {
                    self.reserve(&document)?;
                }
                seen.insert((position, *version), document);
            }
        }
        Ok(versions)
    }

    /// The versions at one moment.
    async fn check(&mut self, keys: &[wire::DocumentKey], seen: &mut Seen) -> Result<Vec<u64>, ForwardError> {
        let shard = self.shard_of(keys.first().map_or("", |key| &key.id))?;
        let unit = wire::Unit { ops: keys.iter().cloned().map(check_of).collect(), ..Default::default() };
        let checks = Box::pin(self.forwarder.write(shard, vec![unit], self.deadline));
        let mut answer = match select(checks, pin!(self.collect(keys, seen))).await {
            Either::Left((answer, _)) => answer.map_err(nothing_applied)?,
            Either::Right((error, _)) => return Err(error),
        };
        let replies = answer.body.units.pop().unwrap_or_default().ops;
        if replies.len() != keys.len() || !replies.iter().all(wire::OpReply::succeeded) {
            return Err(failure(shard, Why::Contended, "a document stayed locked until the deadline"));
        }
        Ok(replies.iter().map(|reply| reply.version).collect())
    }

    /// Repeats passes until one fails.
    async fn collect(&mut self, keys: &[wire::DocumentKey], seen: &mut Seen) -> ForwardError {
        let mut passes = 0;
        loop {
            if let Err(error) = self.pass(keys, seen).await {
                return error;
            }
            tokio::time::sleep(PAUSES.pause(passes)).await;
            passes += 1;
        }
    }
}

fn check_of(wire::DocumentKey { collection, id, sort }: wire::DocumentKey) -> wire::Op {
    wire::Op {
        collection,
        id,
        sort,
        action: Some(wire::op::Action::Check(wire::Check {})),
        ..Default::default()
    }
}
