//! Creating, listing and deleting indexes.

use std::time::Duration;

use borough_proto::cluster::format::Feature;
use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::{
    DefinitionBatch, DefinitionResults, Folding, Index, IndexDefinition, IndexList,
};
use http::Method;

use crate::admin::violations::{Build, Definition};
use crate::admin::{Admin, collection_target};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::transport::rest::{Outgoing, segment};

pub(crate) const POLL_EVERY: Duration = Duration::from_millis(200);

impl Admin {
    /// Creates an index unless it exists. For a unique index, it [waits](Self::wait_for_index) until that holds.
    /// Any other is built in the background.
    ///
    /// # Errors
    /// Those of [`Self::start_index`] and [`Self::wait_for_index`].
    pub async fn put_index(
        &self,
        collection: &str,
        name: &str,
        definition: &IndexDefinition,
    ) -> Result<Index> {
        let mut index = self.start_index(collection, name, definition).await?;
        if index.unique && !index.is_ready() {
            self.wait_for_index(collection, name).await?;
            "ready".clone_into(&mut index.state);
        }
        Ok(index)
    }

    /// Creates an index unless it exists, and leaves its build to [`Index::operation`]. A unique index may accept
    /// duplicates until it is ready. On an empty collection, the call normally returns it ready.
    ///
    /// # Errors
    /// [`Error::Conflict`] when the name has another definition, or the data format lacks its options.
    pub async fn start_index(
        &self,
        collection: &str,
        name: &str,
        definition: &IndexDefinition,
    ) -> Result<Index> {
        let (operation, target) = index_target("put", collection, name)?;
        let mut definition = definition.clone();
        // An earlier format has no other folding, and its routers may not know the member.
        if definition.folding == Some(Folding::Ascii)
            && self.whoami().await?.data_format.is_some_and(|format| !Feature::UnicodeFolding.is_in(format))
        {
            definition.folding = None;
        }
        self.change(&operation, Method::PUT, target, &definition).await
    }

    /// Makes the first changes of `batch`, at least one, in one change of the catalog. It needs data format 8.
    ///
    /// # Errors
    /// The refusal of the first change, or when the request fails or times out.
    pub async fn change_definitions(&self, batch: &DefinitionBatch) -> Result<DefinitionResults> {
        let target = "/admin/v1/definitions:batchChange".to_owned();
        self.change("change definitions", Method::POST, target, batch).await
    }

    /// An index and its state.
    ///
    /// # Errors
    /// [`Error::NotFound`], or when the request fails or times out.
    pub async fn index(&self, collection: &str, name: &str) -> Result<Index> {
        let (operation, target) = index_target("get", collection, name)?;
        self.typed(operation, Outgoing::read(Method::GET, target), Outcome::NotApplied).await
    }

    /// Waits until the index serves queries. There is no overall timeout.
    ///
    /// # Errors
    /// [`Error::Violated`] when documents do not fit the index; [`Error::NotFound`] when the build is cancelled.
    pub async fn wait_for_index(&self, collection: &str, name: &str) -> Result<()> {
        let mut build = Build::new(collection, name);
        loop {
            let index = self.index(collection, name).await?;
            if index.is_ready() {
                return Ok(());
            }
            Box::pin(build.check(self, &index.operation, Definition::Index(index.definition()))).await?;
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// The indexes of a collection, oldest first.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn indexes(&self, collection: &str) -> Result<Vec<Index>> {
        let operation = format!("list indexes of {collection}");
        let out = Outgoing::read(Method::GET, collection_target(&operation, collection)? + "/indexes");
        Ok(self.typed::<IndexList>(operation, out, Outcome::NotApplied).await?.items)
    }

    /// Deletes an index. Returns whether it existed.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn delete_index(&self, collection: &str, name: &str) -> Result<bool> {
        let (operation, target) = index_target("delete", collection, name)?;
        self.delete(operation, target).await
    }
}

/// The call's name for errors, and its path.
fn index_target(verb: &str, collection: &str, name: &str) -> Result<(String, String)> {
    let operation = format!("{verb} index {name} of {collection}");
    let target =
        format!("{}/indexes/{}", collection_target(&operation, collection)?, segment(&operation, name)?);
    Ok((operation, target))
}
