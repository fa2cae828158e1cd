//! `:watch`: the change feed as a long poll or a stream.

pub mod watcher;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use borough_net::load::memory::{self, Allowance};
use borough_proto::limits::PAGE_SIZE_MAX;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::headers;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, Method};
use tokio::time::Instant;

use self::watcher::{Subject, Watcher, is_temporary};
use super::call::Call;
use crate::app::App;
use crate::changes::batch::{Batch, Format};
use crate::http::patience::{Hangup, Holder};
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;
use crate::http::watch_query::Start;

/// Renews an idle stream's token, and keeps proxies from closing it.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);

/// # Errors
/// 400, 404, 409, 410 or 503. Once a stream has begun, an error is its last message instead.
pub async fn watch(call: &Call<'_>, subject: Subject) -> Result<Response, Refusal> {
    let mut allowed = vec![Param::From, Param::Wait, Param::PageToken, Param::PageSize, Param::Images];
    allowed.extend(matches!(subject, Subject::Collection(_)).then_some(Param::Slice));
    let query = Query::parse(call.head.uri.query(), &allowed)?;
    // `EventSource` reconnects to its original URL, so the header is newer than the query.
    let last_event = call.head.headers.get("last-event-id").filter(|id| !id.is_empty());
    let token = last_event.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned()).or(query.page_token);
    let mut watcher = Box::pin(Watcher::open(call, subject, query.watch, token.as_deref())).await?;
    let format = Format::accepted(&call.head.headers);
    let mut batch = Batch::new(format, query.page_size, &call.app.memory, call.client);
    let before = watcher.token();
    let result = if format == Format::Page && call.head.method == Method::GET && !query.watch.wait.is_zero() {
        long_poll(call, &mut watcher, &mut batch, query.watch.wait).await
    } else if token.is_some() || query.watch.from != Start::Now {
        // A stream also reads before it responds, so that an expired token gets its status.
        watcher.read(&mut batch, call.deadline).await
    } else {
        Ok(())
    };
    let after = watcher.token();
    // An error would discard the progress in the available shards. But without a wait, an empty page means "caught up".
    let has_progress =
        !batch.is_empty() || (!query.watch.wait.is_zero() && (token.is_none() || after != before));
    match result {
        Err(refusal) if !is_temporary(&refusal) || (format == Format::Page && !has_progress) => {
            return Err(refusal);
        }
        _ => {}
    }
    let first = batch.finish(&after)?;
    let body = if format == Format::Page { first.into() } else { streamed(call, watcher, format, first) };
    let mut response = Response::new(body);
    response.extensions_mut().insert(Holder::new(&call.app.memory, call.client.0));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(format.media_type()));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Makes nginx pass each event on at once.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// The wait extends the default timeout, but not one that the caller set.
async fn long_poll(
    call: &Call<'_>,
    watcher: &mut Watcher,
    batch: &mut Batch,
    wait: Duration,
) -> Result<(), Refusal> {
    let deadline =
        if call.head.headers.contains_key(headers::TIMEOUT) { call.deadline } else { call.deadline + wait };
    let _waiting = call.app.waiting();
    tokio::select! {
        result = watcher.wait(batch, deadline.min(call.arrived + wait), deadline) => result,
        () = disconnected(call.head.extensions.get().cloned()) => Ok(()),
    }
}

async fn disconnected(hangup: Option<Hangup>) {
    match hangup {
        Some(hangup) => hangup.wait().await,
        None => std::future::pending().await,
    }
}

/// The next batch is read only when the connection can take it.
fn streamed(call: &Call<'_>, watcher: Watcher, format: Format, first: Bytes) -> Body {
    let rest = stream::unfold(Some((Arc::clone(call.app), Box::new(watcher))), move |state| async move {
        let (app, mut watcher) = state?;
        Some(match next_batch(&app, &mut watcher, format).await {
            Ok(bytes) => (bytes, Some((app, watcher))),
            Err(refusal) => (format.problem(refusal), None),
        })
    });
    let rest = rest.take_until(disconnected(call.head.extensions.get().cloned()));
    Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>))
}

async fn next_batch(app: &App, watcher: &mut Watcher, format: Format) -> Result<Bytes, Refusal> {
    if app.watches.stop.is_cancelled() {
        return Err(Refusal::new(
            ProblemType::Unavailable,
            "the router is stopping; reconnect with the last token",
        ));
    }
    if watcher.slot.ended.is_cancelled() {
        return Err(app.watches.too_many());
    }
    let mut batch = Batch::new(format, PAGE_SIZE_MAX, &app.memory, watcher.slot.client);
    let until = Instant::now() + CHECKPOINT_EVERY;
    let allowance = Allowance::new(&app.memory, watcher.slot.client.0);
    match memory::scope(allowance, watcher.wait(&mut batch, until, until + app.config.request_timeout)).await
    {
        Err(refusal) if !is_temporary(&refusal) => Err(refusal),
        _ => batch.finish(&watcher.token()),
    }
}
