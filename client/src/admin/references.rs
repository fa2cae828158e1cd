//! Creating, listing and deleting references.

use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::{Reference, ReferenceDefinition, ReferenceList};
use http::Method;

use crate::admin::indexes::POLL_EVERY;
use crate::admin::violations::{Build, Definition};
use crate::admin::{Admin, collection_target};
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::transport::rest::{Outgoing, segment};

impl Admin {
    /// Creates a reference unless it exists, or changes the action of an enforced one. With `on_delete`, it
    /// [waits](Self::wait_for_reference) until that holds, unless the definition accepts
    /// [older orphans](ReferenceDefinition::enforce_at_once()).
    ///
    /// # Errors
    /// Those of [`Self::start_reference`] and [`Self::wait_for_reference`].
    pub async fn create_reference(
        &self,
        collection: &str,
        name: &str,
        definition: &ReferenceDefinition,
    ) -> Result<Reference> {
        let mut reference = self.start_reference(collection, name, definition).await?;
        if reference.is_checking() && !definition.accepts_orphans() {
            self.wait_for_reference(collection, name).await?;
            "enforced".clone_into(&mut reference.state);
            reference.enforce_at_once = false;
        }
        Ok(reference)
    }

    /// Like [`Self::create_reference`], but leaves the check of the existing documents to [`Reference::operation`].
    ///
    /// # Errors
    /// [`Error::Invalid`] when it cannot be enforced; [`Error::Conflict`] when the name has another definition.
    pub async fn start_reference(
        &self,
        collection: &str,
        name: &str,
        definition: &ReferenceDefinition,
    ) -> Result<Reference> {
        let (operation, target) = reference_target("create", collection, name)?;
        self.change(&operation, Method::PUT, target, definition).await
    }

    /// A reference and its state.
    ///
    /// # Errors
    /// [`Error::NotFound`], or when the request fails or times out.
    pub async fn reference(&self, collection: &str, name: &str) -> Result<Reference> {
        let (operation, target) = reference_target("get", collection, name)?;
        self.typed(operation, Outgoing::read(Method::GET, target), Outcome::NotApplied).await
    }

    /// Waits until the existing documents have been checked. There is no overall timeout.
    ///
    /// # Errors
    /// [`Error::Violated`] when there are orphans; [`Error::NotFound`] when the check is cancelled.
    pub async fn wait_for_reference(&self, collection: &str, name: &str) -> Result<()> {
        let mut build = Build::new(collection, name);
        loop {
            let reference = self.reference(collection, name).await?;
            if !reference.is_checking() {
                return Ok(());
            }
            let operation = reference.operation.as_deref().unwrap_or_default();
            Box::pin(build.check(self, operation, Definition::Reference(reference.definition()))).await?;
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// The references that a collection declares, oldest first.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn references(&self, collection: &str) -> Result<Vec<Reference>> {
        let operation = format!("list references of {collection}");
        let out = Outgoing::read(Method::GET, collection_target(&operation, collection)? + "/references");
        Ok(self.typed::<ReferenceList>(operation, out, Outcome::NotApplied).await?.items)
    }

    /// Deletes a reference. Returns whether it existed.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn delete_reference(&self, collection: &str, name: &str) -> Result<bool> {
        let (operation, target) = reference_target("delete", collection, name)?;
        self.delete(operation, target).await
    }
}

/// The call's name for errors, and its path.
fn reference_target(verb: &str, collection: &str, name: &str) -> Result<(String, String)> {
    let operation = format!("{verb} reference {name} of {collection}");
    let target =
        format!("{}/references/{}", collection_target(&operation, collection)?, segment(&operation, name)?);
    Ok((operation, target))
}
