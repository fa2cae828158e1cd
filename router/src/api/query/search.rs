//! `POST /v1/{collection}:query` and `:aggregate`, in a collection or in one partition.

use axum::body::Body;
use axum::response::Response;
use borough_proto::data::document::put_presented;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::http_api::{AggregateRequest, QueryRequest};
use borough_proto::wire::{self, CollectionInfo};
use borough_query::planner::aggregate::Aggregate;
use borough_query::planner::search::Search;
use borough_reader::Selected;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::StatusCode;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use super::{Planner, advice, reader};
use crate::api::call::Call;
use crate::api::read::expand::{self, put_expanded};
use crate::http::answer::{Items, json, put_etag_json, put_json};
use crate::http::headers::preferences;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// A page of the documents that match.
///
/// # Errors
/// 400 if no index serves the query or it needs too much work, 409 while a node is too old, 503 while its index is built.
pub async fn query(
    call: &Call<'_>,
    body: &mut Body,
    info: &CollectionInfo,
    partition: Option<&str>,
) -> Result<Response, Refusal> {
    let mut request: QueryRequest = read_body(call, body).await?;
    for preference in preferences(&call.head.headers) {
        match preference {
            "any-order" => request.any_order = true,
            "deletion" => request.deletes = true,
            "handling=strict" => request.strict = request.strict.or(Some(true)),
            other => {
                let paths = other.strip_prefix("changes=").into_iter().flat_map(|list| list.split('&'));
                request
                    .changes
                    .extend(paths.map(|path| percent_decode_str(path).decode_utf8_lossy().into_owned()));
            }
        }
    }
    let explain = request.explain == Some(true);
    let mut expansion = None;
    if let Some(wanted) = &request.expand {
        let mut checked = Box::pin(expand::check(call, info, wanted)).await?;
        checked.widen(&mut request.fields)?;
        expand::admit(call).await?;
        expansion = Some(checked);
    }
    let search = Search::new(request)?;
    let plan = || search.plan(&call.app.forwarder.watch().map(), info, partition);
    let planner = Planner { call, info, plan };
    let selection = planner.plan().await?;
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    let selected = reader.select(&selection).await;
    if advice::is_costly(call, &selection) {
        let shape = search.shape(&info.name, &selection);
        Box::pin(advice::record(call, shape, &selection, reader.context.rows_read)).await;
    }
    let mut selected = planner.result(selected).await?;
    let expanded = match &expansion {
        Some(expansion) => Box::pin(reader.expand_page(&mut selected, expansion))
            .await?
            .map_err(|problem| expand::refusal(call, problem, reader.context.batches_needed))?,
        None => Vec::new(),
    };
    let mut response = json(StatusCode::OK, page(&selected, &expanded, explain));
    reader.context.trace.write(response.headers_mut());
    Ok(response)
}

/// All groups of the documents that match.
///
/// # Errors
/// As for [`query`].
pub async fn aggregate(
    call: &Call<'_>,
    body: &mut Body,
    info: &CollectionInfo,
    partition: Option<&str>,
) -> Result<Response, Refusal> {
    let request: AggregateRequest = read_body(call, body).await?;
    let aggregate = Aggregate::new(request)?;
    let plan = || aggregate.plan(&call.app.forwarder.watch().map(), info, partition);
    let planner = Planner { call, info, plan };
    let plan = planner.plan().await?;
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    let reply = reader.aggregate(&plan).await;
    let shape = aggregate.shape(&info.name, &plan);
    Box::pin(advice::record(call, shape, &plan.selection, reader.context.rows_read)).await;
    let reply = planner.result(reply).await?;
    let text = Bytes::from(serde_json::to_vec(&reply).unwrap_or_default());
    let mut response = json(StatusCode::OK, text);
    reader.context.trace.write(response.headers_mut());
    Ok(response)
}

async fn read_body<T: DeserializeOwned>(call: &Call<'_>, body: &mut Body) -> Result<T, Refusal> {
    Query::parse(call.head.uri.query(), &[])
        .map_err(|refusal| refusal.detail("put the query in the JSON body"))?;
    call.json(body, DOCUMENT_BYTES_MAX).await
}

/// Appends a document with its key and its ETag.
pub fn put_match(out: &mut BytesMut, document: &wire::Document, expanded: Option<&Bytes>) {
    out.put_slice(b"{\"id\":");
    put_json(out, &document.id);
    if let Some(sort) = &document.sort {
        out.put_slice(b",\"sort\":");
        put_json(out, sort);
    }
    out.put_slice(b",\"etag\":");
    put_etag_json(out, document.version);
    out.put_slice(b",\"document\":");
    put_presented(out, &document.id, document.sort.as_deref(), document.flags, &document.body);
    put_expanded(out, expanded);
    out.put_u8(b'}');
}

/// `expanded` is empty without `expand`.
fn page(selected: &Selected, expanded: &[Option<Bytes>], explain: bool) -> Bytes {
    let documents = &selected.found.documents;
    let mut items = Items::new(Items::bytes_of(documents) + expand::bytes_of(expanded));
    for (position, document) in documents.iter().enumerate() {
        items.push(|out| put_match(out, document, expanded.get(position).and_then(Option::as_ref)));
    }
    items.finish_with(selected.found.next_page_token.as_deref(), |out| {
        if let Some(total) = selected.total_size {
            out.put_slice(b",\"totalSize\":");
            put_json(out, &total);
        }
        if explain {
            out.put_slice(b",\"plan\":");
            put_json(out, &selected.plan);
        }
        put_warnings(out, &selected.warnings);
    })
}

/// The last member of a page, if there are any.
pub(super) fn put_warnings(out: &mut BytesMut, warnings: &[String]) {
    if !warnings.is_empty() {
        out.put_slice(b",\"warnings\":");
        put_json(out, &warnings);
    }
}
