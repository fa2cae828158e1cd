//! A typed client for Borough, the sharded store for user data.
//!
//! ```no_run
//! use borough_client::Client;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct User {
//!     name: String,
//!     visits: u32,
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().router("http://127.0.0.1:8080").build()?;
//! let users = client.collection::<User>("users");
//!
//! users.put("ann", &User { name: "Ann".into(), visits: 0 }).await?;
//! if let Some(mut ann) = users.get("ann").await? {
//!     ann.visits += 1;
//!     // Compare-and-set: fails with `Error::PreconditionFailed` when somebody was faster.
//!     users.put("ann", &ann).if_match(&ann).await?;
//! }
//! # Ok(()) }
//! ```
//!
//! # Features
//!
//! - **Queries, counts and aggregates** ([`Query`], [`Search`]), and **counters** ([`Add`]).
//! - **References**, whose targets are loaded in the same request ([`Search::expand`], [`Doc::expanded`]).
//! - **Transactions** as a list of operations ([`Client::transact`]) or as a function ([`Client::transaction`]).
//! - **Updates** of fields, counters and arrays in one write, with a condition or an upsert ([`Edit`]).
//! - **Change feeds** as a stream ([`Watch`]).
//! - **Deadlines.** One deadline covers a call and its retries, and is passed on to routers and nodes.
//! - **Safe retries.** Every attempt of a write carries the same idempotency key, so it applies at most once.
//! - **Write outcomes.** [`Error::outcome`] is applied, not applied or unknown. To resolve an unknown
//!   outcome, repeat the write with [`Error::idempotency_key`].
//! - **Failover.** Calls rotate over the routers and skip unresponsive ones for a while.
//! - **Checked responses.** Another server's 404 is [`Error::NotBorough`], never a missing document.
//! - **Sessions** that read their own writes from any replica, and reads with bounded staleness.
//! - **A cache** in the client for such reads ([`ClientBuilder::cache_bytes`]).
//! - **Bearer tokens** ([`ClientBuilder::bearer_token`]) and **TLS** ([`ClientBuilder::ca_file`]).
//! - **Direct mode** (feature `direct`): the same API, sent straight to the shard leaders. It has access
//!   to all data, and authenticates with a client certificate instead of a token.

mod admin;
mod batch;
mod builder;
mod client;
mod collection;
mod document;
mod error;
mod events;
mod json;
mod partition;
mod queries;
mod request;
mod session;
mod transport;
mod writes;

pub use admin::{Admin, Violations};
pub use batch::{BatchGet, BatchGetKeys, BatchWrite, ItemKey};
pub use borough_proto::data::session::BadToken;
pub use borough_proto::health::conditions::{Condition, Severity};
pub use borough_proto::health::doctor::{Finding, Level, Report};
pub use borough_proto::rest::error::{
    Outcome, Problem, ProblemMembers, ProblemType, ProblemType as ProblemKind,
};
pub use borough_proto::rest::http_api;
pub use borough_proto::rest::http_api::Expand;
pub use borough_proto::text::secret::Secret;
pub use builder::{BuildError, ClientBuilder};
pub use client::{Client, Session};
pub use collection::{Collection, Sorted};
pub use document::{Doc, Etag, Json, Written};
pub use error::{Cause, Error, Refusal, Result};
pub use events::change::{Change, ChangeKind};
pub use events::subscription::{Job, Subscription};
pub use events::watch::Watch;
pub use partition::{Partition, Target};
pub use queries::listing::{Keyed, Listing, Page};
pub use queries::query::Query;
pub use queries::search::{Search, SearchPage};
pub use queries::syntax::{Case, Step, ValueType, path};
pub use request::{Create, Delete, Get, Patch, Put};
pub use writes::counter::Add;
pub use writes::delete_all::DeleteAll;
pub use writes::in_steps::DeleteInSteps;
pub use writes::many::WriteMany;
pub use writes::optimistic::Transaction;
pub use writes::transaction::{DocumentKey, Snapshot, Transact};
pub use writes::update::{Edit, Update};
// For `borough bench`, which opens its own connections. Not part of the stable API.
pub use borough_net::http_client::tls_config;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
