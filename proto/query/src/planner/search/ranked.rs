//! Lets a search by best match end early.
//!
//! Matches with equal scores come in the descending order of their keys. A node that reads them in that order can stop
//! once its page is full of the best score that is still possible. Whole words outrank prefixes, so a first **stage**
//! reads only the rows of whole words. A second one reads the rest, with a lower best score, if the page still has room.

use std::borrow::Cow;

use borough_proto::wire;

use super::Selection;
use crate::language::words::{OVERFLOW, WHOLE, require_whole_words};

/// One walk over some of a selection's matches.
pub struct Stage<'a> {
    pub selection: Cow<'a, Selection>,
    /// Matches that score higher belong to an earlier stage or page.
    pub score_max: Option<u64>,
}

impl Stage<'_> {
    /// Whether it may find a rank before `cut`.
    pub fn may_precede(&self, cut: Option<&[u8]>) -> bool {
        self.score_max.zip(cut.and_then(score_of)).is_none_or(|(own, at_cut)| own >= at_cut)
    }
}

fn score_of(rank: &[u8]) -> Option<u64> {
    rank.first_chunk().map(|&place| !u64::from_be_bytes(place))
}

impl Selection {
    /// The stages that together find the rows which `sort` asks for.
    pub fn stages(&self, sort: &wire::Sort) -> Vec<Stage<'_>> {
        let Some(highest) = self.score_max.filter(|_| !self.has_branches()) else {
            return vec![Stage { selection: Cow::Borrowed(self), score_max: None }];
        };
        let stage = |mut selection: Self, score_max| {
            selection.scan.reverse = true;
            Stage { selection: Cow::Owned(selection), score_max }
        };
        if sort.counts {
            // It cannot end early. But in this order no tie displaces a document, so few are read.
            return vec![stage(self.clone(), None)];
        }
        let score_max = sort.after.as_deref().and_then(score_of).unwrap_or(highest).min(highest);
        let with_prefix = highest.saturating_sub(WHOLE);
        match self.of_whole_words().filter(|_| score_max > with_prefix) {
            Some(whole) => vec![stage(whole, Some(score_max)), stage(self.clone(), Some(with_prefix))],
            None => vec![stage(self.clone(), Some(score_max))],
        }
    }

    /// A selection with fewer rows that finds the matches whose words are all whole.
    fn of_whole_words(&self) -> Option<Self> {
        let mut whole = self.clone();
        let Self { scan, select, .. } = &mut whole;
        let words = match &mut select.words {
            Some(words) => &mut **words,
            None => select.shortcut.as_mut()?.words.as_mut()?,
        };
        let is_range = scan.index != 0 && words.whole.is_empty();
        if !require_whole_words(words) {
            return None;
        }
        if is_range {
            (scan.start, scan.end, select.gap) = Default::default();
            select.choices.push(wire::Choice { values: vec![OVERFLOW.into()], ..Default::default() });
        }
        Some(whole)
    }
}
