//! Sorts without an index, keeping only the first rows.
//!
//! A document's rank is the encoding of its sort keys and then its key, as in an index on those fields. It does not
//! depend on the shard, nor on how the document was found.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use borough_proto::data::decimal::Decimal;
use borough_proto::limits::{INDEX_FIELDS_MAX, PAGE_BYTES_MAX, QUERY_ROWS_MAX, SORT_RANK_BYTES_MAX};
use borough_proto::wire;
use bytes::Bytes;

use crate::Invalid;
use crate::index::row::{self, Source, invert, key_position};
use crate::index::value::Value;
use crate::language::expression::encode_id;
use crate::language::filter::within;
use crate::language::path::{self, Found};

/// In a position, the id follows its hash and its length.
const ID_AT: usize = 10;

/// Appends bytes that sort like the document's value, which its body has as `found`. None is a prefix of another.
pub(crate) fn encode_sort_key<'a>(
    key: &wire::SortKey,
    document: Source<'a>,
    found: Found<'a>,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    let json = if let Found::Value(json) = found { json } else { "" };
    let value = document.value_from(&key.path, || found);
    match value.or_else(|| Decimal::parse_to_compare(json).map(Value::Number)) {
        _ if key.by_id => encode_id(document.id, key.case(), out),
        Some(Value::Number(_)) if key.id_as_text => Value::Text(document.id.into()).encode(key.case(), out),
        Some(value) => {
            let instant = key.as_time.then(|| value.clone().indexed_as(wire::FieldKind::Timestamp));
            instant.flatten().unwrap_or(value).encode(key.case(), out);
        }
        // These tags follow those of values. The first is for a string with an unpaired surrogate.
        None if json.starts_with('"') => out.push(6),
        None if json.starts_with('[') => out.push(7),
        None => out.push(8),
    }
    if key.descending {
        invert(out.get_mut(start..).unwrap_or_default());
    }
}

/// `rank` itself, or if it is too long for a token, a short one after it.
pub fn rounded_up(rank: &Bytes) -> Bytes {
    match rank.split_at_checked(SORT_RANK_BYTES_MAX) {
        Some((prefix, [_, ..])) => row::after(prefix).into(),
        Some((_, [])) | None => rank.clone(),
    }
}

/// The first of some rows. It has every one before its cut, and never drops the only one.
#[derive(Debug, Clone)]
pub struct Best {
    pub rows: BTreeMap<Bytes, Option<wire::Document>>,
    /// The first rank that is left out.
    pub cut: Option<Bytes>,
    rows_max: usize,
    bytes: usize,
    bytes_max: usize,
}

fn size(rank: &[u8], document: Option<&wire::Document>) -> usize {
    rank.len() + document.map_or(0, |document| document.body.len())
}

impl Best {
    pub fn new(rows_max: u32, bytes_max: u32) -> Self {
        Self {
            rows: BTreeMap::new(),
            cut: None,
            rows_max: rows_max.min(QUERY_ROWS_MAX) as usize,
            bytes: 0,
            bytes_max: bytes_max.min(PAGE_BYTES_MAX) as usize,
        }
    }

    fn admits(&self, rank: &[u8]) -> bool {
        self.cut.as_deref().is_none_or(|cut| rank < cut)
    }

    fn insert(&mut self, rank: Bytes, document: Option<wire::Document>) {
        if !self.admits(&rank) || self.rows.contains_key(&rank) {
            return;
        }
        self.bytes += size(&rank, document.as_ref());
        self.rows.insert(rank, document);
        while self.rows.len() > 1 && (self.rows.len() > self.rows_max || self.bytes > self.bytes_max) {
            self.cut = self.pop();
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        let (rank, document) = self.rows.pop_last()?;
        self.bytes -= size(&rank, document.as_ref());
        Some(rank)
    }

    /// Adds the rows of a node. Those after its cut must go, because it may have left out earlier ones.
    pub fn merge(&mut self, reply: wire::IndexScanReply) {
        if !reply.cut.is_empty() && self.admits(&reply.cut) {
            self.cut = Some(reply.cut);
            while self.rows.last_key_value().is_some_and(|(rank, _)| !self.admits(rank)) {
                self.pop();
            }
        }
        reply.items.into_iter().for_each(|item| self.insert(item.position, item.document));
    }
}

/// A node's part of a sort.
#[derive(Debug, Clone)]
pub struct Sorter {
    sort: wire::Sort,
    ranks_only: bool,
    best: Best,
    count: u64,
    /// Reused, because most rows are dropped at once.
    rank: Vec<u8>,
}

impl Sorter {
    pub(super) fn new(sort: wire::Sort, bytes_max: u32, ranks_only: bool) -> Result<Self, Invalid> {
        within("orderBy", sort.keys.len(), INDEX_FIELDS_MAX, "fields")?;
        sort.keys.iter().try_for_each(|key| path::validate_single(&key.path, "orderBy"))?;
        let best = Best { cut: sort.before.clone(), ..Best::new(sort.limit, bytes_max) };
        Ok(Self { sort, ranks_only, best, count: 0, rank: Vec::new() })
    }

    pub(super) fn paths(&self) -> Vec<String> {
        self.sort.keys.iter().map(|key| key.path.clone()).collect()
    }

    fn wants(&self, rank: &[u8]) -> bool {
        self.best.admits(rank) && self.sort.after.as_deref().is_none_or(|after| rank > after)
    }

    pub(super) fn skips(&self, position: &[u8]) -> bool {
        (self.sort.keys.is_empty() && !self.sort.counts && !self.wants(position))
            || self.is_outranked(position)
    }

    /// Whether the document at this position, and each at a lower one, comes after the cut however well it matches.
    pub(super) fn is_outranked(&self, position: &[u8]) -> bool {
        let Some((score, cut)) = self.sort.score_max.zip(self.best.cut.as_ref()) else { return false };
        // Without its terminator, the position comes before the ranks of all lower ones, unless a key has a zero byte.
        let least = score.to_be_bytes().into_iter().chain(position.iter().copied()).map(|byte| !byte);
        least.ge(cut.iter().copied()) && !position.iter().skip(ID_AT).any(|&byte| byte == 0)
    }

    /// Whether the document at this position need not be read, because none of these scores would put it among the rows.
    /// It is then counted if it is known to match.
    pub fn passes_over(&mut self, scores: RangeInclusive<u64>, position: &[u8], is_match: bool) -> bool {
        let is_passed = (is_match || !self.sort.counts) && !self.may_want(scores, position);
        self.count += u64::from(is_passed && is_match);
        is_passed
    }

    fn may_want(&self, scores: RangeInclusive<u64>, position: &[u8]) -> bool {
        let Some((key, later_keys)) = self.sort.keys.split_first() else { return self.wants(position) };
        if !key.by_match {
            return true;
        }
        let (least, most) = scores.into_inner();
        let (first, last) = if key.descending { (!most, !least) } else { (least, most) };
        // How the rank with this start compares with `other`, as far as it is known. The rest is as in `add`.
        let compare = |place: u64, other: &[u8]| {
            let (start, rest) = other.split_first_chunk::<8>()?;
            match place.cmp(&u64::from_be_bytes(*start)) {
                Ordering::Equal if !later_keys.is_empty() => None,
                Ordering::Equal if key.descending => {
                    Some(position.iter().chain(&[0]).map(|byte| !byte).cmp(rest.iter().copied()))
                }
                Ordering::Equal => Some(position.cmp(rest)),
                order => Some(order),
            }
        };
        let to_cut = self.best.cut.as_deref().and_then(|cut| compare(first, cut));
        let to_after = self.sort.after.as_deref().and_then(|after| compare(last, after));
        to_cut.is_none_or(Ordering::is_lt) && to_after.is_none_or(Ordering::is_gt)
    }

    pub(super) fn add<'a>(
        &mut self,
        document: Source<'a>,
        found: &[Found<'a>],
        score: impl Fn() -> u64,
        whole: impl FnOnce() -> wire::Document,
    ) {
        self.count += 1;
        self.rank.clear();
        for (key, &found) in self.sort.keys.iter().zip(found) {
            if key.by_match {
                let place = if key.descending { !score() } else { score() };
                self.rank.extend(place.to_be_bytes());
            } else {
                encode_sort_key(key, document, found, &mut self.rank);
            }
        }
        if !self.best.admits(&self.rank) {
            return;
        }
        let mut position = key_position(document.id, document.sort);
        // Ties come as from an index that is read backwards. The terminator puts "ab" before "a".
        if self.sort.keys.first().is_some_and(|key| key.descending) {
            position.push(0);
            invert(&mut position);
        }
        self.rank.append(&mut position);
        if self.wants(&self.rank) {
            self.best.insert(Bytes::copy_from_slice(&self.rank), (!self.ranks_only).then(whole));
        }
    }

    pub(super) fn finish(self, reply: &mut wire::IndexScanReply) {
        let item = |(position, document)| wire::IndexItem { position, document, ..Default::default() };
        reply.items = self.best.rows.into_iter().map(item).collect();
        (reply.cut, reply.count) = (self.best.cut.unwrap_or_default(), self.count);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(key: &wire::SortKey, json: &str) -> Vec<u8> {
        let (body, mut out) = (format!(r#"{{"a":{json}}}"#), Vec::new());
        let document = Source { id: "", sort: None, flags: 0, body: body.as_bytes() };
        encode_sort_key(key, document, path::find(document.body, "a"), &mut out);
        out
    }

    #[test]
    fn values_of_all_types_have_one_order() {
        let plain = wire::SortKey { path: "a".to_owned(), ..Default::default() };
        let all = r#"null false true -1e99999 -2 0 1e-99999 1.00000000000000000000000000000000000000000000000001 10
            1e99999 "" "B" "a" "aa" "é" "\ud800" [] {}"#;
        for (key, values) in [
            (plain.clone(), all),
            (wire::SortKey { ignore_case: true, ..plain.clone() }, r#""a" "B" "c""#),
            (
                wire::SortKey { as_time: true, ..plain },
                r#"null "2026-03-01T09:00+02:00" "2026-03-01T08:00Z""#,
            ),
        ] {
            let ranks = |key: &wire::SortKey| -> Vec<_> {
                values.split_whitespace().map(|json| encoded(key, json)).collect()
            };
            assert!(ranks(&key).is_sorted_by(|one, next| one < next), "{values}");
            let descending = wire::SortKey { descending: true, ..key };
            assert!(ranks(&descending).is_sorted_by(|one, next| one > next), "{values}");
        }
    }

    proptest! {
        #[test]
        fn merged_replies_give_the_first_rows_without_gaps(
            replies in prop::collection::vec(prop::collection::vec("[a-d]{1,6}", 0..12), 1..5),
            rows_max in 1..12_u32,
            bytes_max in 1..40_u32,
        ) {
            let mut merged = Best::new(rows_max, 2 * bytes_max);
            for ranks in &replies {
                let sort = wire::Sort { limit: rows_max, before: merged.cut.clone(), ..Default::default() };
                let mut sorter = Sorter::new(sort, bytes_max, true).unwrap();
                ranks.iter().for_each(|rank| sorter.best.insert(rank.clone().into(), None));
                let mut reply = wire::IndexScanReply::default();
                sorter.finish(&mut reply);
                merged.merge(reply);
            }
            let mut all: Vec<Bytes> = replies.into_iter().flatten().map(Bytes::from).collect();
            all.sort_unstable();
            all.dedup();
            let kept: Vec<_> = merged.rows.into_keys().collect();
            prop_assert!(all.starts_with(&kept) && kept.is_empty() == all.is_empty());
            prop_assert_eq!(merged.cut.as_ref(), all.get(kept.len()));
        }
    }
}
