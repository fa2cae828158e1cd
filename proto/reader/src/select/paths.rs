//! Decides on the paths that a query's nodes have found suspect, and on its doubtful comparisons.
//!
//! A page may hold only odd documents, so the collection or the partition is searched for one that suits the query
//! before anything is called a mistake. A confirmed mistake is refused in a guarded write and with `strict`. Otherwise it is
//! refused only if nothing has matched and the documents hold another kind of value, and else it gets a warning.

use borough_proto::CollectionId;
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::QueryRequest;
use borough_proto::wire::{Document, PathCheck, PathUse};
use borough_query::Invalid;
use borough_query::language::expression::IdBound;
use borough_query::planner::search::{Doubt, Join, KeyDoubt, Search, Selection, refuse_mistake};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::super::{ForwardError, Found, ReadContext, Reader};
use super::{Run, Selected};

/// Each doubt or time may cost two scans. A guarded write tries them all, as far as its filter's size and its deadline allow.
const SEARCHES_MAX: usize = 8;
/// Each suspect path may cost a scan.
const SUSPECTS_MAX: usize = 4;
/// The ids that are read to judge a bound on `id`.
const SAMPLED_IDS: u32 = 200;
/// A finished query waits this part of its remaining time for warnings, which may need shards that it did not.
const ADVICE_PART: u32 = 4;
/// A thorough search starts no further page after this part of the remaining time.
const SEARCH_PART: u32 = 2;

/// A query that has run.
#[derive(Clone, Copy)]
struct Reviewed<'a> {
    selection: &'a Selection,
    checks: &'a [PathCheck],
    has_matches: bool,
    /// Another page follows.
    has_more: bool,
}

impl Reviewed<'_> {
    /// Whether it is for a write that a mistake must not widen. One that finds nothing can do no harm.
    fn is_guarded(self) -> bool {
        self.selection.guard.is_some() && (self.has_matches || self.has_more)
    }

    /// Before a later page, the caller may have deleted the documents that suited the query.
    fn is_first(self) -> bool {
        self.selection.after.is_none()
            && self.selection.guard.as_ref().is_none_or(|guard| !guard.is_later_page)
    }

    /// Whether any likely mistake in the field at `path` is refused. A migration that runs again no longer suits the
    /// fields that it changes.
    fn is_strict_about(self, path: &str) -> bool {
        self.is_first()
            && match &self.selection.guard {
                Some(guard) => !guard.changed.iter().any(|changed| changed == path),
                None => self.selection.is_strict,
            }
    }

    /// Whether it is refused for comparing that field with another kind of value than the documents hold. A mistake that
    /// `widens` a write is refused on every page, because the earlier ones may have lacked the field.
    fn refuses_mismatch(self, path: &str, widens: bool) -> bool {
        let is_default = !self.selection.is_lenient && !self.selection.is_write;
        self.is_strict_about(path)
            || (widens && self.is_guarded())
            || (is_default && self.is_first() && !self.has_matches)
    }

    /// Whether a refusal needs a search of more than one page, because the query goes further itself or will write.
    fn is_thorough(self) -> bool {
        self.has_more || self.selection.guard.is_some()
    }
}

/// The refusal for a guess, which may be wrong.
fn overridable(selection: &Selection, invalid: Invalid) -> Problem {
    refuse_mistake(invalid, selection.is_write)
}

impl Selected {
    /// Refuses the page of a write in which a copied item matches by its old key, or an id of digits only as text.
    pub(super) fn checked_for_keys(mut self, selection: &Selection) -> Result<Self, Problem> {
        if let Some(guard) = &selection.guard {
            if let Some(doubt @ KeyDoubt::Digits(_)) = selection.key_doubt.as_deref()
                && let Some(detail) = doubt.raised_by(&self.found.documents)
            {
                return Err(overridable(selection, Invalid::new("filter", detail)));
            }
            guard.check_keys(&mut self.found.documents).map_err(|invalid| overridable(selection, invalid))?;
        }
        Ok(self)
    }
}

impl<C: ReadContext> Reader<'_, C> {
    /// The warnings about a query that has run, or its refusal.
    pub(crate) async fn review(
        &mut self,
        selection: &Selection,
        checks: &[PathCheck],
        has_matches: bool,
    ) -> Result<Result<Vec<String>, Problem>, ForwardError> {
        self.judge(Reviewed { selection, checks, has_matches, has_more: false }).await
    }

    /// The same for a query that has read only as far as this page.
    pub(super) async fn review_page(
        &mut self,
        selection: &Selection,
        checks: &[PathCheck],
        page: &Found,
    ) -> Result<Result<Vec<String>, Problem>, ForwardError> {
        let (has_matches, has_more) = (!page.documents.is_empty(), page.next_page_token.is_some());
        self.judge(Reviewed { selection, checks, has_matches, has_more }).await
    }

    async fn judge(&mut self, query: Reviewed<'_>) -> Result<Result<Vec<String>, Problem>, ForwardError> {
        let Reviewed { selection, checks, .. } = query;
        let is_plain_read = !selection.is_write && !selection.is_strict;
        let mut misread = Vec::new();
        for check in
            checks.iter().filter(|check| check.is_suspect() && (check.is_certain || check.is_expression))
        {
            // If others have the literal name, one user's array must not make their queries fail.
            if (check.is_certain && !is_plain_read) || !Box::pin(self.is_present(selection, check)).await? {
                return Ok(Err(Problem::invalid(ProblemType::BadParameter, check.invalid())));
            }
            misread.extend(check.is_certain.then(|| check.invalid()));
        }
        let mut guesses = Vec::new();
        let may_guess = checks.iter().any(PathCheck::is_suspect)
            || !selection.doubts.is_empty()
            || !selection.joins.is_empty()
            || selection.quoted_number.is_some()
            || !selection.text_times.is_empty();
        let is_first = query.is_first();
        if may_guess && (is_first || query.is_guarded()) {
            Box::pin(self.guess(query, true, &mut guesses)).await?;
        }
        if guesses.is_empty() && selection.guard.is_some() {
            guesses.extend(Box::pin(self.unknown_field(query)).await?);
        }
        if let Some(invalid) = guesses.drain(..).next() {
            return Ok(Err(overridable(selection, invalid)));
        }
        if may_guess && is_first {
            // The query has its result, which a slow or failed search for advice must not take away.
            let wait = self.time_left() / ADVICE_PART;
            let _ = Box::pin(timeout(wait, self.guess(query, false, &mut guesses))).await;
        }
        let mistakes = misread.into_iter().chain(selection.proven.clone()).chain(guesses);
        let mut warnings: Vec<_> = mistakes.map(|invalid| invalid.detail).collect();
        warnings.dedup();
        Ok(Ok(warnings))
    }

    /// Warns if a page's order by key may disagree with the bounds of a filter.
    pub(crate) async fn review_order(&mut self, selection: &Selection, selected: &mut Selected) {
        let warning = self.doubt_order(selection, &selected.found.documents).await;
        selected.warnings.extend(warning);
    }

    async fn doubt_order(&mut self, selection: &Selection, page: &[Document]) -> Option<String> {
        let doubt = selection.key_doubt.as_deref()?;
        let KeyDoubt::Cursors(bounds) = doubt else { return doubt.raised_by(page) };
        if selection.after.is_some() {
            return None;
        }
        let wait = self.time_left() / ADVICE_PART;
        let search = async {
            let mut sample = Vec::new();
            for bound in bounds.iter().take(SEARCHES_MAX) {
                let own = format!("id = {}", json!(bound.text));
                let is_id = self.exists(selection, &own).await.ok()? == Some(true);
                if is_id && !bound.is_number() {
                    continue;
                }
                if sample.is_empty() {
                    sample = self.sample_ids(selection).await?;
                }
                let documents: Vec<_> = page.iter().chain(&sample).collect();
                if let Some(warning) = bound.doubt(is_id, &documents) {
                    return Some(warning);
                }
            }
            None
        };
        Box::pin(timeout(wait, search)).await.ok().flatten()
    }

    /// Explains a quoted bound on `id`, if most documents store their ids as numbers.
    async fn guess_number(&mut self, selection: &Selection, bound: &str) -> Option<Invalid> {
        let wait = self.time_left() / ADVICE_PART;
        let sample = Box::pin(timeout(wait, self.sample_ids(selection))).await.ok()??;
        let numbers = sample.iter().filter(|document| IdBound::compares_number(document)).count();
        let detail = format!(
            "the documents store \"id\" as a number, but the bound {bound:?} compares text, where \"10\" comes before \
             \"9\"; write {bound} without quotes"
        );
        (2 * numbers > sample.len()).then(|| Invalid::new("filter", detail))
    }

    /// The first path that continues past the name of a reference, if documents have its field and none has that name.
    async fn guess_join(&mut self, query: Reviewed<'_>) -> Result<Option<Invalid>, ForwardError> {
        let Reviewed { selection, checks, .. } = query;
        // Each name is searched for once, and a collection has few references.
        let mut searched = Vec::new();
        for Join { path, by_name, invalid } in &selection.joins {
            let Some(reference) = by_name else { continue };
            if searched.contains(&&reference.name)
                || checks.iter().any(|check| check.path == *path && check.is_present)
            {
                continue;
            }
            searched.push(&reference.name);
            let [named, held] =
                [&reference.name, &reference.field].map(|own| format!("{} != null", json!(own)));
            if self.finds(selection, &named, query.is_thorough()).await? != Some(true)
                && self.exists(selection, &held).await? != Some(false)
            {
                return Ok(Some(invalid.clone()));
            }
        }
        Ok(None)
    }

    /// Some documents of the collection or partition, with only their ids. A page cannot show those that a bound has left out.
    async fn sample_ids(&mut self, selection: &Selection) -> Option<Vec<Document>> {
        let mut planned =
            self.plan_one(selection.scan.collection, selection.partition.as_deref(), "", true)?;
        planned.page_size = SAMPLED_IDS;
        planned.select.fields = vec!["id".to_owned()];
        let found = self.page_after(&mut Run::new(&planned), None).await.ok()?;
        Some(found.documents)
    }

    async fn is_present(&mut self, selection: &Selection, check: &PathCheck) -> Result<bool, ForwardError> {
        Ok(self.probe(selection.scan.collection, selection.partition.as_deref(), check).await?.is_present)
    }

    /// Whether a document has the path of `check`. `None` if that takes too long to tell. With `is_anywhere`, another
    /// partition may have it, if the caller may read them all.
    async fn finds_path(
        &mut self,
        query: Reviewed<'_>,
        check: &PathCheck,
        is_anywhere: bool,
    ) -> Result<Option<bool>, ForwardError> {
        let (collection, partition) = (query.selection.scan.collection, query.selection.partition.as_deref());
        let info = self.map.collection_by_id(CollectionId(collection));
        let reads_all = info.is_some_and(|info| self.context.readable_ids(&info.name).is_none());
        let whole = (is_anywhere && partition.is_some() && reads_all).then_some(None);
        // A member that is null shows a write that its name is right.
        let check = PathCheck { excludes_value: query.selection.is_write, ..check.clone() };
        let mut found = None;
        for partition in std::iter::once(partition).chain(whole) {
            let Some(mut planned) = self.plan_one(collection, partition, &check.presence(), true) else {
                break;
            };
            planned.select.checks = vec![check.clone()];
            found = Box::pin(self.search(&planned, query.is_thorough())).await?;
            if found != Some(false) {
                break;
            }
        }
        Ok(found)
    }

    /// Explains the first path that the guard tests and no document has.
    async fn unknown_field(&mut self, query: Reviewed<'_>) -> Result<Option<Invalid>, ForwardError> {
        let Reviewed { selection, checks, .. } = query;
        let Some(guard) = &selection.guard else { return Ok(None) };
        for path in &guard.tested {
            if checks.iter().any(|check| check.path == *path && check.is_known()) {
                continue;
            }
            let check = PathCheck { path: path.clone(), member: "filter".to_owned(), ..PathCheck::default() };
            let widens = query.is_guarded() && guard.required.contains(path);
            let remedy = match self.finds_path(query, &check, true).await? {
                Some(true) => continue,
                None if !widens => continue,
                // An empty collection or partition has no field, but nothing to lose either.
                Some(false) if !widens && self.exists(selection, "id != null").await? != Some(true) => break,
                Some(false) => "check its spelling",
                None => {
                    "check its spelling, or if it is rare, raise the timeout so that all documents are searched"
                }
            };
            let effect = if widens { ", and the filter matches those that lack it" } else { "" };
            let detail = format!("no document was found with {path:?}{effect}; {remedy}");
            return Ok(Some(Invalid::new("filter", detail)));
        }
        Ok(None)
    }

    /// Adds to `guesses` the likely mistakes that the query is refused for if `refusing`, and else the others.
    async fn guess(
        &mut self,
        query: Reviewed<'_>,
        refusing: bool,
        guesses: &mut Vec<Invalid>,
    ) -> Result<(), ForwardError> {
        let Reviewed { selection, checks, has_matches, has_more } = query;
        let (guards_write, is_thorough) = (refusing && query.is_guarded(), refusing && query.is_thorough());
        let (collection, partition) = (selection.scan.collection, selection.partition.as_deref());
        if refusing != selection.is_lenient {
            guesses.extend(Box::pin(self.guess_join(query)).await?);
        }
        let is_refused = |check: &PathCheck| {
            if check.is_misshapen && check.member == "filter" {
                query.refuses_mismatch(&check.path, check.excludes_value)
            } else {
                query.is_strict_about(&check.path)
            }
        };
        // An update is no mistake for the fields that it changes.
        let is_due = |is_refused: bool| refusing == is_refused && (refusing || selection.guard.is_none());
        for check in checks
            .iter()
            .filter(|check| check.is_suspect() && !check.is_certain && !check.is_expression)
            .filter(|check| is_due(is_refused(check)))
            .take(if guards_write { checks.len() } else { SUSPECTS_MAX })
        {
            // Such a mistake changes too few documents, so any reason to believe the name will do.
            let is_harmless = selection.guard.is_some() && !check.excludes_value && !check.is_misshapen;
            if !self.finds_path(query, check, is_harmless).await?.unwrap_or(is_harmless) {
                guesses.push(check.invalid());
            }
        }
        let mut searches_left = if guards_write { usize::MAX } else { SEARCHES_MAX };
        for time in &selection.text_times {
            let is_own = |check: &&PathCheck| check.path == time.path && check.used() == PathUse::OneValue;
            let is_refused = if time.is_timed && time.is_lookup {
                // It asks for midnight, which may be meant.
                query.is_strict_about(&time.path)
            } else {
                query.refuses_mismatch(&time.path, !time.is_lookup)
            };
            let Some(check) = checks.iter().find(is_own).filter(|_| is_due(is_refused) && searches_left > 0)
            else {
                continue;
            };
            let is_suited = time.is_lookup && has_matches;
            let stored = if query.is_first() && check.kind.is_none() && !is_suited && time.is_unusual() {
                searches_left -= 1;
                Box::pin(self.probe(collection, partition, check)).await?.time
            } else {
                check.time.clone()
            };
            let Some(detail) = time.advice(&stored).filter(|_| !stored.is_empty()) else { continue };
            searches_left = searches_left.saturating_sub(1);
            if self.finds(selection, &time.written(), is_thorough).await? != Some(true) {
                guesses.push(Invalid::new("filter", detail));
            }
        }
        // A comparison has a doubt for each type that it may have meant, and one search ends them all.
        let mut judged: Option<(&str, bool)> = None;
        for Doubt { path, expected, written, meant, detail, is_negated, is_element } in &selection.doubts {
            let is_raised = expected.is_none_or(|expected| {
                // Later pages have no doubts, so a write cannot wait for them to show the field's type.
                let differs = |check: &PathCheck| match check.kind {
                    Some(_) => check.kind() != expected,
                    None => selection.is_write && has_more,
                };
                if *is_element || checks.iter().all(|check| check.path != *path) {
                    // Nodes report no type for elements, keys and paths with a leading dot. A plain read that has
                    // matches is not worth a search.
                    return refusing || selection.is_write || !has_matches;
                }
                checks.iter().any(|check| check.path == *path && differs(check))
            });
            if !is_raised || !is_due(query.refuses_mismatch(path, *is_negated)) || searches_left == 0 {
                continue;
            }
            searches_left -= 1;
            let is_suited = match judged {
                Some((filter, is_suited)) if filter == written.as_str() => is_suited,
                // A collection that is too large to search must not lose the refusal.
                _ => self.finds(selection, written, is_thorough).await?.unwrap_or(!refusing),
            };
            judged = Some((written.as_str(), is_suited));
            if !is_suited && self.finds(selection, meant, is_thorough).await? == Some(true) {
                guesses.push(Invalid::new("filter", detail));
                if refusing {
                    return Ok(());
                }
            }
        }
        if let Some(bound) = selection.quoted_number.as_deref().filter(|_| refusing != selection.is_lenient) {
            guesses.extend(Box::pin(self.guess_number(selection, bound)).await);
        }
        Ok(())
    }

    /// Whether a document in the collection or partition of `selection` meets `filter`. `None` if one page cannot tell.
    async fn exists(&mut self, selection: &Selection, filter: &str) -> Result<Option<bool>, ForwardError> {
        self.finds(selection, filter, false).await
    }

    /// The same, but a thorough search reads further pages while there is time.
    async fn finds(
        &mut self,
        selection: &Selection,
        filter: &str,
        is_thorough: bool,
    ) -> Result<Option<bool>, ForwardError> {
        let plan =
            |scan| self.plan_one(selection.scan.collection, selection.partition.as_deref(), filter, scan);
        let planned = plan(false).filter(|planned| planned.sort.is_none()).or_else(|| plan(true));
        let Some(mut planned) = planned else { return Ok(None) };
        planned.select.checks.clear();
        Box::pin(self.search(&planned, is_thorough)).await
    }

    /// Whether `planned` has a match, or meets a document that has the path of its check.
    async fn search(&mut self, planned: &Selection, is_thorough: bool) -> Result<Option<bool>, ForwardError> {
        let until = Instant::now() + self.time_left() / SEARCH_PART;
        let (mut run, mut after) = (Run { homes: self.homes_of_ids(planned)?, ..Run::new(planned) }, None);
        loop {
            let page = self.merge(&mut run, after, 1, false).await?;
            if page.count > 0 || run.checks.iter().any(PathCheck::is_known) {
                return Ok(Some(true));
            }
            if page.after.is_none() {
                return Ok(Some(false));
            }
            if !is_thorough || Instant::now() >= until {
                return Ok(None);
            }
            after = page.after;
        }
    }

    /// The query for one key.
    pub(super) fn plan_one(
        &self,
        collection: u32,
        partition: Option<&str>,
        filter: &str,
        scan: bool,
    ) -> Option<Selection> {
        let request = QueryRequest {
            filter: Some(filter.to_owned()),
            scan: Some(scan),
            page_size: Some(1),
            fields: Some(Vec::new()),
            strict: Some(false),
            ..QueryRequest::default()
        };
        let info = self.map.collection_by_id(CollectionId(collection))?;
        Search::new(request).ok()?.plan(self.map, info, partition).ok()
    }

    /// Checks a path that is about to be indexed against the stored documents. `None` if they suggest no mistake.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn check_path(
        &mut self,
        collection: u32,
        path: &str,
    ) -> Result<Option<PathCheck>, ForwardError> {
        // Only the checks of a filter see the documents that do not match.
        let Some(check) = PathCheck::of(path, "filter", PathUse::AnyValue) else { return Ok(None) };
        Ok(Some(self.probe(collection, None, &check).await?).filter(PathCheck::is_suspect))
    }

    /// Whether a document was found that has an array at this plain path.
    pub async fn finds_array(&mut self, collection: u32, path: &str) -> bool {
        let Some(check) = PathCheck::of(path, "filter", PathUse::Elements) else { return false };
        self.probe(collection, None, &check).await.is_ok_and(|check| check.is_present)
    }

    /// The warnings that a query would get for a rule or for the `where` of an index, as far as the documents can be
    /// read in time.
    pub async fn check_condition(&mut self, collection: u32, condition: &str) -> Vec<String> {
        let request = QueryRequest {
            filter: Some(condition.to_owned()),
            scan: Some(true),
            fields: Some(Vec::new()),
            ..QueryRequest::default()
        };
        let planned = self.map.collection_by_id(CollectionId(collection)).and_then(|info| {
            Search::new(request).ok()?.into_definition().plan(self.map, info, None).ok().map(Box::new)
        });
        let mut guesses = Vec::new();
        if let Some(selection) = planned {
            let _ = Box::pin(self.guess_about_definition(&selection, &mut guesses)).await;
        }
        let mut warnings: Vec<_> = guesses.into_iter().map(|invalid| invalid.detail).collect();
        warnings.dedup();
        warnings
    }

    async fn guess_about_definition(
        &mut self,
        selection: &Selection,
        guesses: &mut Vec<Invalid>,
    ) -> Result<(), ForwardError> {
        let mut run = Run { homes: self.homes_of_ids(selection)?, ..Run::new(selection) };
        let has_matches = !self.page_after(&mut run, None).await?.documents.is_empty();
        guesses.extend(run.checks.iter().filter(|check| check.is_certain).map(PathCheck::invalid));
        guesses.extend(selection.proven.clone());
        let query = Reviewed { selection, checks: &run.checks, has_matches, has_more: false };
        Box::pin(self.guess(query, false, guesses)).await
    }

    /// Scans for one document that has the path, as far as one page of a query may.
    async fn probe(
        &mut self,
        collection: u32,
        partition: Option<&str>,
        check: &PathCheck,
    ) -> Result<PathCheck, ForwardError> {
        let planned = self.plan_one(collection, partition, &check.presence(), true);
        let Some(mut selection) = planned else { return Ok(check.clone()) };
        selection.select.checks = vec![check.clone()];
        let mut run = Run::new(&selection);
        let found = self.page_after(&mut run, None).await?;
        let mut check = run.checks.pop().unwrap_or_else(|| check.clone());
        check.is_present |= !found.documents.is_empty();
        Ok(check)
    }
}
