//! Changing single options of collections.

use std::collections::BTreeMap;

use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{ChangeOptions, Collection, CollectionPatch, Images};
use http::header::IF_MATCH;
use http::{HeaderValue, Method};

use super::{Admin, collection_target};
use crate::error::{Error, Result};
use crate::request::encode;
use crate::transport::rest::Outgoing;

impl Admin {
    /// Like [`Self::put_collection`], but can also set `changes`, the quotas and the rules in the same request.
    ///
    /// # Errors
    /// As for [`Self::put_collection`].
    pub async fn put_collection_with(&self, name: &str, options: &CollectionPatch) -> Result<Collection> {
        let operation = format!("put collection {name}");
        self.change(&operation, Method::PUT, collection_target(&operation, name)?, options).await
    }

    /// Changes the options that `patch` has, and keeps the others.
    ///
    /// # Errors
    /// [`Error::CollectionNotFound`]; [`Error::Conflict`] when the sort key differs, or a subscription needs
    /// the changes.
    pub async fn patch_collection(&self, name: &str, patch: &CollectionPatch) -> Result<Collection> {
        let result = self.send_patch(name, patch).await;
        let kind = result.as_ref().err().and_then(Error::problem).and_then(|problem| problem.problem_type());
        if patch.rule_changes.is_empty() || kind != Some(ProblemType::MalformedJson) {
            return result;
        }
        // A router of release 0.7 can only replace all rules.
        let Some(current) = self.collection(name).await? else { return result };
        let mut whole = patch.clone();
        whole.resolve_rules(current.rules);
        whole.rule_changes.clear();
        self.send_patch(name, &whole).await
    }

    async fn send_patch(&self, name: &str, patch: &CollectionPatch) -> Result<Collection> {
        let operation = format!("patch collection {name}");
        self.change(&operation, Method::PATCH, collection_target(&operation, name)?, patch).await
    }

    /// Starts recording a collection's changes, or stops with `None`. Its other options stay as they are.
    ///
    /// # Errors
    /// [`Error::PreconditionFailed`] when there is no such collection.
    pub async fn set_changes(&self, name: &str, images: Option<Images>) -> Result<Collection> {
        self.set_option(name, "changes", serde_json::json!(images.map(ChangeOptions::from))).await
    }

    /// Sets the quota of a whole collection, or removes it with `None`. Its other options stay as they are.
    ///
    /// # Errors
    /// As for [`Self::set_changes`].
    pub async fn set_max_bytes(&self, name: &str, bytes: Option<u64>) -> Result<Collection> {
        self.set_option(name, "maxBytes", bytes.into()).await
    }

    /// The same for the quota of each of its partitions.
    ///
    /// # Errors
    /// As for [`Self::set_changes`].
    pub async fn set_max_partition_bytes(&self, name: &str, bytes: Option<u64>) -> Result<Collection> {
        self.set_option(name, "maxPartitionBytes", bytes.into()).await
    }

    /// Replaces a collection's rules: conditions, by name, on the document that a write would store. Stored documents
    /// are not checked, and the other options stay as they are.
    ///
    /// # Errors
    /// As for [`Self::set_changes`]; [`Error::Invalid`] for a name or a condition that is wrong.
    pub async fn set_rules(&self, name: &str, rules: &BTreeMap<String, String>) -> Result<Collection> {
        self.set_option(name, "rules", serde_json::json!(rules)).await
    }

    /// Sets the rules that have a condition, and removes those with `None`. It keeps all others, even if another caller
    /// changes them meanwhile.
    ///
    /// # Errors
    /// As for [`Self::patch_collection`]; [`Error::Invalid`] for a name or a condition that is wrong.
    pub async fn change_rules(
        &self,
        name: &str,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<Collection> {
        let mut patch = CollectionPatch::default();
        patch.rule_changes = changes;
        self.patch_collection(name, &patch).await
    }

    async fn set_option(&self, name: &str, option: &str, value: serde_json::Value) -> Result<Collection> {
        let operation = format!("set the {option} option of {name}");
        let body = encode(&operation, &serde_json::json!({option: value}))?;
        let out = Outgoing::write(Method::PUT, collection_target(&operation, name)?).repeatable();
        let out = out.header(IF_MATCH, HeaderValue::from_static("*")).json(body);
        self.typed(operation, out, Outcome::Applied).await
    }
}
