//! What a node makes of a selection's matches when it does not send them in the order in which it reads them.

use borough_proto::wire;

use super::sort::Sorter;
use crate::Invalid;
use crate::index::row::Source;
use crate::language::path::Found;
use crate::planner::aggregate::Groups;

/// The state of one reply. Each match is added once, and the reader combines the replies.
#[derive(Debug, Clone)]
pub enum Fold {
    Sort(Sorter),
    Aggregate(Groups),
}

impl Fold {
    /// The one that a request asks for, if any.
    ///
    /// # Errors
    /// When it is malformed or past the limits.
    pub fn of(scan: &wire::IndexScan, select: &wire::Select) -> Result<Option<Self>, Invalid> {
        if let Some(aggregate) = &select.aggregate {
            return Ok(Some(Self::Aggregate(Groups::checked(aggregate)?)));
        }
        let Some(sort) = &select.sort else { return Ok(None) };
        Ok(Some(Self::Sort(Sorter::new(sort.clone(), scan.limit_bytes, select.ranks_only)?)))
    }

    /// The fields that it needs of each match.
    pub fn paths(&self) -> Vec<String> {
        match self {
            Self::Sort(sorter) => sorter.paths(),
            Self::Aggregate(groups) => groups.paths(),
        }
    }

    /// About how often it may read a match, beyond finding its fields.
    pub fn passes(&self) -> usize {
        match self {
            Self::Sort(_) => 0,
            Self::Aggregate(groups) => groups.passes(),
        }
    }

    /// Whether the document at this position among the keys makes no difference, so that it need not be read.
    pub fn skips(&self, position: &[u8]) -> bool {
        match self {
            Self::Sort(sorter) => sorter.skips(position),
            Self::Aggregate(_) => false,
        }
    }

    /// Whether the fold skips this position and all lower ones, so that a descending scan can stop.
    pub fn ends_at(&self, position: &[u8]) -> bool {
        matches!(self, Self::Sort(sorter) if sorter.is_outranked(position))
    }

    /// `found` has what the match has at each of [`Self::paths`], `score` says how well it matches, and `whole` gives it
    /// as it would be sent.
    pub fn add<'a>(
        &mut self,
        document: Source<'a>,
        found: &[Found<'a>],
        score: impl Fn() -> u64,
        whole: impl FnOnce() -> wire::Document,
    ) {
        match self {
            Self::Sort(sorter) => sorter.add(document, found, score, whole),
            Self::Aggregate(groups) => groups.add(document, found),
        }
    }

    /// Whether the reply must end here.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Sort(_) => false,
            Self::Aggregate(groups) => groups.is_full(),
        }
    }

    pub fn finish(self, reply: &mut wire::IndexScanReply) {
        reply.folded = true;
        match self {
            Self::Sort(sorter) => sorter.finish(reply),
            Self::Aggregate(groups) => reply.groups = Some(Box::new(groups.into_reply())),
        }
    }
}
