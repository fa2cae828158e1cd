//! The documents of one id in all collections: their transactions and their changes.

use crate::client::Core;
use crate::document::Json;
use crate::events::watch::{Subject, Watch};
use crate::writes::delete_all::DeleteAll;
use crate::writes::transaction::{Transact, operation_on};

/// The documents that share an id; created by [`Client::partition`](crate::Client::partition).
#[derive(Debug, Clone)]
pub struct Partition {
    core: Core,
    id: String,
}

impl Partition {
    pub(crate) fn new(core: Core, id: String) -> Self {
        Self { core, id }
    }

    /// Follows this id's changes in all readable collections that record them. This needs a router.
    pub fn watch(&self) -> Watch<Json> {
        Watch::new(self.core.clone(), Subject::Partition(self.id.clone()))
    }

    /// Deletes this id's documents in every collection, and returns their number.
    pub fn delete_all(&self) -> DeleteAll {
        DeleteAll::new(self.core.clone(), None, self.id.clone())
    }

    /// Changes several documents of this id at once:
    ///
    /// ```no_run
    /// # async fn run(client: borough_client::Client, ann: serde_json::Value, post: serde_json::Value)
    /// # -> Result<(), borough_client::Error> {
    /// client
    ///     .partition("ann")
    ///     .transact()
    ///     .put(("posts", "2026-01-02"), &post).if_absent()
    ///     .patch("users", &serde_json::json!({"posts": 7})).if_match("\"1f\"")
    ///     .commit()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn transact(&self) -> Transact {
        Transact::new(self.core.clone(), Some(self.id.clone()), |Target { collection, sort }| {
            operation_on(collection, None, sort)
        })
    }
}

/// Names a document within a partition: a collection, or a sorted collection and a sort key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Target {
    collection: String,
    sort: Option<String>,
}

impl From<&str> for Target {
    fn from(collection: &str) -> Self {
        Self { collection: collection.to_owned(), sort: None }
    }
}

impl From<String> for Target {
    fn from(collection: String) -> Self {
        Self { collection, sort: None }
    }
}

impl<C: Into<String>, S: Into<String>> From<(C, S)> for Target {
    fn from((collection, sort): (C, S)) -> Self {
        Self { collection: collection.into(), sort: Some(sort.into()) }
    }
}
