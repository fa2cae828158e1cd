//! Chooses the handler for a request. Its method and the caller's rights were checked against `routes`.

use axum::body::Body;
use axum::response::Response;
use borough_proto::rest::error::ProblemType;
use http::Method;

use super::admin::{
    self, definitions, diagnostics, health, indexes, markers, operations, references, tokens,
};
use super::call::{Call, check_sort};
use super::preconditions::{check_batch, check_post, check_unversioned};
use super::query::{self, list, search};
use super::read::{batch_get, document};
use super::watch::watcher::Subject;
use super::write::{self, batch_write, delete_all, many, transact};
use super::{subscriptions, unused_body, watch};
use crate::http::answer::plain;
use crate::http::path::{SLASH_HINT, Target};
use crate::http::refusal::Refusal;
use crate::routes::reads;

/// All handlers but those of single documents are boxed, or every request would take the memory of the largest.
pub async fn dispatch(call: &Call<'_>, target: &Target<'_>, body: &mut Body) -> Result<Response, Refusal> {
    let headers = &call.head.headers;
    unused_body::check(call, target, body).await?;
    match target {
        Target::Document { collection, id } => by_key(call, body, collection, id, None).await,
        Target::Item { collection, id, sort } => by_key(call, body, collection, id, Some(sort)).await,
        Target::Add { collection, id, sort } => {
            let info = call.collection(collection).await?;
            check_sort(&info, sort.as_deref())?;
            write::change(call, body, &info, id, sort.as_deref()).await
        }
        Target::Update { collection, id, sort } => {
            let info = call.collection(collection).await?;
            check_sort(&info, sort.as_deref())?;
            Box::pin(write::update(call, body, &info, id, sort.as_deref())).await
        }
        Target::DeleteInSteps { collection, id, sort } => {
            Box::pin(delete_all::delete_in_steps(call, body, collection, id, sort.as_deref())).await
        }
        Target::DeleteAll { collection, id } => {
            Box::pin(delete_all::delete_all(call, body, collection.as_deref(), id)).await
        }
        Target::WriteMany { collection, id, deletes } => {
            Box::pin(many::write_many(call, body, collection, id.as_deref(), *deletes)).await
        }
        Target::Collection { collection } => list_or_create(call, body, collection).await,
        Target::Partition { collection, id } => {
            let info = call.collection(collection).await?;
            if !info.sort_key {
                let detail =
                    format!("collection {collection:?} is not sorted, so its ids have no items to list");
                return Err(Refusal::new(ProblemType::NotFound, detail).field("id"));
            }
            Box::pin(list::partition(call, &info, id)).await
        }
        Target::Count { collection } => {
            let info = call.collection(collection).await?;
            Box::pin(query::count(call, &info)).await
        }
        Target::Size { collection, id } => {
            let info = call.collection(collection).await?;
            Box::pin(query::size(call, &info, id.as_deref())).await
        }
        Target::Query { collection, id } => {
            let info = call.collection(collection).await?;
            check_post(headers)?;
            Box::pin(search::query(call, body, &info, id.as_deref())).await
        }
        Target::Aggregate { collection, id } => {
            let info = call.collection(collection).await?;
            check_post(headers)?;
            Box::pin(search::aggregate(call, body, &info, id.as_deref())).await
        }
        Target::BatchGetKeys => {
            check_post(headers)?;
            Box::pin(batch_get::across_collections(call, body)).await
        }
        Target::BatchGet { collection } => {
            let info = call.collection(collection).await?;
            check_post(headers)?;
            Box::pin(batch_get::batch_get(call, body, &info)).await
        }
        Target::BatchWrite { collection } => {
            let info = call.collection(collection).await?;
            check_batch(headers)?;
            Box::pin(batch_write::batch_write(call, body, &info)).await
        }
        Target::Transact { id } => {
            check_batch(headers)?;
            Box::pin(transact::transact(call, body, Some(id))).await
        }
        Target::Transaction => {
            check_batch(headers)?;
            Box::pin(transact::transact(call, body, None)).await
        }
        Target::Watch { collection } => {
            Box::pin(watch::watch(call, Subject::Collection(collection.to_string()))).await
        }
        Target::WatchPartition { id } => {
            Box::pin(watch::watch(call, Subject::Partition(id.to_string()))).await
        }
        Target::Worker { collection, method } => {
            Box::pin(subscriptions::work(call, body, collection, *method)).await
        }
        Target::AdminCollections => Box::pin(admin::list(call)).await,
        Target::AdminCollection { name } => Box::pin(admin::one(call, body, name)).await,
        Target::Indexes { name } => Box::pin(indexes::list(call, name)).await,
        Target::Index { name, index } => Box::pin(indexes::one(call, body, name, index)).await,
        Target::References { name } => Box::pin(references::list(call, name)).await,
        Target::Reference { name, reference } => Box::pin(references::one(call, body, name, reference)).await,
        Target::Definitions => {
            check_unversioned(headers)?;
            Box::pin(definitions::change(call, body)).await
        }
        Target::Subscriptions => Box::pin(subscriptions::list(call)).await,
        Target::Subscription { name } => Box::pin(subscriptions::one(call, body, name)).await,
        Target::Seek { name } => Box::pin(subscriptions::seek(call, body, name)).await,
        Target::Redrive { name } => {
            check_unversioned(headers)?;
            Box::pin(subscriptions::redrive(call, body, name)).await
        }
        Target::Tokens => Box::pin(tokens::all(call, body)).await,
        Target::Token { name } => Box::pin(tokens::revoke(call, name)).await,
        Target::Whoami => Box::pin(tokens::whoami(call)).await,
        Target::RequireTokens { guard } => Box::pin(tokens::require(call, *guard)).await,
        Target::Cluster => Box::pin(admin::cluster(call)).await,
        Target::SetEngine => Box::pin(operations::set_engine(call, body)).await,
        Target::Purge => Box::pin(operations::purge(call)).await,
        Target::RepairTime => Box::pin(operations::repair_time(call, body)).await,
        Target::Revive => Box::pin(operations::revive(call, body)).await,
        Target::SetReplicas => Box::pin(operations::set_replicas(call, body)).await,
        Target::Upgrade => Box::pin(operations::upgrade(call)).await,
        Target::HotKeys => Box::pin(diagnostics::hot_keys(call)).await,
        Target::QueryShapes => Box::pin(diagnostics::query_shapes(call)).await,
        Target::Diagnostics => Box::pin(diagnostics::diagnostics(call)).await,
        Target::Findings => Box::pin(health::findings(call)).await,
        Target::Events => Box::pin(health::events(call)).await,
        Target::Mark { replica } => Box::pin(markers::mark(call, *replica)).await,
        Target::Rebalances => Box::pin(operations::rebalance(call)).await,
        Target::Operations => Box::pin(operations::show(call, None)).await,
        Target::Operation { id } => Box::pin(operations::show(call, Some(*id))).await,
        Target::OperationControl { id, control } => Box::pin(operations::control(call, *id, *control)).await,
        Target::NodeChange { id, change } => Box::pin(operations::change_node(call, *id, *change)).await,
        Target::Reshard { id, merge } => Box::pin(operations::reshard(call, *id, *merge)).await,
        // `request` answers these before it makes a `Call`.
        Target::Livez | Target::Readyz | Target::Metrics => Ok(plain("")),
    }
}

async fn list_or_create(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    let info = call.collection(name).await?;
    match call.head.method {
        Method::GET | Method::HEAD => Box::pin(list::collection(call, &info)).await,
        Method::POST => {
            check_post(&call.head.headers)?;
            Box::pin(write::create(call, body, &info)).await
        }
        _ => Err(Refusal::method(
            "GET, HEAD, POST",
            "use GET to list documents or POST to add one; manage collections at /admin/v1/collections",
        )),
    }
}

/// A document, an item, or the partition of a sorted collection.
async fn by_key(
    call: &Call<'_>,
    body: &mut Body,
    name: &str,
    id: &str,
    sort: Option<&str>,
) -> Result<Response, Refusal> {
    const ALL: &str = "GET, HEAD, PUT, PATCH, DELETE";
    let info = call.collection(name).await?;
    let reads = reads(&call.head.method);
    let changes = matches!(call.head.method, Method::PUT | Method::PATCH | Method::DELETE);
    match (info.sort_key, sort) {
        (false, Some(_)) => {
            let detail = format!("collection {name:?} is not sorted: its documents are /v1/{name}/{{id}}");
            Err(Refusal::new(ProblemType::NotFound, detail).detail(SLASH_HINT).field("sort"))
        }
        (true, None) if reads => Box::pin(list::partition(call, &info, id)).await,
        (true, None) if changes => Err(Refusal::method(
            "GET, HEAD",
            format!("collection {name:?} is sorted: its items are /v1/{name}/{{id}}/{{sort}}"),
        )
        .field("sort")),
        (true, None) => Err(Refusal::method("GET, HEAD", "partitions are read-only")),
        _ if reads => document::get(call, &info, id, sort).await,
        _ if changes => write::change(call, body, &info, id, sort).await,
        (false, None) => Err(Refusal::method(ALL, "documents do not support this method")),
        (true, Some(_)) => Err(Refusal::method(ALL, "items do not support this method")),
    }
}
