//! `GET /debug/replicas`: where this node's replicas stand and, with `hash=true`, a hash of what they hold.
//! With `marker=INDEX`, the hash at a marker in the log. This port has no authentication, so no route changes anything.
//! `GET /debug/indexes`: whether the indexes of the shards that it leads match their documents.
//!
//! A hash reads all of a replica. So one request at a time makes hashes, others are told to come again; it is made on a
//! thread of its own kind, in chunks, and given up when whoever asked has gone.

use std::num::NonZeroU64;
use std::sync::Arc;

use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use borough_net::listen::browsers::{foreign_host, host_of, is_from_other_site};
use borough_proto::cluster::replicas::{ContentHash, IndexCheck, ReplicaList, ReplicaReport, Role};
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::background::disk::scrub::compare;
use crate::node::Node;
use crate::raft::{ContentHashError, Group};
use crate::transactions::{Leader, verify};

#[derive(Clone)]
struct Replicas {
    node: Arc<Node>,
    /// Held by the request that hashes.
    hashing: Arc<Semaphore>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    #[serde(default)]
    hash: bool,
    /// Only the replica of this id.
    replica: Option<u64>,
    /// The hash at the marker with this log index, instead of a new one.
    marker: Option<NonZeroU64>,
}

/// The route and what it needs.
pub fn routes(node: Arc<Node>) -> Router {
    let replicas = Replicas { node, hashing: Arc::new(Semaphore::new(1)) };
    Router::new()
        .route("/debug/replicas", get(list))
        .route("/debug/indexes", get(check_indexes))
        .route_layer(from_fn_with_state(replicas.clone(), refuse_web_pages))
        .with_state(replicas)
}

/// Keeps another site's page from starting these scans, or reading their results, through an operator's browser.
async fn refuse_web_pages(State(replicas): State<Replicas>, request: Request, next: Next) -> Response {
    if is_foreign(request.headers(), &replicas.node.config.advertise) {
        let why = "this page is not for other sites; ask at the node's IP address or advertised name\n";
        return (StatusCode::FORBIDDEN, why).into_response();
    }
    next.run(request).await
}

fn is_foreign(headers: &HeaderMap, advertise: &str) -> bool {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let own = [host_of(advertise).to_owned()];
    is_from_other_site(header) || header("host").is_some_and(|host| foreign_host(host, &own).is_some())
}

async fn list(State(replicas): State<Replicas>, Query(wanted): Query<Wanted>) -> Response {
    let (mut groups, map) = (replicas.node.groups.all(), replicas.node.map.get());
    groups.retain(|group| group.group.shard().is_none_or(|shard| map.is_in_service(shard)));
    if let Some(replica) = wanted.replica {
        groups.retain(|group| group.replica.get() == replica);
        if groups.is_empty() {
            return no_replica(replica);
        }
    }
    let contents = if let Some(marker) = wanted.marker {
        let Some(group) = groups.first().filter(|_| wanted.replica.is_some()) else {
            return (StatusCode::BAD_REQUEST, "marker needs replica\n").into_response();
        };
        match compare::hash_at(&replicas.node, group, marker).await {
            Ok(content) => vec![Some(content)],
            Err(reason) => return come_again(&reason),
        }
    } else if wanted.hash {
        match hashes(&replicas, groups.clone()).await {
            Ok(contents) => contents.into_iter().map(Some).collect(),
            Err(reason) => return come_again(&reason),
        }
    } else {
        vec![None; groups.len()]
    };
    let reports = groups.iter().zip(contents).map(|(group, content)| report(group, content));
    Json(ReplicaList { node: replicas.node.node_id().get(), replicas: reports.collect() }).into_response()
}

fn no_replica(replica: u64) -> Response {
    (StatusCode::NOT_FOUND, format!("this node has no replica {replica}\n")).into_response()
}

async fn check_indexes(State(replicas): State<Replicas>) -> Response {
    let Ok(_turn) = replicas.hashing.try_acquire() else { return come_again("another check is running") };
    let mut shards = Vec::new();
    for leader in Leader::all(&replicas.node, |_| true) {
        match verify::check(&leader).await {
            Ok(shard) => shards.push(shard),
            Err(fault) => return come_again(&fault.detail),
        }
    }
    Json(IndexCheck { shards }).into_response()
}

fn report(group: &Group, content: Option<ContentHash>) -> ReplicaReport {
    let view = group.view();
    let role = if view.voters.contains(&group.replica) {
        Role::Voter
    } else if view.learners.contains(&group.replica) {
        Role::Learner
    } else {
        Role::None
    };
    let (applied_term, applied_index) = group.applied().unwrap_or_default();
    ReplicaReport {
        shard: group.group.shard().map(|shard| shard.0),
        replica: group.replica.get(),
        role,
        leader: view.is_leader,
        applied_index,
        applied_term,
        content,
    }
}

/// Hashes of all `groups`, one after the other.
async fn hashes(replicas: &Replicas, groups: Vec<Arc<Group>>) -> Result<Vec<ContentHash>, String> {
    let turn = Arc::clone(&replicas.hashing).try_acquire_owned();
    let turn = turn.map_err(|_| "another request is hashing replicas".to_owned())?;
    // Cancelled when this future is dropped, which it is when whoever asked hangs up; and when the node ends.
    let stop = CancellationToken::new();
    let _gone = stop.clone().drop_guard();
    let ends = replicas.node.stop.clone();
    let hashing = move || {
        let _turn = turn;
        let wanted = || !stop.is_cancelled() && !ends.is_cancelled();
        let hashed = groups.iter().map(|group| group.state.content_hash(wanted));
        hashed.collect::<Result<Vec<_>, ContentHashError>>()
    };
    match tokio::task::spawn_blocking(hashing).await {
        Ok(hashed) => hashed.map_err(|error| error.to_string()),
        Err(error) => Err(format!("failed to hash replicas: {error}")),
    }
}

fn come_again(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], format!("{reason}; ask again\n"))
        .into_response()
}
