//! `POST /v1/{collection}:query`, in a collection or in one partition.

use axum::body::Body;
use axum::response::Response;
use borough_proto::document::put_presented;
use borough_proto::exchange::reader::Selected;
use borough_proto::http_api::QueryRequest;
use borough_proto::index::search::Search;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::wire::CollectionInfo;
use bytes::{BufMut as _, Bytes};
use http::StatusCode;

use super::call::Call;
use super::query::{Planner, reader};
use crate::http::answer::{Items, json, put_etag_json, put_json};
use crate::http::json::parse;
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
    Query::parse(call.head.uri.query(), &[])
        .map_err(|refusal| refusal.detail("put the query in the JSON body"))?;
    let request: QueryRequest = parse(&call.body(body, DOCUMENT_BYTES_MAX, &["application/json"]).await?)?;
    let explain = request.explain == Some(true);
    let search = Search::new(request)?;
    let plan = || search.plan(&call.app.forwarder.watch().map(), info, partition);
    let planner = Planner { call, info, plan };
    let selection = planner.plan().await?;
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    let selected = reader.select(&selection).await.map_err(|error| planner.explain(error))??;
    let mut response = json(StatusCode::OK, reader.context.gathered.hold(page(&selected, explain)));
    reader.context.trace.write(response.headers_mut());
    Ok(response)
}

fn page(selected: &Selected, explain: bool) -> Bytes {
    let documents = &selected.found.documents;
    let mut items = Items::new(documents.iter().map(|document| document.body.len() + 96).sum());
    for document in documents {
        items.push(|out| {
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
            out.put_u8(b'}');
        });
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
    })
}
