//! Chooses how a query reads its matches, within one collection or one partition.
//!
//! A plan must find the filter's matches, in the order of `orderBy`, and read as little else as it can. The first of
//! these that applies is taken:
//!
//! 1. **A word index**, if it covers a word search in the filter: see `words.rs`.
//! 2. **A ready index that has the order.** An index on `status, total` serves `status = "open"` ordered by `total`.
//! 3. **The documents in the order of their keys**, if no other order is wanted, and the query has no filter, names a
//!    partition or asks for a scan. The rows of a reference or a word index may spare most of them: see `shortcut.rs`.
//! 4. **A sort in the nodes**, of the matches from any source in `scope.rs`. With only an index on `status`, the query
//!    above reads the open documents, and sorts them by `total`.
//!
//! Otherwise the query is refused with the index that it needs. An older index may lack documents: see `omission.rs`.
//!
//! Every page is planned anew, and an index may have become ready since the last one. A position in one plan means
//! nothing in another, so the page token names what the first page has read, and later pages keep to that.

use borough_proto::ClusterMap;
use borough_proto::rest::error::Problem;
use borough_proto::wire::{self, IndexState};

use super::fit::Fit;
use super::scope::{Access, Scope};
use super::terms::Terms;
use super::{BY_KEY, Omission, SORTED, Search, Selection, advice, bad, bad_token, decode};

/// The order of the documents' keys, or its reverse.
#[derive(Clone, Copy)]
pub(super) struct KeyOrder {
    pub reverse: bool,
}

/// What the steps of planning one page share.
struct Planner<'a> {
    /// The search as it was written. The one in `scope` may compare some strings as times.
    search: &'a Search,
    scope: Scope<'a>,
    terms: Terms<'a>,
    /// The page token, which the first page lacks.
    token: Option<&'a str>,
    /// What the token continues: the id of an index, [`BY_KEY`] or [`SORTED`].
    continued: Option<u32>,
    /// Set if `orderBy` asks for a partition in the order of its sort keys.
    sort_key_order: Option<KeyOrder>,
}

impl Search {
    pub(super) fn plan_in(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<Selection, Problem> {
        if partition.is_none() {
            self.forbid_range(collection)?;
        }
        let timed = self.with_times(map, collection).map_err(bad)?;
        let scope = Scope::new(timed.as_ref().unwrap_or(self), map, collection, partition);
        self.check_definitions(&scope)?;
        let terms = Terms::new(scope.search.filter.as_ref(), &self.order);
        let token = self.request.page_token.as_deref();
        let continued = token.and_then(decode).map(|decoded| decoded.index);
        let sort_key_order = self.sort_key_order(&scope);
        let planner = Planner { search: self, scope, terms, token, continued, sort_key_order };
        planner.plan()
    }

    fn sort_key_order(&self, scope: &Scope<'_>) -> Option<KeyOrder> {
        let [key] = self.order.as_slice() else { return None };
        if scope.partition.is_none() || key.path != "sort" {
            return None;
        }
        // Keys are ordered as text, which is not always the order of times.
        (!scope.sort_key("sort").as_time).then_some(KeyOrder { reverse: key.descending })
    }
}

impl<'a> Planner<'a> {
    fn plan(&self) -> Result<Selection, Problem> {
        let best = self.best_index();
        let by_key = self.order_without_index();
        let by_words =
            self.search.plan_by_words(&self.scope, &self.terms, best.as_ref(), by_key, self.continued);
        if let Some(mut selection) = by_words {
            self.resume(&mut selection)?;
            return Ok(selection);
        }
        let mut selection = match best {
            Some(fit) if is_ready(&fit) => self.read_index(fit),
            building => {
                let found = by_key.map(|order| self.read_by_key(order)).or_else(|| self.read_and_sort());
                // A later page may continue the fallback of the first, which can read a whole partition.
                let may_scan = !self.search.is_in_url || self.token.is_some();
                found.filter(|found| may_scan || found.is_narrowed()).ok_or_else(|| self.refusal(building))?
            }
        };

        let sorts_many = selection.sorts() && selection.ids.is_none() && !self.search.has_range();
        if selection.scans() || sorts_many {
            advice::advise(&self.scope, &self.terms, &mut selection);
        }
        self.resume(&mut selection)?;
        let accepts_any_order = self.search.request.any_order && self.search.order.is_empty();
        if accepts_any_order && selection.skip == 0 && !selection.total_size {
            selection = selection.in_turns();
        }
        self.search.add_checks(&self.scope, &mut selection);

        if self.token.is_none() {
            selection.omission = self.omission(&selection);
            if let Some(mut fallback) = self.fallback(&selection, by_key) {
                self.search.add_checks(&self.scope, &mut fallback);
                selection.sorted_instead = Some(Box::new(fallback));
            }
        }
        Ok(selection)
    }

    /// The best index that has the order, even if that index is not ready.
    fn best_index(&self) -> Option<Fit<'a>> {
        if self.search.reads_by_key() || self.continues_without_index() {
            return None;
        }
        let mut best = self.search.best(&self.scope, &self.terms, self.continued);
        if let Some(order) = self.sort_key_order
            && !self.terms.bounds_sort_by_number()
        {
            // An index on `sort` comes first, because programs create one for the order of the stored field.
            // A token that release 0.7 gave to a single range names no index.
            let continued = self.continued.filter(|&id| self.scope.map.index(id).is_some());
            best = best.filter(|fit| is_ready(fit) && continued.is_none_or(|id| id == fit.index.id));
            if best.is_none() && !self.scope.sort_key("sort").ignore_case {
                best = self.scope.in_key_order(self.continued, order.reverse);
            }
        }
        best.filter(|fit| !self.scope.is_misordered_by(fit.index))
    }

    /// The order in which reading by key serves the query. `None` if it does not.
    fn order_without_index(&self) -> Option<KeyOrder> {
        let search = self.search;
        if search.order.is_empty() {
            let may_scan = search.reads_by_key() || self.scope.partition.is_some() || search.filter.is_none();
            return may_scan.then_some(KeyOrder { reverse: false });
        }
        if self.continues_sort_of_all() {
            return None;
        }
        self.sort_key_order.filter(|_| !self.terms.bounds_sort_by_number() || self.continued == Some(BY_KEY))
    }

    fn continues_without_index(&self) -> bool {
        matches!(self.continued, Some(BY_KEY | SORTED))
    }

    /// Whether the first page has sorted all documents, as it does if its index lacks some.
    fn continues_sort_of_all(&self) -> bool {
        self.search.filter.is_none() && self.continued == Some(SORTED)
    }

    fn read_index(&self, fit: Fit<'a>) -> Selection {
        // One document has no order and no second page, so reading it by key changes only the cost.
        if let Some(ids) = self.scope.ids(&self.terms)
            && ids.len() <= 1
            && self.token.is_none()
        {
            return self.scope.selection(Access::Ids(ids));
        }
        let needs_sort = self.scope.misorders_ids(&self.terms, fit.index);
        let selection = self.scope.selection(Access::Index(Box::new(fit)));
        if needs_sort { self.scope.sorted(selection) } else { selection }
    }

    /// Reads the ids that the filter lists, or else all documents.
    fn read_by_key(&self, order: KeyOrder) -> Selection {
        let access = match self.scope.ids(&self.terms) {
            Some(ids) => Access::Ids(ids),
            None => Access::Scan { reverse: order.reverse },
        };
        self.scope.selection(access)
    }

    fn read_all(&self) -> Selection {
        self.scope.selection(Access::Scan { reverse: false })
    }

    /// `None` if nothing finds the matches, or the query must not be sorted.
    fn read_and_sort(&self) -> Option<Selection> {
        // A misspelled order such as `-created` would leave the documents unsorted.
        if advice::order_hint(&self.scope, &self.terms).is_some() {
            return None;
        }
        let found = match self.scope.unordered() {
            Some(found) => found,
            None if self.continues_sort_of_all() => self.read_all(),
            None if self.search.filter.is_none() => return None,
            None => {
                // An index that has another order of the same fields can still provide the matches.
                let fit = self.search.best(&self.scope, &self.terms, None).filter(is_ready)?;
                self.scope.selection(Access::Index(Box::new(fit)))
            }
        };
        let is_in_order =
            found.ids.is_some() && self.search.order.is_empty() && self.continued != Some(SORTED);
        Some(if is_in_order { found } else { self.scope.sorted(found) })
    }

    /// Why there is no plan. `building` is an index that will serve the query once it is ready.
    fn refusal(&self, building: Option<Fit<'a>>) -> Problem {
        match building {
            Some(fit) => {
                assert!(!is_ready(&fit), "the ready index {} was passed over", fit.index.id);
                advice::building(fit.index)
            }
            None if self.continues_without_index() => bad_token(),
            None => advice::no_index(&self.scope, &self.terms),
        }
    }

    fn resume(&self, selection: &mut Selection) -> Result<(), Problem> {
        self.token.map_or(Ok(()), |token| selection.resume(token))
    }

    /// The documents that a query without a filter misses, because its index has no rows for them.
    fn omission(&self, selection: &Selection) -> Option<Omission> {
        if self.search.filter.is_some() {
            return None;
        }
        Omission::of(self.scope.collection, selection.index.as_ref()?)
    }

    /// Another plan for the first page, in case `selection` leaves out documents or costs too much.
    fn fallback(&self, selection: &Selection, by_key: Option<KeyOrder>) -> Option<Selection> {
        if selection.omission.is_some() {
            let mut sorted = self.scope.sorted(self.read_all());
            advice::advise(&self.scope, &self.terms, &mut sorted);
            return Some(sorted);
        }
        // Too many items to sort still come in the order of their keys.
        if let Some(KeyOrder { reverse }) = self.sort_key_order
            && selection.sorts()
        {
            return Some(self.scope.selection(Access::Scan { reverse }));
        }
        // A sort may read more rows than `skip` or `totalSize` may read in an index.
        let sort_may_help = selection.skip > 0 || selection.total_size;
        let is_ordered_by_index = selection.index.is_some() && selection.sort.is_none() && by_key.is_none();
        if !sort_may_help || !is_ordered_by_index {
            return None;
        }
        // Outside a partition, the query works without this index only if something else finds its matches.
        let found = self.scope.unordered()?;
        let works_without_index = self.scope.partition.is_some() || found.scan.index != selection.scan.index;
        works_without_index.then(|| self.scope.sorted(found))
    }
}

fn is_ready(fit: &Fit<'_>) -> bool {
    fit.index.state() == IndexState::Ready
}
