//! Updates: several changes to one document in one write, without reading it first.

use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{Elements, UpdateRequest};
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::batch::ttl_text;
use crate::client::Core;
use crate::document::{Doc, Etag, Json, Written};
use crate::error::{Error, Result};
use crate::request::{call_options, conditions, named, ttl, update, write_minimal, write_options};
use crate::transport::{Action, Call, Condition, Key, WriteRule};
use crate::writes::counter::{Counters, counter_options};

/// Changes to one document, which apply together or not at all. Fields are named by paths such as `stats.views`;
/// [`path`](crate::path()) makes one of any names.
///
/// ```no_run
/// # async fn run(limits: borough_client::Collection<serde_json::Value>) -> borough_client::Result<()> {
/// use borough_client::{Edit, Error};
///
/// let minute = std::time::Duration::from_secs(60);
/// let hit = Edit::new().add("hits", 1).at_most(10).or_create_with_ttl(&serde_json::json!({}), minute);
/// match limits.update("ann", hit).await {
///     Ok(window) => println!("admitted: {}", window["hits"]),
///     Err(Error::OutOfBounds { .. }) => println!("too many requests"),
///     Err(error) => return Err(error),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Default)]
#[must_use = "pass it to an `update`"]
pub struct Edit {
    request: UpdateRequest,
    counters: Counters,
    /// The first value that could not be serialized.
    fault: Option<serde_json::Error>,
}

impl Edit {
    /// Changes nothing yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies a merge patch (RFC 7396). A second call replaces the first.
    pub fn merge<P: Serialize + ?Sized>(mut self, patch: &P) -> Self {
        self.request.merge = Some(self.json(patch));
        self
    }

    /// Replaces a field whole. Unlike in a merge patch, `null` is stored.
    pub fn set<V: Serialize + ?Sized>(mut self, field: &str, value: &V) -> Self {
        let value = self.json(value);
        self.request.set.insert(field.to_owned(), value);
        self
    }

    /// Adds to a number. A missing or null field counts as 0.
    pub fn add(self, field: &str, amount: impl Serialize) -> Self {
        self.and_add(field, amount)
    }

    counter_options!();

    fn counters(mut self, _option: &str, change: impl FnOnce(&mut Counters)) -> Self {
        change(&mut self.counters);
        self
    }

    /// Appends values to an array, which is created if it is missing.
    pub fn append(self, field: &str, values: impl IntoIterator<Item = impl Serialize>) -> Self {
        self.list(field, values, |request| &mut request.append)
    }

    /// Appends the values that the array lacks.
    pub fn add_to_set(self, field: &str, values: impl IntoIterator<Item = impl Serialize>) -> Self {
        self.list(field, values, |request| &mut request.add_to_set)
    }

    /// Removes every element that equals one of the values.
    pub fn remove(self, field: &str, values: impl IntoIterator<Item = impl Serialize>) -> Self {
        self.list(field, values, |request| &mut request.remove)
    }

    /// Fails with [`Error::PreconditionFailed`] unless the stored document matches an expression such as
    /// `state = "open"`. Quote text from users with `serde_json::to_string`.
    pub fn only_if(mut self, expression: impl Into<String>) -> Self {
        self.request.condition = Some(expression.into());
        self
    }

    /// If there is no document, applies the changes to this one instead, without testing the condition.
    pub fn or_create<D: Serialize + ?Sized>(mut self, document: &D) -> Self {
        let document = self.json(document);
        self.request.or_create.get_or_insert_default().document = Some(document);
        self
    }

    /// Like [`Self::or_create`], with a time to live that applies only to a new document.
    pub fn or_create_with_ttl<D: Serialize + ?Sized>(mut self, document: &D, ttl: Duration) -> Self {
        self.request.or_create.get_or_insert_default().ttl = Some(ttl_text(ttl));
        self.or_create(document)
    }

    fn list(
        mut self,
        field: &str,
        values: impl IntoIterator<Item = impl Serialize>,
        member: fn(&mut UpdateRequest) -> &mut Elements,
    ) -> Self {
        let values: Vec<Json> = values.into_iter().map(|value| self.json(&value)).collect();
        member(&mut self.request).entry(field.to_owned()).or_default().extend(values);
        self
    }

    fn json<V: Serialize + ?Sized>(&mut self, value: &V) -> Json {
        crate::json::to_raw_value(value).unwrap_or_else(|error| {
            self.fault.get_or_insert(error);
            Json::default()
        })
    }

    pub(crate) fn request(self, call: &Call) -> Result<UpdateRequest> {
        let Self { mut request, counters, fault } = self;
        if let Some(source) = fault {
            return Err(Error::Encode { operation: call.operation.clone(), source });
        }
        let counters = counters.request(call)?;
        if let Some(field) = counters.add.keys().find(|&field| request.add.contains_key(field)) {
            let detail = format!("{field:?} is listed twice");
            return Err(Error::refused(&call.operation, ProblemType::BadRequest, detail));
        }
        request.add.extend(counters.add);
        request.at_least.extend(counters.at_least);
        request.at_most.extend(counters.at_most);
        Ok(request)
    }
}

impl From<UpdateRequest> for Edit {
    fn from(request: UpdateRequest) -> Self {
        Self { request, ..Self::default() }
    }
}

/// Applies an [`Edit`] and returns the new document.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct Update<T> {
    core: Core,
    call: Call,
    key: Key,
    edit: Edit,
    rule: WriteRule,
    kind: PhantomData<fn() -> T>,
}

impl<T> Update<T> {
    pub(crate) fn new(core: Core, key: Key, edit: Edit) -> Self {
        let call = core.write(named("update", &key));
        Self { core, call, key, edit, rule: WriteRule::default(), kind: PhantomData }
    }

    call_options!();
    write_options!();
    conditions!();
    ttl!();

    /// Like [`Patch::returning_nothing`](crate::Patch::returning_nothing).
    ///
    /// # Errors
    /// When the write is refused, fails or times out.
    pub async fn returning_nothing(self) -> Result<Written> {
        let action = Action::Update(Box::new(self.edit.request(&self.call)?));
        write_minimal(&self.core, &self.call, self.key, &action, self.rule).await
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Update<T> {
    type Output = Result<Doc<T>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, key, edit, rule, .. } = self;
        Box::pin(async move {
            let action = Action::Update(Box::new(edit.request(&call)?));
            update(&core, &call, key, &action, &rule).await
        })
    }
}
