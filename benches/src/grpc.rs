//! Unary gRPC calls. Who calls the same server shares one HTTP/2 connection, as callers in one gRPC client do.

use std::sync::Arc;

use bytes::Bytes;
use http::header::HeaderMap;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::connection::{Answer, Failure, Target};

/// In trailers, or in headers where there is nothing but a refusal.
const STATUS: &str = "grpc-status";
const GOOD: &str = "0";

/// A connection that clones share, opened by the first call and again after it broke.
#[derive(Debug, Clone, Default)]
pub struct Channel {
    open: Arc<Mutex<Open>>,
}

#[derive(Debug, Default)]
struct Open {
    sender: Option<SendRequest<Full<Bytes>>>,
    /// Moves the connection's bytes; ended with it.
    driver: JoinSet<()>,
}

impl Channel {
    /// Makes a call and reads the whole answer; keeps its bytes if they are `wanted`.
    ///
    /// # Errors
    /// [`Failure`]; whether the server acted on the call is then unknown.
    pub async fn call(
        &self,
        target: &Target,
        request: Request<Full<Bytes>>,
        wanted: bool,
    ) -> Result<Answer, Failure> {
        let mut sender = self.sender(target).await?;
        sender.ready().await.map_err(|_| Failure::Broken)?;
        read(sender.send_request(request).await.map_err(|_| Failure::Broken)?, wanted).await
    }

    async fn sender(&self, target: &Target) -> Result<SendRequest<Full<Bytes>>, Failure> {
        let mut open = self.open.lock().await;
        if let Some(sender) = open.sender.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        while open.driver.try_join_next().is_some() {}
        let io = TokioIo::new(target.connect(b"h2").await?);
        let (sender, connection) = handshake(TokioExecutor::new(), io).await.map_err(|_| Failure::Broken)?;
        open.driver.spawn(async move {
            // Its failure is told to the calls under way.
            connection.await.unwrap_or_default();
        });
        Ok(open.sender.insert(sender).clone())
    }
}

async fn read(answer: Response<Incoming>, wanted: bool) -> Result<Answer, Failure> {
    let told = |headers: &HeaderMap| {
        headers.get(STATUS).map(|code| String::from_utf8_lossy(code.as_bytes()).into_owned())
    };
    let (status, refused) = (answer.status(), told(answer.headers()));
    let whole = answer.into_body().collect().await.map_err(|_| Failure::Broken)?;
    let code = whole.trailers().and_then(told).or(refused);
    let body = if wanted { whole.to_bytes().into() } else { Vec::new() };
    let refusal = Some(code.unwrap_or_else(|| "missing".to_owned())).filter(|code| code != GOOD);
    Ok(Answer { status, from_router: false, refusal, body })
}
