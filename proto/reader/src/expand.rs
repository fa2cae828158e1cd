//! Loads the targets of references for `expand`, and writes each document's member `expanded`.
//!
//! A comment `{"ticket": "T-1"}` is a **referrer**, and the ticket `T-1` is its **target**. With `expand=ticket`, the
//! response also has that ticket in the comment's `expanded`. A hundred comments may name the same ticket, or a hundred
//! large ones, so the work has four steps:
//!
//! 1. Find the keys that each referrer names.
//! 2. List the distinct targets that the caller may read, in the order in which they are first named.
//! 3. Read them in batches, with one message to each node. Their sizes are not known beforehand, so a batch takes no more
//!    keys than a `:batchGet`. Another follows only while the response has room (I8).
//! 4. Reserve the memory for the JSON of the referrers that fit, and write it.
//!
//! One user can store a document that names more than a response holds. A batch then refuses only that item. A page ends
//! before it, and the refusal of the next names it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use borough_net::load::memory;
use borough_proto::data::document::put_presented;
use borough_proto::data::work::Work;
use borough_proto::limits::{
    BATCH_ITEMS_MAX, DOCUMENT_BYTES_MAX, EXPAND_BYTES_MAX, EXPAND_TARGETS_MAX, PAGE_BYTES_MAX,
    QUERY_BYTES_MAX,
};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::wire;
use borough_query::index::row::Source;
use borough_query::planner::expansion::{Expansion, Named};
use borough_query::{Invalid, Projection};
use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::time::Instant;

use super::scope::Keys;
use super::{ForwardError, ReadContext, Reader, Selected, Why, is_too_costly};
use crate::costly;

/// Finding the keys in a document can cost as much as reading it this often.
const NAMING_PASSES: usize = 8;
/// A key is held as it is named, among the distinct ones, and as a target.
const KEY_COPIES: usize = 3;

/// An item of a response. It is expanded if it has both of these.
#[derive(Debug, Clone, Copy)]
pub struct Referrer<'a> {
    pub document: Option<&'a wire::Document>,
    pub expansion: Option<&'a Expansion>,
}

impl<'a> Referrer<'a> {
    fn id(self) -> &'a str {
        self.document.map_or("", |document| document.id.as_str())
    }

    fn bytes(self) -> usize {
        self.document.map_or(0, |document| document.body.len())
    }

    fn is_expanded(self) -> bool {
        self.document.is_some() && self.expansion.is_some()
    }

    fn label(self) -> String {
        self.document.map(|document| Source::from(document).label()).unwrap_or_default()
    }

    fn too_costly(self, limit: usize, unit: &str) -> Problem {
        let detail = format!(
            "{} takes the request past {limit} {unit}; expand fewer documents, references or fields",
            self.label()
        );
        Problem::invalid(ProblemType::QueryTooCostly, Invalid::new("expand", detail).limit(limit))
    }
}

/// The JSON of an item's `expanded` if it has one, or why this item alone is refused.
pub type Expanded = Result<Option<Bytes>, Problem>;

/// A document to read, and what to show of it.
struct Target<'a> {
    key: wire::DocumentKey,
    projection: Option<&'a Projection>,
}

/// One member of an `expanded`.
struct Member<'a> {
    name: &'a str,
    is_array: bool,
    /// Positions among the targets. `None` is null.
    positions: Vec<Option<usize>>,
}

/// The distinct targets of one request.
#[derive(Default)]
struct Targets<'a> {
    all: Vec<Target<'a>>,
    /// The JSON of the first ones, which have been read. `None` if one is missing.
    shown: Vec<Option<Bytes>>,
    /// Of the stored documents.
    bytes_read: usize,
    /// Of `shown`, and of the referring documents.
    bytes_held: usize,
}

impl Targets<'_> {
    fn json(&self, position: Option<usize>) -> &[u8] {
        let shown = position.and_then(|position| self.shown.get(position)?.as_deref());
        shown.unwrap_or(b"null".as_slice())
    }

    /// The object with these members, of at most `bytes`. The name of a reference needs no escapes.
    fn render(&self, members: &[Member<'_>], bytes: usize) -> Bytes {
        let mut out = BytesMut::with_capacity(bytes);
        out.put_u8(b'{');
        for (nth, member) in members.iter().enumerate() {
            let [open, close] = if member.is_array { ["[", "]"] } else { ["", ""] };
            for part in [if nth == 0 { "\"" } else { ",\"" }, member.name, "\":", open] {
                out.put_slice(part.as_bytes());
            }
            for (element, &position) in member.positions.iter().enumerate() {
                if element > 0 {
                    out.put_u8(b',');
                }
                out.put_slice(self.json(position));
            }
            out.put_slice(close.as_bytes());
        }
        out.put_u8(b'}');
        assert!(out.len() <= bytes, "{} bytes were expanded, but {bytes} reserved", out.len());
        out.freeze()
    }
}

/// How far the items of a response are expanded.
#[derive(Clone, Copy)]
struct Extent {
    keys_max: usize,
    /// The most bytes of targets.
    bytes_max: usize,
    /// The most bytes of items and targets together. The item that passes this limit is the last one.
    page_bytes_max: usize,
}

impl Extent {
    const BATCH: Self =
        Self { keys_max: EXPAND_TARGETS_MAX, bytes_max: EXPAND_BYTES_MAX, page_bytes_max: usize::MAX };
    const PAGE: Self = Self { page_bytes_max: PAGE_BYTES_MAX as usize, ..Self::BATCH };
    /// An item that needs more is refused alone, if its batch is past a limit.
    const HALF: Self =
        Self { keys_max: EXPAND_TARGETS_MAX / 2, bytes_max: EXPAND_BYTES_MAX / 2, ..Self::BATCH };
}

/// The result for the first items of a response.
struct Prefix {
    expanded: Vec<Option<Bytes>>,
    /// Why the next item cannot be expanded.
    refusal: Option<Excess>,
}

/// A limit that the items of a response have reached.
struct Excess {
    problem: Problem,
    /// The position of the item that takes more than half of the limit, if one does. `problem` names it.
    culprit: Option<usize>,
    /// The position of the first item that does not fit.
    next: usize,
    /// Whether a retry would stop at the same item. Only a rate limit can pass with time.
    is_lasting: bool,
}

impl Excess {
    /// `used` is how much of the limit each item takes, up to the one that does not fit.
    fn of(referrers: &[Referrer<'_>], used: &[usize], limit: usize, unit: &str) -> Option<Self> {
        let has_left_half = used.iter().sum::<usize>() <= limit / 2;
        let culprit = used.iter().position(|&own| own > limit / 2).or(has_left_half.then_some(used.len()));
        let problem = referrers.get(culprit.unwrap_or(used.len()))?.too_costly(limit, unit);
        Some(Self { problem, culprit, next: used.len(), is_lasting: true })
    }
}

impl<C: ReadContext> Reader<'_, C> {
    /// The result for each item, or the problem if they are past a limit together.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn expand(
        &mut self,
        referrers: &[Referrer<'_>],
    ) -> Result<Result<Vec<Expanded>, Problem>, ForwardError> {
        let mut referrers = referrers.to_vec();
        let is_batch = referrers.len() > 1;
        let mut refused = BTreeMap::new();
        loop {
            let Prefix { expanded, refusal } = self.expand_prefix(&referrers, Extent::BATCH).await?;
            let Some(Excess { problem, mut culprit, next, .. }) = refusal else {
                let result = |(position, json)| refused.remove(&position).map_or(Ok(json), Err);
                return Ok(Ok(expanded.into_iter().enumerate().map(result).collect()));
            };
            // The items before it have left too little room to tell how much the next one takes.
            if let Some(alone) = referrers.get(next..=next)
                && culprit.is_none()
                && is_too_costly(&problem)
            {
                let excess = Box::pin(self.expand_prefix(alone, Extent::HALF)).await?.refusal;
                culprit = excess.and_then(|excess| excess.culprit).map(|_| next);
            }
            let Some(position) = culprit.filter(|_| is_batch) else { return Ok(Err(problem)) };
            if referrers.get_mut(position).and_then(|referrer| referrer.expansion.take()).is_none() {
                return Ok(Err(problem));
            }
            refused.insert(position, problem);
        }
    }

    /// The JSON of each item's `expanded` in a page, which ends early at a limit. If it cannot end there, the problem
    /// names the document.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn expand_page(
        &mut self,
        selected: &mut Selected,
        expansion: &Expansion,
    ) -> Result<Result<Vec<Option<Bytes>>, Problem>, ForwardError> {
        let Selected { found, tokens, .. } = selected;
        let mut referrers = Vec::with_capacity(found.documents.len());
        for document in &found.documents {
            referrers.push(Referrer { document: Some(document), expansion: Some(expansion) });
        }
        let Prefix { mut expanded, refusal } = self.expand_prefix(&referrers, Extent::PAGE).await?;
        if expanded.len() < referrers.len() {
            // No token fits between long values that start alike, so those items must share a page.
            let has_token = |&position: &usize| tokens.get(position).is_some_and(Option::is_some);
            let Some(last) = (0..expanded.len()).rfind(has_token) else {
                let next = referrers.get(expanded.len()).copied();
                return Ok(Err(match (refusal, next) {
                    // Waiting for the rate limit would not help.
                    (Some(Excess { problem, is_lasting: true, .. }), Some(next))
                        if !is_too_costly(&problem) =>
                    {
                        next.too_costly(self.context.batches_max().saturating_mul(BATCH_ITEMS_MAX), "targets")
                    }
                    (Some(Excess { problem, .. }), _) => problem,
                    (None, _) => {
                        let detail = "the page is full, and cannot end between long values that start alike; order by a \
                                      shorter field, or expand fewer references or fields";
                        Problem::invalid(ProblemType::QueryTooCostly, Invalid::new("expand", detail))
                    }
                }));
            };
            expanded.truncate(last + 1);
            found.documents.truncate(last + 1);
            found.next_page_token = tokens.get_mut(last).and_then(Option::take);
        }
        if let Some(fields) = expansion.own_fields.as_deref() {
            let wanted: Vec<_> = std::iter::repeat(fields).zip(&mut found.documents).collect();
            costly::project(wanted, self.deadline).await?;
        }
        Ok(Ok(expanded))
    }

    /// Expands items until one is past a limit, or the page is full.
    async fn expand_prefix(
        &mut self,
        referrers: &[Referrer<'_>],
        Extent { keys_max, bytes_max, page_bytes_max }: Extent,
    ) -> Result<Prefix, ForwardError> {
        let named = find_keys(referrers, keys_max, self.deadline).await?;
        let mut refusal = None;
        if named.len() < referrers.len() {
            let keys: Vec<usize> =
                named.iter().map(|all| all.iter().map(|own| own.keys.len()).sum()).collect();
            refusal = Excess::of(referrers, &keys, keys_max, "targets");
        }
        let is_page = page_bytes_max < usize::MAX;
        // A batch has no use for a part of its targets.
        if refusal.is_some() && !is_page {
            return Ok(Prefix { expanded: Vec::new(), refusal });
        }
        let document_bytes: usize = referrers.iter().copied().map(Referrer::bytes).sum();
        let mut targets = Targets { bytes_held: document_bytes, ..Targets::default() };
        let members = self.list_targets(referrers, named, &mut targets.all)?;
        // Clients accept no larger response than that of a batch of the largest documents.
        let bytes_max = bytes_max.min((BATCH_ITEMS_MAX * DOCUMENT_BYTES_MAX).saturating_sub(document_bytes));
        let mut sizes = Vec::with_capacity(members.len());
        let mut bytes = 0;
        let mut page_bytes = 0;
        for (&referrer, own) in referrers.iter().zip(&members) {
            let size = match self.load(referrer, own, &mut targets, bytes_max - bytes).await? {
                Ok(size) if bytes + size <= bytes_max => size,
                Ok(_) => {
                    refusal = Excess::of(referrers, &sizes, bytes_max, "bytes of targets");
                    break;
                }
                Err(problem) => {
                    let last = own.iter().flat_map(|member| member.positions.iter().flatten()).max();
                    let batches = last.map_or(0, |last| last / BATCH_ITEMS_MAX + 1);
                    let all_batches = targets.all.len().div_ceil(BATCH_ITEMS_MAX);
                    self.context.lacks_batches(if is_page { batches } else { all_batches });
                    let is_lasting = is_too_costly(&problem) || batches > self.context.batches_max();
                    let culprit = (is_lasting && sizes.is_empty()).then_some(0);
                    refusal = Some(Excess { problem, culprit, next: sizes.len(), is_lasting });
                    break;
                }
            };
            sizes.push(size);
            bytes += size;
            page_bytes += referrer.bytes() + size;
            if page_bytes >= page_bytes_max {
                break;
            }
        }
        // They are copied once more, into the response.
        self.reserve_more(2 * bytes)?;
        let mut expanded = Vec::with_capacity(sizes.len());
        for ((referrer, own), size) in referrers.iter().zip(&members).zip(sizes) {
            expanded.push(referrer.is_expanded().then(|| targets.render(own, size)));
        }
        Ok(Prefix { expanded, refusal })
    }

    /// Adds to `targets` the distinct ones that the caller may read, and returns the members of each item.
    fn list_targets<'a>(
        &self,
        referrers: &[Referrer<'a>],
        named: Vec<Vec<Named>>,
        targets: &mut Vec<Target<'a>>,
    ) -> Result<Vec<Vec<Member<'a>>>, ForwardError> {
        let mut key_bytes = 0;
        for (referrer, named) in referrers.iter().zip(&named) {
            for key in named.iter().flat_map(|own| &own.keys).flatten() {
                key_bytes += size_of::<Target<'_>>() + referrer.id().len() + key.len();
            }
        }
        self.reserve_more(KEY_COPIES * key_bytes)?;
        let mut all = Vec::with_capacity(named.len());
        // The position in `targets` of each key with each list of fields.
        let mut known = BTreeMap::new();
        for (referrer, named) in referrers.iter().zip(named) {
            let links = referrer.expansion.into_iter().flat_map(|expansion| expansion.links.iter());
            let mut members = Vec::with_capacity(named.len());
            for (link, Named { is_array, keys }) in links.zip(named) {
                let position = |key: Option<String>| {
                    let key = link.info.reference.as_ref()?.key_of(referrer.id(), &key?);
                    if !self.may_read(&link.target, &key.id) {
                        return None;
                    }
                    Some(*known.entry((key.clone(), link.fields_hash)).or_insert_with(|| {
                        targets.push(Target { key, projection: link.projection.as_ref() });
                        targets.len() - 1
                    }))
                };
                let positions = keys.into_iter().map(position).collect();
                members.push(Member { name: &link.info.name, is_array, positions });
            }
            all.push(members);
        }
        Ok(all)
    }

    /// Reads what one item still lacks, and returns the size of its `expanded`. It stops once that is past `bytes_max`.
    async fn load(
        &mut self,
        referrer: Referrer<'_>,
        members: &[Member<'_>],
        targets: &mut Targets<'_>,
        bytes_max: usize,
    ) -> Result<Result<usize, Problem>, ForwardError> {
        let mut bytes = if referrer.is_expanded() { "{}".len() } else { 0 };
        for member in members {
            bytes += member.name.len() + r#","":[]"#.len();
            for &position in &member.positions {
                if bytes > bytes_max {
                    return Ok(Ok(bytes));
                }
                // Targets are listed as they are first named, so the first unread one is always the next.
                if position == Some(targets.shown.len()) {
                    if targets.bytes_read >= QUERY_BYTES_MAX as usize {
                        return Ok(Err(referrer.too_costly(QUERY_BYTES_MAX as usize, "bytes read")));
                    }
                    if let Err(problem) = self.context.admit_batch(targets.shown.is_empty()) {
                        return Ok(Err(problem));
                    }
                    Box::pin(self.load_batch(targets)).await?;
                }
                bytes += targets.json(position).len() + ",".len();
            }
        }
        Ok(Ok(bytes))
    }

    /// Reads the next targets, and adds their JSON to `shown`.
    async fn load_batch(&mut self, targets: &mut Targets<'_>) -> Result<(), ForwardError> {
        let Targets { all, shown, bytes_read, bytes_held } = targets;
        if !shown.is_empty() {
            memory::keep_at_most(*bytes_held);
        }
        let rest = all.get(shown.len()..).unwrap_or_default();
        let due = rest.get(..BATCH_ITEMS_MAX).unwrap_or(rest);
        let mut documents = self.read_targets(due).await?;
        let mut projected = Vec::new();
        for (target, document) in due.iter().zip(&mut documents) {
            *bytes_read += document.as_ref().map_or(0, |document| document.body.len());
            projected.extend(target.projection.zip(document.as_mut()));
        }
        costly::project(projected, self.deadline).await?;
        for (Target { key, .. }, document) in due.iter().zip(documents) {
            // Always a copy, because a slice would keep the whole message in memory.
            shown.push(document.map(|document| {
                let key_bytes = key.id.len() + key.sort.as_ref().map_or(0, String::len);
                let mut json = BytesMut::with_capacity(document.body.len() + key_bytes + 24);
                put_presented(&mut json, &key.id, key.sort.as_deref(), document.flags, &document.body);
                *bytes_held += json.len();
                json.freeze()
            }));
        }
        Ok(())
    }

    /// The documents in the order of `targets`, with one message to each node.
    async fn read_targets(
        &mut self,
        targets: &[Target<'_>],
    ) -> Result<Vec<Option<wire::Document>>, ForwardError> {
        let mut keys = Vec::with_capacity(targets.len());
        for target in targets {
            keys.push((self.shard_of(&target.key.id)?, target.key.clone()));
        }
        // Targets can differ in their fields alone.
        keys.sort_unstable();
        keys.dedup();
        let parts = Keys::split(keys, |shard| self.context.later_freshness(shard));
        let answers = self.send_keys(&parts).await.map_err(explain)?;
        let mut found = BTreeMap::new();
        let mut reply_bytes = 0;
        for (part, answer) in parts.iter().zip(answers) {
            let answer = answer.map_err(explain)?;
            self.context.observe(&answer);
            for (key, item) in part.keys.iter().zip(answer.body.items) {
                let Some(document) = item.document else { continue };
                reply_bytes += document.body.len();
                found.insert(key, document);
            }
        }
        let documents: Vec<_> = targets.iter().map(|target| found.get(&target.key).cloned()).collect();
        let bytes: usize = documents.iter().flatten().map(|document| document.body.len()).sum();
        // The memory of a reply covers only one version of each document.
        self.reserve_more(2 * (bytes - reply_bytes))?;
        Ok(documents)
    }
}

/// An item whose keys may be looked for on another thread.
struct Naming {
    document: Option<wire::Document>,
    expansion: Option<Expansion>,
    named: Option<Vec<Named>>,
}

/// What the first items name, as far as they have at most `keys_max` keys together.
async fn find_keys(
    referrers: &[Referrer<'_>],
    keys_max: usize,
    deadline: Instant,
) -> Result<Vec<Vec<Named>>, ForwardError> {
    let mut items = Vec::with_capacity(referrers.len());
    let mut effort = 0;
    for referrer in referrers {
        effort += NAMING_PASSES * referrer.bytes();
        items.push(Naming {
            document: referrer.document.cloned(),
            expansion: referrer.expansion.cloned(),
            named: None,
        });
    }
    let left = AtomicUsize::new(keys_max);
    let items =
        borough_net::load::costly::read(items, effort, deadline, move |item: &mut Naming, work: &Work| {
            item.named = match (&item.document, &item.expansion) {
                (Some(document), Some(expansion)) => expansion.named_by(document, left.load(Relaxed), work),
                _ => Some(Vec::new()),
            };
            left.fetch_sub(item.named.iter().flatten().map(|own| own.keys.len()).sum(), Relaxed);
            item.named.is_some()
        });
    Ok(items.await?.into_iter().map_while(|item| item.named).collect())
}

/// Otherwise the caller would take the error to be about the collection that it has named.
fn explain(error: ForwardError) -> ForwardError {
    if error.why == Why::UnknownCollection {
        let detail = "expand: a target collection was deleted during the request".to_owned();
        return ForwardError { why: Why::Invalid, detail, ..error };
    }
    ForwardError { detail: format!("expand: cannot read a target: {}", error.detail), ..error }
}
