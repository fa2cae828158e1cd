//! Finds the stored documents that do not fit an index or a reference.
//!
//! The cluster lists only some of their keys, and only during a build. So the client reads the documents itself, with the
//! code that the shards use, and the caller sees no value that it may not read.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use borough_proto::cluster::format;
use borough_proto::data::work::Work;
use borough_proto::health::conditions::documents_to_repair;
use borough_proto::limits::ARRAY_ELEMENTS_MAX;
use borough_proto::rest::http_api::{BatchKey, IndexDefinition, ReferenceDefinition};
use borough_proto::text::escape;
use borough_proto::wire::{CollectionInfo, IndexInfo};
use borough_query::index::census::Census;
use borough_query::index::definition::define_index;
use borough_query::index::reference::{Unfit, distinct_keys, hidden_keys};
use borough_query::index::row::{BadValue, Source, claim_key, rows};
use borough_query::language::path::{Found, Lookup};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use futures::stream::BoxStream;
use tokio::time::Instant;

use super::Admin;
use crate::batch::BatchGet;
use crate::collection::Collection;
use crate::document::{Doc, Json};
use crate::error::{Error, Result};
use crate::queries::search::SearchPage;

/// A search ends once it has this many findings.
const FINDINGS_MAX: usize = 200;
/// The documents that are named if the index has the wrong type.
const EXAMPLES_MAX: usize = 5;
/// The documents that are named for one duplicate value.
const OWNERS_MAX: usize = 20;
const VALUE_CHARS_MAX: usize = 300;
/// The unique values that one pass remembers, in about 150 MB. More take further passes.
const VALUES_MAX: usize = 14_000_000;
/// Targets per read, and concurrent reads. Their sizes are unknown, so these bound the memory.
const READ_KEYS: usize = 25;
const READS: usize = 8;
/// How long the cluster may go on listing documents in which a search has found no fault. It checks them again by itself.
const RECHECK_WAIT: Duration = Duration::from_secs(60);
/// The same, if the caller could not search.
const UNREAD_WAIT: Duration = Duration::from_secs(10);

/// The documents that do not fit an index or a reference. It is displayed with one finding on each line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Violations {
    /// Each names a value and the documents that have it. If an index has the wrong type, the first names the right one.
    pub findings: Vec<String>,
    /// Whether the search has ended early, because it had found so many.
    pub is_partial: bool,
}

impl Violations {
    pub fn is_empty(&self) -> bool {
        self.findings.is_empty()
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = self.is_partial.then_some("and perhaps more");
        let lines = self.findings.iter().map(String::as_str).chain(more);
        f.write_str(&Vec::from_iter(lines.map(|line| format!("  {}", escape::line(line)))).join("\n"))
    }
}

pub(super) enum Definition {
    Index(IndexDefinition),
    Reference(ReferenceDefinition),
}

/// Watches a build or a check, to tell when it cannot end.
pub(super) struct Build<'a> {
    collection: &'a str,
    name: &'a str,
    /// Set while the cluster lists documents that no search has confirmed.
    doubt: Option<Doubt>,
}

struct Doubt {
    documents: u64,
    /// When their number last fell.
    since: Instant,
    patience: Duration,
}

impl<'a> Build<'a> {
    pub fn new(collection: &'a str, name: &'a str) -> Self {
        Self { collection, name, doubt: None }
    }

    /// Fails with [`Error::Violated`] if documents block `operation`.
    pub async fn check(&mut self, admin: &Admin, operation: &str, definition: Definition) -> Result<()> {
        let Ok(status) = admin.operation(operation).await else { return Ok(()) };
        let waits = status.waits.unwrap_or_default();
        let Some(documents) = documents_to_repair(&waits) else {
            self.doubt = None;
            return Ok(());
        };
        let violations = if let Some(doubt) = &mut self.doubt {
            if documents < std::mem::replace(&mut doubt.documents, documents) {
                doubt.since = Instant::now();
            }
            if doubt.since.elapsed() < doubt.patience {
                return Ok(());
            }
            let unread = "for their keys and values, use a token that may read them";
            let hint = (doubt.patience == UNREAD_WAIT).then(|| unread.to_owned());
            Violations { findings: std::iter::once(waits).chain(hint).collect(), is_partial: false }
        } else {
            let found = match &definition {
                Definition::Index(index) => Box::pin(admin.check_index(self.collection, index)).await,
                Definition::Reference(reference) => {
                    Box::pin(admin.check_reference(self.collection, reference)).await
                }
            };
            match found {
                Ok(violations) if !violations.is_empty() => violations,
                found => {
                    let patience = if found.is_ok() { RECHECK_WAIT } else { UNREAD_WAIT };
                    self.doubt = Some(Doubt { documents, since: Instant::now(), patience });
                    return Ok(());
                }
            }
        };
        let noun = if matches!(definition, Definition::Index(_)) { "index" } else { "reference" };
        Err(Error::Violated { subject: format!("{noun} {}/{}", self.collection, self.name), violations })
    }
}

impl Admin {
    /// Reads all of a collection's documents, and returns those that would block the build of this index. It changes
    /// nothing, and needs the `read` right.
    ///
    /// # Errors
    /// Those of a read.
    pub async fn check_index(&self, collection: &str, definition: &IndexDefinition) -> Result<Violations> {
        let format = self.whoami().await?.data_format.unwrap_or(format::CURRENT);
        let index = define_index(definition.clone(), format);
        let (mut found, mut repeats) = (Violations::default(), Repeats::new(VALUES_MAX));
        let mut census = Census::new(&index);
        'passes: loop {
            let mut pages = self.pages(collection);
            while let Some(page) = pages.try_next().await? {
                for document in &page.items {
                    if repeats.is_first_pass() {
                        census.add(source(document));
                    }
                    match unique_values(&index, document) {
                        Ok(values) => values.iter().for_each(|value| repeats.add(value)),
                        Err(BadValue(position)) if repeats.is_first_pass() => {
                            let field = index.fields.get(position as usize).map_or("", |field| &field.path);
                            let (key, value) = (name_of(collection, document), assignment(document, field));
                            found.findings.push(format!("{key}: {value} has the wrong type or size"));
                        }
                        Err(_) => {}
                    }
                    if found.findings.len() + repeats.repeated.len() >= FINDINGS_MAX {
                        found.is_partial = true;
                        break 'passes;
                    }
                }
            }
            if !repeats.next_pass() {
                break;
            }
        }
        if let Some(objection) = census.objection() {
            // More examples would only hide it.
            found.is_partial |= found.findings.len() > EXAMPLES_MAX;
            found.findings.truncate(EXAMPLES_MAX);
            found.findings.insert(0, objection);
        }
        if !repeats.repeated.is_empty() {
            found.findings.extend(self.duplicates(collection, &index, &repeats).await?);
        }
        Ok(found)
    }

    /// Reads the collection again, to name all owners of the repeated values.
    async fn duplicates(
        &self,
        collection: &str,
        index: &IndexInfo,
        repeats: &Repeats,
    ) -> Result<Vec<String>> {
        // For each value: how its first document writes it, the first of its documents, and their number.
        let mut all = BTreeMap::<Key, (String, Vec<String>, usize)>::new();
        let mut pages = self.pages(collection);
        while let Some(page) = pages.try_next().await? {
            for document in &page.items {
                let values = unique_values(index, document).unwrap_or_default();
                for value in values.into_iter().filter(|value| repeats.has(value)) {
                    let (_, owners, count) = all.entry(value).or_insert_with(|| {
                        let fields = index.fields.iter().map(|field| assignment(document, &field.path));
                        (Vec::from_iter(fields).join(", "), Vec::new(), 0)
                    });
                    owners.extend((*count < OWNERS_MAX).then(|| name_of(collection, document)));
                    *count += 1;
                }
            }
        }
        let finding = |(value, mut owners, count): (String, Vec<String>, usize)| {
            owners.sort();
            owners.extend((count > OWNERS_MAX).then(|| format!("and {} more", count - OWNERS_MAX)));
            (count > 1).then(|| format!("duplicate {value}: {}", owners.join(", ")))
        };
        Ok(all.into_values().filter_map(finding).collect())
    }

    /// Like [`Self::check_index`], for the orphans of a reference. It also reads the targets, whose collection need not
    /// exist yet.
    ///
    /// # Errors
    /// Those of a read.
    pub async fn check_reference(
        &self,
        collection: &str,
        definition: &ReferenceDefinition,
    ) -> Result<Violations> {
        let (to, mut found) = (definition.to.as_str(), Violations::default());
        let existing = self.collection(to).await?;
        let sort_key = existing.as_ref().is_some_and(|target| target.sort_key);
        let target = CollectionInfo { sort_key, ..Default::default() };
        let reference = IndexInfo::of_reference("", definition, &CollectionInfo::default(), &target);
        let mut pages = self.pages(collection);
        while let Some(page) = pages.try_next().await? {
            let named = Vec::from_iter(page.items.iter().map(|document| targets(&reference, document)));
            let mut missing = BTreeSet::from_iter(named.iter().flatten().flatten().cloned());
            if existing.is_some() {
                missing = self.missing(to, Vec::from_iter(missing)).await?;
            }
            for (document, named) in page.items.iter().zip(named) {
                let fault = match named {
                    Ok(mut keys) => {
                        keys.retain(|key| missing.contains(key));
                        let Some((id, sort)) = keys.first() else { continue };
                        let others = match keys.len() - 1 {
                            0 => String::new(),
                            count => format!(", and {count} more such targets"),
                        };
                        format!(
                            "names {}, which is missing or has a TTL{others}",
                            path_of(to, id, sort.as_deref())
                        )
                    }
                    Err(fault) => fault,
                };
                // It may have been deleted together with its target meanwhile.
                if !self.is_unchanged(collection, document).await? {
                    continue;
                }
                let (key, value) = (name_of(collection, document), assignment(document, &definition.field));
                found.findings.push(format!("{key}: {value} {fault}"));
                if found.findings.len() >= FINDINGS_MAX {
                    return Ok(Violations { is_partial: true, ..found });
                }
            }
        }
        Ok(found)
    }

    /// The `keys` that cannot be targets, because their documents are missing or have a TTL.
    async fn missing(&self, collection: &str, keys: Vec<Key>) -> Result<BTreeSet<Key>> {
        let mut missing = BTreeSet::new();
        for keys in keys.chunks(READ_KEYS * READS) {
            let reads =
                Vec::from_iter(keys.chunks(READ_KEYS).map(|keys| self.batch(collection, keys).records()));
            for (key, record) in keys.iter().zip(try_join_all(reads).await?.into_iter().flatten()) {
                if record?.is_none_or(|record| record.expires_ms.is_some()) {
                    missing.insert(key.clone());
                }
            }
        }
        Ok(missing)
    }

    async fn is_unchanged(&self, collection: &str, document: &Doc<Json>) -> Result<bool> {
        let read = self.batch(collection, &[(document.id.clone(), document.sort.clone())]);
        let now = read.await?.pop().transpose()?.flatten();
        Ok(now.is_some_and(|now| now.etag == document.etag))
    }

    fn batch(&self, collection: &str, keys: &[Key]) -> BatchGet<Json> {
        let keys = keys.iter().cloned().map(|(id, sort)| match sort {
            Some(sort) => BatchKey::Sorted { id, sort },
            None => BatchKey::Id(id),
        });
        BatchGet::new(self.core.clone(), collection.to_owned(), keys.collect())
    }

    fn pages(&self, collection: &str) -> BoxStream<'static, Result<SearchPage<Json>>> {
        Collection::<Json>::new(self.core.clone(), collection.to_owned())
            .search()
            .scan()
            .page_size(1000)
            .pages()
    }
}

/// The id and sort key of a document, or of the claim on a unique value.
type Key = (String, Option<String>);

fn source(document: &Doc<Json>) -> Source<'_> {
    Source {
        id: &document.id,
        sort: document.sort.as_deref(),
        flags: 0,
        body: document.value.get().as_bytes(),
    }
}

fn unique_values(index: &IndexInfo, document: &Doc<Json>) -> Result<Vec<Key>, BadValue> {
    let all = rows(index, source(document))?.into_iter().filter(|placed| index.unique && placed.row.complete);
    let claims = all.map(|placed| claim_key(index, &document.id, &placed.row.values));
    Ok(claims.map(|claim| (claim.id, claim.sort)).collect())
}

/// The targets that the document names, or why it cannot name any.
fn targets(info: &IndexInfo, document: &Doc<Json>) -> Result<Vec<Key>, String> {
    let (source, work) = (source(document), Work::unlimited());
    let lookup = Lookup::new(source.body, &work);
    if let Some(key) = hidden_keys(info, &lookup).first() {
        return Err(format!(
            "misses {key:.VALUE_CHARS_MAX$}, because the path needs [] exactly where the document has an array of objects"
        ));
    }
    let keys = distinct_keys(info, source, &lookup).map_err(|unfit| match unfit {
        Unfit::Impossible => "cannot be a key".to_owned(),
        Unfit::TooManyKeys => format!("has more than {ARRAY_ELEMENTS_MAX} distinct keys"),
    })?;
    let reference = info.reference.unwrap_or_default();
    Ok(keys.iter().map(|key| reference.key_of(source.id, key)).map(|key| (key.id, key.sort)).collect())
}

fn path_of(collection: &str, id: &str, sort: Option<&str>) -> String {
    Vec::from_iter([collection, id].into_iter().chain(sort)).join("/")
}

fn name_of(collection: &str, document: &Doc<Json>) -> String {
    path_of(collection, &document.id, document.sort.as_deref())
}

/// Such as `email = "ann@example.com"`, or only the path if it leads to no single value.
fn assignment(document: &Doc<Json>, path: &str) -> String {
    match Lookup::new(document.value.get().as_bytes(), &Work::unlimited()).find_all(&[path]).first() {
        Some(Found::Value(json)) if json.chars().nth(VALUE_CHARS_MAX).is_some() => {
            format!("{path} = {json:.VALUE_CHARS_MAX$}...")
        }
        Some(Found::Value(json)) => format!("{path} = {json}"),
        _ => path.to_owned(),
    }
}

/// Finds repeated values in bounded memory. Each pass over the values remembers one range of their hashes.
struct Repeats {
    hasher: RandomState,
    first: u64,
    last: u64,
    seen: HashSet<u64>,
    seen_max: usize,
    repeated: HashSet<u64>,
}

impl Repeats {
    fn new(seen_max: usize) -> Self {
        let (seen, repeated) = (HashSet::new(), HashSet::new());
        Self { hasher: RandomState::new(), first: 0, last: u64::MAX, seen, seen_max, repeated }
    }

    fn is_first_pass(&self) -> bool {
        self.first == 0
    }

    fn add(&mut self, value: &Key) {
        let hash = self.hasher.hash_one(value);
        if (self.first..=self.last).contains(&hash) && !self.seen.insert(hash) {
            self.repeated.insert(hash);
        }
        if self.seen.len() >= self.seen_max {
            let last = self.first.midpoint(self.last);
            self.seen.retain(|&hash| hash <= last);
            self.last = last;
        }
    }

    fn has(&self, value: &Key) -> bool {
        self.repeated.contains(&self.hasher.hash_one(value))
    }

    /// Moves on to the next range, unless this was the last.
    fn next_pass(&mut self) -> bool {
        let Some(first) = self.last.checked_add(1) else { return false };
        (self.first, self.last) = (first, first.saturating_add(self.last - self.first));
        self.seen.clear();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_passes_find_the_repeats_among_more_values_than_one_remembers() {
        let value = |number: usize| (number.to_string(), None);
        let (mut repeats, mut passes) = (Repeats::new(50), 0);
        while passes == 0 || repeats.next_pass() {
            (0..1000).chain(0..100).for_each(|number| repeats.add(&value(number)));
            assert!(repeats.seen.len() <= 50);
            passes += 1;
        }
        assert!(passes >= 20, "{passes}");
        assert!((0..1000).all(|number| repeats.has(&value(number)) == (number < 100)));
    }
}
