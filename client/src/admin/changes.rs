//! The `changes` option of collections.

use borough_proto::error::Outcome;
use borough_proto::http_api::{ChangeOptions, CollectionDetails, Images};
use http::header::IF_MATCH;
use http::{HeaderValue, Method};

use super::{Admin, collection_target};
use crate::error::{Error, Result};
use crate::request::encode;
use crate::transport::rest::Outgoing;

impl Admin {
    /// Starts recording a collection's changes, or stops with `None`. Its other options stay as they are.
    ///
    /// # Errors
    /// [`Error::PreconditionFailed`] when there is no such collection; [`Error::Conflict`] when a node is too old.
    pub async fn set_changes(&self, name: &str, images: Option<Images>) -> Result<CollectionDetails> {
        let operation = format!("set the changes option of {name}");
        let body = encode(&operation, &serde_json::json!({"changes": images.map(ChangeOptions::from)}))?;
        let out = Outgoing::write(Method::PUT, collection_target(&operation, name)?).repeatable();
        let out = out.header(IF_MATCH, HeaderValue::from_static("*")).json(body);
        self.typed(operation, out, Outcome::Applied).await
    }

    /// Like [`Self::collection`], including the `changes` option.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn describe_collection(&self, name: &str) -> Result<Option<CollectionDetails>> {
        let operation = format!("get collection {name}");
        let out = Outgoing::read(Method::GET, collection_target(&operation, name)?);
        match self.typed(operation, out, Outcome::NotApplied).await {
            Err(Error::CollectionNotFound(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Like [`Self::collections`], including the `changes` option.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn describe_collections(&self) -> Result<Vec<CollectionDetails>> {
        #[derive(serde::Deserialize)]
        struct CollectionList {
            items: Vec<CollectionDetails>,
        }
        let out = Outgoing::read(Method::GET, "/admin/v1/collections".to_owned());
        Ok(self.typed::<CollectionList>("list collections".to_owned(), out, Outcome::NotApplied).await?.items)
    }
}
