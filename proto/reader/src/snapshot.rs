//! Reads several documents as they were at one moment.
//!
//! Versions never repeat, so two passes that find the same versions prove a moment between them. That fails when a
//! document changes or is absent. Then a locked read follows: a transaction of checks, which queues with the writers
//! and returns the documents as of its commit. Those too large for its reply come from a pass that saw the same version.
//!
//! Writers can therefore starve only a very large read: one of over 48 documents, of which over 32 are larger
//! than 160 KiB and keep changing.

use std::collections::{BTreeSet, HashMap};

use borough_proto::limits::{
    BATCH_ITEMS_MAX, DOCUMENT_BYTES_MAX, LOCKED_READ_BYTES_MAX, TRANSACTION_STORED_BYTES_MAX,
};
use borough_proto::{ShardId, wire};

use super::scope::{Keys, READ_KEYS_MAX};
use super::{ForwardError, ReadContext, Reader, Why, failure};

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
        // Large documents that changed. The next locked read makes room for them.
        let mut large = BTreeSet::new();
        while !proven {
            versions = self.locked_read(keys, &large, &mut seen).await?;
            // Also when no body is missing: it moves the session past what the locked read saw.
            let latest = self.pass(keys, &mut seen).await?;
            let found = versions.iter().copied().enumerate();
            let mut missing = found.filter(|key| key.1 != 0 && !seen.contains_key(key)).peekable();
            proven = missing.peek().is_none();
            large.extend(missing.map(|(position, _)| position).take(READ_KEYS_MAX - large.len()));
            if !proven {
                seen.retain(|(position, version), _| latest.get(*position) == Some(version));
            }
        }
        Ok(versions.into_iter().enumerate().map(|key| seen.remove(&key)).collect())
    }

    fn first_shard(&self, keys: &[wire::DocumentKey]) -> Result<ShardId, ForwardError> {
        self.shard_of(keys.first().map_or("", |key| &key.id))
    }

    /// Reads each document once, a batch at a time to bound the memory. Returns the versions, 0 for an absent document.
    async fn pass(&mut self, keys: &[wire::DocumentKey], seen: &mut Seen) -> Result<Vec<u64>, ForwardError> {
        let (mut versions, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for batch in keys.chunks(BATCH_ITEMS_MAX) {
            let (found, found_bytes) = self.read_batch(batch, versions.len(), seen).await?;
            versions.extend(found);
            bytes += found_bytes;
            if keys.len() > BATCH_ITEMS_MAX && bytes > TRANSACTION_STORED_BYTES_MAX {
                let detail = format!(
                    "a read of more than {BATCH_ITEMS_MAX} documents can return at most {TRANSACTION_STORED_BYTES_MAX} bytes"
                );
                return Err(failure(self.first_shard(keys)?, Why::Invalid, &detail));
            }
        }
        Ok(versions)
    }

    /// The versions and the total size of the documents whose positions begin at `first`.
    async fn read_batch(
        &mut self,
        keys: &[wire::DocumentKey],
        first: usize,
        seen: &mut Seen,
    ) -> Result<(Vec<u64>, usize), ForwardError> {
        let mut placed = Vec::with_capacity(keys.len());
        for (position, key) in keys.iter().enumerate() {
            placed.push((self.shard_of(&key.id)?, position, key));
        }
        placed.sort_unstable_by_key(|&(shard, position, _)| (shard, position));
        let parts = Keys::split(placed.iter().map(|&(shard, _, key)| (shard, key.clone())), |_| None);
        let answers = self.send_keys(&parts).await?;
        let mut positions = placed.iter().map(|&(_, position, _)| position);
        let (mut versions, mut bytes) = (vec![0; keys.len()], 0);
        for (part, answer) in parts.iter().zip(answers) {
            let answer = answer?;
            self.context.observe(&answer);
            let own: Vec<_> = positions.by_ref().take(part.keys.len()).collect();
            for (position, item) in own.into_iter().zip(answer.body.items) {
                let (Some(version), Some(document)) = (versions.get_mut(position), item.document) else {
                    continue;
                };
                *version = document.version;
                bytes += document.body.len();
                self.keep(first + position, document, seen)?;
            }
        }
        Ok((versions, bytes))
    }

    fn keep(&self, position: usize, document: wire::Document, seen: &mut Seen) -> Result<(), ForwardError> {
        if !seen.contains_key(&(position, document.version)) {
            self.reserve(&document)?;
        }
        seen.insert((position, document.version), document);
        Ok(())
    }

    /// Returns the versions at one moment.
    async fn locked_read(
        &mut self,
        keys: &[wire::DocumentKey],
        large: &BTreeSet<usize>,
        seen: &mut Seen,
    ) -> Result<Vec<u64>, ForwardError> {
        let shard = self.first_shard(keys)?;
        let share = (LOCKED_READ_BYTES_MAX - large.len() * DOCUMENT_BYTES_MAX) / keys.len();
        let check = |(position, key)| {
            check_of(key, if large.contains(&position) { DOCUMENT_BYTES_MAX } else { share })
        };
        let replies = self.send_checks(shard, keys.iter().cloned().enumerate().map(check).collect()).await?;
        if replies.len() != keys.len() || !replies.iter().all(wire::OpReply::succeeded) {
            return Err(failure(shard, Why::Contended, "a document stayed locked until the deadline"));
        }
        let versions = replies.iter().map(|reply| reply.version).collect();
        for (position, (key, reply)) in keys.iter().zip(replies).enumerate() {
            let wire::OpReply { version, expires_ms, flags, document: body, .. } = reply;
            if !body.is_empty() {
                let (id, sort) = (key.id.clone(), key.sort.clone());
                self.keep(position, wire::Document { id, sort, version, expires_ms, flags, body }, seen)?;
            }
        }
        Ok(versions)
    }
}

fn check_of(wire::DocumentKey { collection, id, sort }: wire::DocumentKey, bytes_max: usize) -> wire::Op {
    let check = wire::Check { return_bytes_max: u32::try_from(bytes_max).unwrap_or(u32::MAX) };
    wire::Op { collection, id, sort, action: Some(wire::op::Action::Check(check)), ..Default::default() }
}
