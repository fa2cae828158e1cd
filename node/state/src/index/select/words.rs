//! Chooses which word of a search a shard reads the rows of.
//!
//! A match has all of the words, so the rows of any one word include every match, and the rarest word has the fewest to
//! check. No counts of words are stored. Instead, the word whose first rows are furthest apart is taken as the rarest.
//!
//! The rows of each word are in the order of their documents' keys, so the choice changes no rank. Each shard can
//! therefore choose for itself, and again for each request.

#[cfg(test)]
mod tests;

use std::ops::Bound;

use borough_node_storage::store::StoreError;
use borough_proto::limits::LOOKED_UP_WORDS_MAX;
use borough_proto::wire::WordRows;
use borough_query::index::row::Source;
use borough_query::language::words::rules_out;
use bytes::Bytes;

use super::{Run, Selector};
use crate::documents::record::Borrowed;
use crate::index::rows::RowRecord;
use crate::{View, keys};

/// The rarest word is the one whose first so many rows reach furthest.
const SAMPLED_ROWS: usize = 8;
/// A prefix of more words than this is not considered.
const PREFIXED_WORDS_MAX: usize = 32;

/// The rank at which `runs` together have had [`SAMPLED_ROWS`] rows. `None` if they have fewer.
fn sample_end<V: View + ?Sized>(view: &V, runs: &[Run]) -> Result<Option<Bytes>, StoreError> {
    let mut ranks = Vec::new();
    for run in runs {
        for row in view.scan(run.range.clone(), false).take(SAMPLED_ROWS) {
            let (key, _) = row?;
            ranks.push(run.rank_of(&key));
        }
    }
    ranks.sort_unstable();
    Ok(ranks.into_iter().nth(SAMPLED_ROWS - 1))
}

impl Selector {
    /// The runs to read beside its own, which has the overflow rows.
    pub(super) fn rarest_word<V: View + ?Sized>(&self, view: &V) -> Result<Vec<Run>, StoreError> {
        let Some(words) = self.select.words.as_deref().filter(|words| !words.whole.is_empty()) else {
            return Ok(Vec::new());
        };
        let Some(all) = self.run_of(&Bytes::new(), None) else { return Ok(Vec::new()) };
        let run_of = |word: &Bytes| self.run_of(word, self.select.after.as_ref());
        Ok(rarest(view, words, &all.prefix, run_of)?.unwrap_or_default())
    }

    /// The words that it looks up, in its index or through its shortcut.
    pub(super) fn words(&self) -> Option<&WordRows> {
        self.select.words.as_deref().or_else(|| self.select.shortcut.as_ref()?.words.as_ref())
    }

    /// Whether a document that has the overflow row certainly lacks one of the words.
    pub(super) fn rules_out(&self, key: &[u8], record: &Bytes) -> Result<bool, StoreError> {
        let (Some(words), Some((id, sort))) = (self.words(), keys::parse_document_key(key)) else {
            return Ok(false);
        };
        let Borrowed { flags, body, .. } = Borrowed::decode(record)?;
        Ok(rules_out(words, key, Source { id, sort, flags, body }))
    }

    /// Whether a row's document has an earlier row under the prefix that is read as one range.
    pub(super) fn is_repeat(&self, row: &RowRecord) -> bool {
        let words = self.select.words.as_deref();
        words.is_some_and(|words| words.whole.is_empty() && !row.is_first_under(&words.prefix))
    }

    /// The rows that have `word` in place of the last choice.
    fn run_of(&self, word: &Bytes, after: Option<&Bytes>) -> Option<Run> {
        let (last, earlier) = self.select.choices.split_last()?;
        let earlier = earlier.iter().filter_map(|choice| Some((choice, choice.values.first()?)));
        Run::new(&self.scan, &self.scan.start..&self.scan.end, earlier.chain([(last, word)]).collect(), after)
    }
}

/// The runs of the rarest word, and of the joined ones. `head` is what precedes the term in a row's key. `None` if there
/// is no whole word, and no usable prefix.
pub(super) fn rarest<V: View + ?Sized>(
    view: &V,
    words: &WordRows,
    head: &[u8],
    run_of: impl Fn(&Bytes) -> Option<Run>,
) -> Result<Option<Vec<Run>>, StoreError> {
    let has_choice = words.whole.len() + usize::from(!words.prefix.is_empty()) > 1;
    let whole = words.whole.iter().take(LOOKED_UP_WORDS_MAX);
    let whole = whole.map(|word| Ok::<_, StoreError>(Some(vec![word.clone()])));
    let (mut rarest, mut furthest) = (None, None);
    for candidate in
        whole.chain(std::iter::once_with(|| words_under(view, head, &words.prefix, PREFIXED_WORDS_MAX)))
    {
        let Some(spellings) = candidate? else { continue };
        let runs: Vec<_> = spellings.iter().filter_map(&run_of).collect();
        let reach = if has_choice { sample_end(view, &runs)? } else { None };
        // With so few rows, it is not worth looking for a rarer word.
        if reach.is_none() {
            rarest = Some(runs);
            break;
        }
        if reach > furthest {
            (rarest, furthest) = (Some(runs), reach);
        }
    }
    // Each whole word has at most one, and so has the prefix.
    let joined = words.joined.iter().take(LOOKED_UP_WORDS_MAX + 1).filter_map(run_of);
    Ok(rarest.map(|runs| joined.chain(runs).collect()))
}

/// The words after `head` that start with `prefix`. `None` if there is no prefix, or it has more than `words_max`.
pub(super) fn words_under<V: View + ?Sized>(
    view: &V,
    head: &[u8],
    prefix: &[u8],
    words_max: usize,
) -> Result<Option<Vec<Bytes>>, StoreError> {
    if prefix.is_empty() {
        return Ok(None);
    }
    let (mut start, last) = keys::prefixed(&[head, prefix].concat());
    let (mut words, word_at) = (Vec::new(), head.len());
    while words.len() <= words_max {
        let Some((key, _)) = view.scan((start, last.clone()), false).next().transpose()? else {
            return Ok(Some(words));
        };
        let terminator = key.iter().skip(word_at).position(|&byte| byte == 0);
        let Some(end) = terminator.map(|place| word_at + place + 1) else { break };
        let Bound::Excluded(next) = keys::after_prefix(&key.slice(..end)) else { break };
        words.push(key.slice(word_at..end));
        start = Bound::Included(next);
    }
    Ok(None)
}
