//! Finds the matches of a write by filter, so that an update meets each of them once.
//!
//! A write can move a document within an index, to a page that has yet to be read. A deletion does not mind, and in the
//! order of keys nothing moves, so both go page by page. Any other update reads all matches in a **window** of hashes
//! before it writes one of them. The first window has all hashes, and shrinks until its matches fit in memory.
//!
//! Each window reads all of the filter's index rows in its shards. Where a scan costs less than that, it takes over.

use borough_net::load::memory::Limit;
use borough_proto::cluster::key::hash_id;
use borough_proto::{ShardId, wire};
use borough_query::planner::search::Selection;
use borough_query::writes::write::many::{Cursor, Match};
use tokio::time::Instant;

use super::{Failure, Job, half_time};
use crate::{Found, ReadContext, Why, failure};

/// The memory of a window's matches.
const WINDOW_BYTES_MAX: usize = 8 << 20;
/// Up to this many further windows, a scan is not considered.
const WINDOWS_FEW: u64 = 4;
/// Testing a document costs about as much as passing this many index rows.
const ROWS_PER_DOCUMENT: u64 = 2;

/// Matches, and where the search continues.
type Matches = (Vec<Match>, Option<Cursor>);

impl<C: ReadContext> Job<'_, C> {
    pub(super) async fn find(&mut self, cursor: Cursor) -> Result<Matches, Failure> {
        let selection = Box::new(self.write.plan(self.reader.map, &cursor)?);
        if !self.write.deletes() && cursor.page_token.is_none() && !selection.is_in_key_order() {
            return Box::pin(self.window(cursor, selection)).await;
        }
        let (Found { documents, next_page_token }, _) = Box::pin(self.page(&selection)).await?;
        let matches = documents.into_iter().filter(|found| hash_id(&found.id) >= cursor.first_hash);
        let matches = matches.map(Match::from).collect();
        Ok((matches, next_page_token.map(|token| Cursor { page_token: Some(token), ..cursor })))
    }

    /// A page, and the number of rows that were read for it.
    async fn page(&mut self, selection: &Selection) -> Result<(Found, u64), Failure> {
        let selected = Box::pin(self.reader.select(selection)).await??;
        for warning in selected.warnings {
            if !self.reply.warnings.contains(&warning) {
                self.reply.warnings.push(warning);
            }
        }
        Ok((selected.found, selected.plan.rows_read))
    }

    /// The matches of the next window. If that takes too long, there are none, and the next try is narrower.
    async fn window(&mut self, cursor: Cursor, mut selection: Box<Selection>) -> Result<Matches, Failure> {
        let first = cursor.first_hash;
        let mut hashes =
            wire::HashRange { first, last: first.saturating_add(cursor.span.unwrap_or(u64::MAX)) };
        let (until, partition) = (half_time(self.reader.deadline), selection.partition.clone());
        let (mut matches, mut bytes, mut reserved, mut rows) = (Vec::<Match>::new(), 0, 0, 0);
        let is_complete = loop {
            if (hashes.first, hashes.last) != (0, u64::MAX) {
                selection.scan.hashes = Some(hashes);
                // Global rows lie under the hashes of their values.
                selection.index.iter_mut().for_each(|index| index.global = false);
            }
            let (Found { documents, next_page_token }, rows_read) = Box::pin(self.page(&selection)).await?;
            rows += rows_read;
            for found in documents.into_iter().filter(|found| hashes.contains(hash_id(&found.id))) {
                bytes += matches.push_mut(found.into()).bytes();
            }
            if bytes > reserved && !self.reader.context.reserve_bytes(bytes - reserved) {
                return Err(failure(ShardId(0), Why::Overloaded, &Limit::Replies.to_string()).into());
            }
            reserved = reserved.max(bytes);
            let Some(token) = next_page_token else { break true };
            while bytes > WINDOW_BYTES_MAX && partition.is_none() && hashes.last > first {
                hashes.last = first.midpoint(hashes.last);
                matches.retain(|found| hashes.contains(hash_id(&found.id)));
                bytes = matches.iter().map(Match::bytes).sum();
            }
            if bytes > WINDOW_BYTES_MAX || Instant::now() >= until {
                break false;
            }
            *selection =
                self.write.plan(self.reader.map, &Cursor { page_token: Some(token), ..cursor.clone() })?;
        };
        let span = hashes.last - first;
        let (first_hash, span) = if is_complete {
            let Some(next) = hashes.last.checked_add(1) else { return Ok((matches, None)) };
            (next, if bytes < WINDOW_BYTES_MAX / 4 { span.saturating_mul(2) | 1 } else { span })
        } else {
            matches.clear();
            (first, span / 4)
        };
        let scans = partition.is_some() || span == 0 || {
            let windows = (u64::MAX - first_hash) / span;
            windows > WINDOWS_FEW && Box::pin(self.is_scan_cheaper(windows.saturating_mul(rows))).await
        };
        let next =
            Cursor { page_token: None, first_hash, span: Some(span), scans, partition, is_later: true };
        Ok((matches, Some(next)))
    }

    /// Whether reading the collection costs less than passing this many index rows. The matches that were found are
    /// worth more than the answer, so it does not wait long.
    async fn is_scan_cheaper(&mut self, rows: u64) -> bool {
        let until = half_time(self.reader.deadline);
        let counted = tokio::time::timeout_at(until, self.reader.count_all(self.write.info.id)).await;
        matches!(counted, Ok(Ok(documents)) if documents.saturating_mul(ROWS_PER_DOCUMENT) < rows)
    }
}
