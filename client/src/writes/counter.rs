//! Atomic counters: additions that the cluster computes, within optional bounds.

use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::AddRequest;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Core;
use crate::document::{Doc, Etag, Json, Written};
use crate::error::{Error, Result};
use crate::request::{call_options, conditions, named, ttl, update, write_minimal, write_options};
use crate::transport::{Action, Call, Condition, Key, WriteRule};

/// The additions to one document, as a builder collects them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counters {
    request: AddRequest,
    /// The field that bounds apply to.
    last: String,
    repeated: Option<String>,
}

impl Counters {
    pub fn new(field: &str, amount: impl Serialize) -> Self {
        let mut counters = Self::default();
        counters.push(field, amount);
        counters
    }

    pub fn push(&mut self, field: &str, amount: impl Serialize) {
        self.last = field.to_owned();
        if self.request.add.insert(field.to_owned(), number(amount)).is_some() {
            self.repeated = Some(field.to_owned());
        }
    }

    pub fn at_least(&mut self, bound: impl Serialize) {
        self.request.at_least.insert(self.last.clone(), number(bound));
    }

    pub fn at_most(&mut self, bound: impl Serialize) {
        self.request.at_most.insert(self.last.clone(), number(bound));
    }

    pub fn request(self, call: &Call) -> Result<AddRequest> {
        match self.repeated {
            Some(field) => Err(Error::refused(
                &call.operation,
                ProblemType::BadRequest,
                format!("{field:?} is listed twice"),
            )),
            None => Ok(self.request),
        }
    }
}

/// A value that cannot be serialized becomes null, which is refused like any other non-number.
fn number(value: impl Serialize) -> Json {
    serde_json::value::to_raw_value(&value).unwrap_or_default()
}

/// Options that follow an `add`.
macro_rules! counter_options {
    () => {
        /// Adds to another field of the same document. All fields change, or none.
        pub fn and_add(self, field: &str, amount: impl Serialize) -> Self {
            self.counters("and_add", |counters| counters.push(field, amount))
        }

        /// Fails with [`Error::OutOfBounds`] if the field named last would end up below `bound`.
        pub fn at_least(self, bound: impl Serialize) -> Self {
            self.counters("at_least", |counters| counters.at_least(bound))
        }

        /// Fails with [`Error::OutOfBounds`] if the field named last would end up above `bound`.
        pub fn at_most(self, bound: impl Serialize) -> Self {
            self.counters("at_most", |counters| counters.at_most(bound))
        }
    };
}

pub(crate) use counter_options;

/// Adds to numbers in a document and returns the updated document: `products.add("p1", "stock", -1).at_least(0)`.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct Add<T> {
    core: Core,
    call: Call,
    key: Key,
    counters: Counters,
    rule: WriteRule,
    kind: PhantomData<fn() -> T>,
}

impl<T> Add<T> {
    pub(crate) fn new(core: Core, key: Key, counters: Counters) -> Self {
        let call = core.write(named("add to", &key));
        Self { core, call, key, counters, rule: WriteRule::default(), kind: PhantomData }
    }

    call_options!();
    write_options!();
    conditions!();
    ttl!();
    counter_options!();

    /// Like [`Patch::returning_nothing`](crate::Patch::returning_nothing).
    ///
    /// # Errors
    /// When the write is refused, fails or times out.
    pub async fn returning_nothing(self) -> Result<Written> {
        let action = Action::Add(self.counters.request(&self.call)?);
        write_minimal(&self.core, &self.call, self.key, &action, self.rule).await
    }

    fn counters(mut self, _option: &str, change: impl FnOnce(&mut Counters)) -> Self {
        change(&mut self.counters);
        self
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Add<T> {
    type Output = Result<Doc<T>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, key, counters, rule, .. } = self;
        Box::pin(
            async move { update(&core, &call, key, &Action::Add(counters.request(&call)?), &rule).await },
        )
    }
}
