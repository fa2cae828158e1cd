//! Decides on the paths that a query's nodes have found suspect, and on its doubtful comparisons.
//!
//! A page may hold only documents that lack a field, so the collection is searched before a name is called a mistake.

use super::super::{ForwardError, ReadContext, Reader};
use super::Run;
use crate::CollectionId;
use crate::error::ProblemType;
use crate::http_api::QueryRequest;
use crate::index::Invalid;
use crate::index::search::{Doubt, Search, Selection};
use crate::problem::FullProblem;
use crate::wire::{PathCheck, PathUse};

impl<C: ReadContext> Reader<'_, C> {
    /// The refusal for the first of `checks` that has found a mistake.
    pub(in crate::exchange::reader) async fn mistake(
        &mut self,
        selection: &Selection,
        checks: &[PathCheck],
    ) -> Result<Option<FullProblem>, ForwardError> {
        let (collection, partition) = (selection.scan.collection, selection.partition.as_deref());
        for check in checks.iter().filter(|check| check.is_suspect()) {
            if check.is_certain || !Box::pin(self.probe(collection, partition, check)).await?.is_present {
                return Ok(Some(FullProblem::invalid(ProblemType::BadParameter, check.invalid())));
            }
        }
        for Doubt { expected, written, meant, detail } in &selection.doubts {
            let is_raised = expected.as_ref().is_none_or(|(path, kind)| {
                checks
                    .iter()
                    .any(|check| check.path == *path && check.kind.is_some() && check.kind() != *kind)
            });
            if !is_raised {
                continue;
            }
            if let Some(written) = written
                && Box::pin(self.exists(selection, written)).await? != Some(false)
            {
                continue;
            }
            if Box::pin(self.exists(selection, meant)).await? == Some(true) {
                return Ok(Some(FullProblem::invalid(
                    ProblemType::BadParameter,
                    Invalid::new("filter", detail),
                )));
            }
        }
        Ok(None)
    }

    /// Whether a document in the collection or partition of `selection` meets `filter`. `None` if one page cannot tell.
    async fn exists(&mut self, selection: &Selection, filter: &str) -> Result<Option<bool>, ForwardError> {
        let plan =
            |scan| self.plan_one(selection.scan.collection, selection.partition.as_deref(), filter, scan);
        let planned = plan(false).filter(|planned| planned.sort.is_none()).or_else(|| plan(true));
        // The query itself may run on older nodes than this one can.
        let Some(planned) = planned.filter(|planned| self.check_nodes(planned.format).is_ok()) else {
            return Ok(None);
        };
        let found = self.page_after(&mut Run::new(&planned), None).await?;
        let exists = !found.documents.is_empty();
        Ok((exists || found.next_page_token.is_none()).then_some(exists))
    }

    /// The query for one key.
    fn plan_one(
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
            ..QueryRequest::default()
        };
        let info = self.map.collection_by_id(CollectionId(collection))?;
        Search::new(request).ok()?.plan(self.map, info, partition).ok()
    }

    /// Checks a path that is about to be indexed against the stored documents. `None` if they suggest no mistake.
    ///
    /// # Errors
    /// The first error of a shard.
    #[doc(hidden)]
    pub async fn check_path(
        &mut self,
        collection: u32,
        path: &str,
    ) -> Result<Option<PathCheck>, ForwardError> {
        // Only the checks of a filter see the documents that do not match.
        let Some(check) = PathCheck::of(path, "filter", PathUse::AnyValue) else { return Ok(None) };
        Ok(Some(self.probe(collection, None, &check).await?).filter(PathCheck::is_suspect))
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
