//! Loads the targets of references with their documents, and gives them types.

use std::collections::BTreeMap;

use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{Expand, ReadKey};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::batch::read_item;
use crate::client::Core;
use crate::document::{Doc, Json};
use crate::error::{Error, Result};
use crate::queries::search::Search;
use crate::transport::{Call, Key};

impl<T> Search<T> {
    /// Also loads the targets of a reference, for [`Doc::expanded`]. They count towards the size of a page.
    ///
    /// ```no_run
    /// # async fn run(comments: borough_client::Sorted<serde_json::Value>) -> borough_client::Result<()> {
    /// use borough_client::Expand;
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Author {
    ///     name: String,
    /// }
    ///
    /// let search = comments.search_partition("acme").expand("author", Expand::only(["name"]));
    /// for comment in search.page().await?.items {
    ///     if let Some(author) = comment.expanded::<Author>("author")? {
    ///         println!("{}", author.name);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub fn expand(mut self, reference: impl Into<String>, targets: Expand) -> Self {
        self.request.expand.get_or_insert_default().insert(reference.into(), targets);
        self
    }
}

impl<T> Doc<T> {
    /// The target of a reference that the read has expanded. `None` if the field is null or missing, or if the target is
    /// missing or outside the caller's ids. For an array, `U` is a `Vec` of `Option`s in the order of the elements.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the read has not expanded that reference, and [`Error::Decode`] if it is not a `U`.
    pub fn expanded<U: DeserializeOwned>(&self, reference: &str) -> Result<Option<U>> {
        let operation = || format!("expand {reference}");
        let decode =
            |source: serde_json::Error| Error::decode::<U>(&operation(), Outcome::NotApplied, source);
        let all: BTreeMap<String, &RawValue> =
            serde_json::from_str(self.expanded_json().unwrap_or("{}")).map_err(decode)?;
        let Some(json) = all.get(reference) else {
            let detail = "the read has not expanded this reference";
            return Err(Error::refused(&operation(), ProblemType::BadParameter, detail));
        };
        crate::json::from_slice(json.get().as_bytes()).map_err(decode)
    }

    /// All expanded references, as the JSON object that the cluster has sent.
    pub fn expanded_json(&self) -> Option<&str> {
        self.expanded.as_deref()
    }

    pub(crate) fn with_expanded(self, expanded: Option<Json>) -> Self {
        Self { expanded: expanded.map(Box::<str>::from), ..self }
    }
}

/// A get as a batch of one key. The client's cache never serves a batch, and could not tell when a target changes.
pub(crate) async fn get<T: DeserializeOwned>(
    core: Core,
    call: Call,
    key: Key,
    expand: BTreeMap<String, Expand>,
) -> Result<Option<Doc<T>>> {
    key.check(&call.operation)?;
    if call.stored {
        let detail = "`stored` cannot be combined with `expand`";
        return Err(Error::refused(&call.operation, ProblemType::BadParameter, detail));
    }
    let mut wanted = ReadKey::new(key.collection, key.id);
    (wanted.sort, wanted.expand) = (key.sort, Some(expand));
    let reply = core.data().batch_get_keys(&call, std::slice::from_ref(&wanted)).await?;
    reply.items.into_iter().next().map_or(Ok(None), |item| read_item(&call, item))
}
