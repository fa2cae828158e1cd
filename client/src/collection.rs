//! Typed handles to collections.

use std::fmt;
use std::marker::PhantomData;

use borough_proto::rest::http_api::{BatchKey, Size};
use serde::Serialize;

use crate::batch::{BatchGet, BatchWrite};
use crate::client::Core;
use crate::error::Result;
use crate::events::watch::{Subject, Watch};
use crate::queries::listing::Listing;
use crate::queries::query::Query;
use crate::queries::search::Search;
use crate::request::{Create, Delete, Get, Patch, Put};
use crate::transport::{Key, ListQuery};
use crate::writes::counter::{Add, Counters};
use crate::writes::delete_all::DeleteAll;
use crate::writes::update::{Edit, Update};

/// A collection of `T`, keyed by id; made by [`Client::collection`](crate::Client::collection).
///
/// The ids `.` and `..` cannot appear in a URL; use [`Self::batch_get`] and [`Self::batch_write`] for them.
pub struct Collection<T> {
    core: Core,
    name: String,
    kind: PhantomData<fn() -> T>,
}

/// A sorted collection of `T`, keyed by id and sort; made by [`Client::sorted`](crate::Client::sorted).
/// The items of one id are stored together, in the order of their sort keys.
pub struct Sorted<T> {
    core: Core,
    name: String,
    kind: PhantomData<fn() -> T>,
}

macro_rules! handle {
    ($handle:ident) => {
        impl<T> Clone for $handle<T> {
            fn clone(&self) -> Self {
                Self::new(self.core.clone(), self.name.clone())
            }
        }

        impl<T> fmt::Debug for $handle<T> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($handle)).field(&self.name).finish()
            }
        }

        impl<T> $handle<T> {
            pub(crate) fn new(core: Core, name: String) -> Self {
                Self { core, name, kind: PhantomData }
            }

            /// The collection's name.
            pub fn name(&self) -> &str {
                &self.name
            }

            /// All documents, as a stream; pages are fetched as it is read.
            pub fn list(&self) -> Listing<T> {
                let query = ListQuery { collection: self.name.clone(), ..Default::default() };
                Listing::new(self.core.clone(), query)
            }

            /// Follows the collection's changes. This needs a router, and the collection's `changes` option.
            pub fn watch(&self) -> Watch<T> {
                Watch::new(self.core.clone(), Subject::Collection(self.name.clone()))
            }

            /// Finds or counts documents by indexed fields.
            pub fn query(&self) -> Query<T> {
                Query::new(self.core.clone(), self.name.clone(), None)
            }

            /// Finds documents by any filter, with their ETags.
            pub fn search(&self) -> Search<T> {
                Search::new(self.core.clone(), self.name.clone(), None)
            }

            /// The bytes of all documents, and the collection's `maxBytes`.
            ///
            /// # Errors
            /// When the request fails or times out.
            pub async fn size(&self) -> Result<Size> {
                let call = self.core.read(format!("get the size of {}", self.name));
                self.core.data().size(&call, &self.name, None).await
            }

            /// The bytes of the documents with this id, and the collection's `maxPartitionBytes`.
            ///
            /// # Errors
            /// When the request fails or times out.
            pub async fn partition_size(&self, id: &str) -> Result<Size> {
                let call = self.core.read(format!("get the size of {}/{id}", self.name));
                self.core.data().size(&call, &self.name, Some(id)).await
            }

            /// Deletes all documents with this id, and returns their number.
            pub fn delete_all(&self, id: impl Into<String>) -> DeleteAll {
                DeleteAll::new(self.core.clone(), Some(self.name.clone()), id.into())
            }

            /// Up to 100 writes in one request, each with a status of its own.
            pub fn batch_write(&self) -> BatchWrite<T> {
                BatchWrite::new(self.core.clone(), self.name.clone())
            }
        }
    };
}

handle!(Collection);
handle!(Sorted);

impl<T> Collection<T> {
    fn key(&self, id: impl Into<String>) -> Key {
        Key { collection: self.name.clone(), id: id.into(), sort: None }
    }

    /// Reads a document; `None` when there is none.
    pub fn get(&self, id: impl Into<String>) -> Get<T> {
        Get::new(self.core.clone(), self.key(id))
    }

    /// Creates or replaces a document.
    pub fn put(&self, id: impl Into<String>, value: &T) -> Put
    where
        T: Serialize,
    {
        Put::new(self.core.clone(), self.key(id), value)
    }

    /// Creates a document that must not exist yet. Its id comes from [`Create::id`] or its `id` field, or is
    /// generated.
    pub fn create(&self, value: &T) -> Create
    where
        T: Serialize,
    {
        Create::new(self.core.clone(), self.name.clone(), value)
    }

    /// Changes parts of a document by a merge patch (RFC 7396): members that are `null` are removed.
    pub fn patch<P: Serialize + ?Sized>(&self, id: impl Into<String>, merge: &P) -> Patch<T> {
        Patch::new(self.core.clone(), self.key(id), merge)
    }

    /// Atomically adds to a number in an existing document. A missing or null field counts as 0.
    pub fn add(&self, id: impl Into<String>, field: &str, amount: impl Serialize) -> Add<T> {
        Add::new(self.core.clone(), self.key(id), Counters::new(field, amount))
    }

    /// Makes several changes in one write, and returns the new document.
    pub fn update(&self, id: impl Into<String>, edit: Edit) -> Update<T> {
        Update::new(self.core.clone(), self.key(id), edit)
    }

    /// Removes a document; returns whether it existed.
    pub fn delete(&self, id: impl Into<String>) -> Delete {
        Delete::new(self.core.clone(), self.key(id))
    }

    /// Up to 100 documents in one request, in the order of `ids`.
    pub fn batch_get<I: Into<String>>(&self, ids: impl IntoIterator<Item = I>) -> BatchGet<T> {
        let keys = ids.into_iter().map(|id| BatchKey::Id(id.into())).collect();
        BatchGet::new(self.core.clone(), self.name.clone(), keys)
    }
}

impl<T> Sorted<T> {
    fn key(&self, id: impl Into<String>, sort: impl Into<String>) -> Key {
        Key { collection: self.name.clone(), id: id.into(), sort: Some(sort.into()) }
    }

    /// Reads an item; `None` when there is none.
    pub fn get(&self, id: impl Into<String>, sort: impl Into<String>) -> Get<T> {
        Get::new(self.core.clone(), self.key(id, sort))
    }

    /// Creates or replaces an item.
    pub fn put(&self, id: impl Into<String>, sort: impl Into<String>, value: &T) -> Put
    where
        T: Serialize,
    {
        Put::new(self.core.clone(), self.key(id, sort), value)
    }

    /// Changes parts of an item by a merge patch (RFC 7396): members that are `null` are removed.
    pub fn patch<P: Serialize + ?Sized>(
        &self,
        id: impl Into<String>,
        sort: impl Into<String>,
        merge: &P,
    ) -> Patch<T> {
        Patch::new(self.core.clone(), self.key(id, sort), merge)
    }

    /// Like [`Collection::add`].
    pub fn add(
        &self,
        id: impl Into<String>,
        sort: impl Into<String>,
        field: &str,
        amount: impl Serialize,
    ) -> Add<T> {
        Add::new(self.core.clone(), self.key(id, sort), Counters::new(field, amount))
    }

    /// Finds items of one partition through an index with partition scope.
    pub fn query_partition(&self, id: impl Into<String>) -> Query<T> {
        Query::new(self.core.clone(), self.name.clone(), Some(id.into()))
    }

    /// Finds items of one partition by any filter. It needs no index.
    pub fn search_partition(&self, id: impl Into<String>) -> Search<T> {
        Search::new(self.core.clone(), self.name.clone(), Some(id.into()))
    }

    /// Like [`Collection::update`].
    pub fn update(&self, id: impl Into<String>, sort: impl Into<String>, edit: Edit) -> Update<T> {
        Update::new(self.core.clone(), self.key(id, sort), edit)
    }

    /// Removes an item; returns whether it existed.
    pub fn delete(&self, id: impl Into<String>, sort: impl Into<String>) -> Delete {
        Delete::new(self.core.clone(), self.key(id, sort))
    }

    /// The items of one id in the order of their sort keys:
    /// `posts.partition("ann").range("2026-01".."2026-02").reverse().stream()`.
    pub fn partition(&self, id: impl Into<String>) -> Listing<T> {
        let query =
            ListQuery { collection: self.name.clone(), partition: Some(id.into()), ..Default::default() };
        Listing::new(self.core.clone(), query)
    }

    /// Up to 100 items in one request, in the order of `keys`.
    pub fn batch_get<I, S>(&self, keys: impl IntoIterator<Item = (I, S)>) -> BatchGet<T>
    where
        I: Into<String>,
        S: Into<String>,
    {
        let sorted = |(id, sort): (I, S)| BatchKey::Sorted { id: id.into(), sort: sort.into() };
        BatchGet::new(self.core.clone(), self.name.clone(), keys.into_iter().map(sorted).collect())
    }
}
