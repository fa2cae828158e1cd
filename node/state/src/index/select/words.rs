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

use borough_proto::limits::LOOKED_UP_WORDS_MAX;
use borough_proto::query::row::Source;
use bytes::Bytes;

use super::{Run, Selector};
use crate::documents::record::Borrowed;
use crate::store::StoreError;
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
        let whole = words.whole.iter().take(LOOKED_UP_WORDS_MAX);
        let whole = whole.map(|word| Ok::<_, StoreError>(Some(vec![word.clone()])));
        let mut rarest = Vec::new();
        let mut furthest = Bytes::new();
        for candidate in whole.chain(std::iter::once_with(|| self.words_under(view, &words.prefix))) {
            let Some(spellings) = candidate? else { continue };
            let after = self.select.after.as_ref();
            let runs: Vec<_> = spellings.iter().filter_map(|word| self.run_of(word, after)).collect();
            // With so few rows, it is not worth looking for a rarer word.
            let Some(reach) = sample_end(view, &runs)? else { return Ok(runs) };
            if reach > furthest {
                rarest = runs;
                furthest = reach;
            }
        }
        Ok(rarest)
    }

    /// Whether a document that has the overflow row certainly lacks one of the words.
    pub(super) fn rules_out(&self, key: &[u8], record: &Bytes) -> Result<bool, StoreError> {
        let (Some(words), Some((id, sort))) = (&self.select.words, keys::parse_document_key(key)) else {
            return Ok(false);
        };
        let Borrowed { flags, body, .. } = Borrowed::decode(record)?;
        Ok(words.rules_out(key, Source { id, sort, flags, body }))
    }

    /// Whether a row's document has an earlier row under the prefix that is read as one range.
    pub(super) fn is_repeat(&self, shared_bytes: u32) -> bool {
        // The prefix also has a tag.
        let words = self.select.words.as_deref();
        words.is_some_and(|words| words.whole.is_empty() && shared_bytes as usize + 1 >= words.prefix.len())
    }

    /// The rows that have `word` in place of the last choice.
    fn run_of(&self, word: &Bytes, after: Option<&Bytes>) -> Option<Run> {
        let (last, earlier) = self.select.choices.split_last()?;
        let earlier = earlier.iter().filter_map(|choice| Some((choice, choice.values.first()?)));
        Run::new(&self.scan, &self.scan.start..&self.scan.end, earlier.chain([(last, word)]).collect(), after)
    }

    /// The words of the shard that start with `prefix`. `None` if there is no prefix, or it has too many.
    fn words_under<V: View + ?Sized>(
        &self,
        view: &V,
        prefix: &Bytes,
    ) -> Result<Option<Vec<Bytes>>, StoreError> {
        let Some(run) = self.run_of(prefix, None).filter(|_| !prefix.is_empty()) else { return Ok(None) };
        let word_at = run.prefix.len().saturating_sub(prefix.len());
        let (mut words, mut start) = (Vec::new(), run.range.0.clone());
        while words.len() <= PREFIXED_WORDS_MAX {
            let Some((key, _)) = view.scan((start, run.range.1.clone()), false).next().transpose()? else {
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
}
