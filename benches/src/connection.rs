//! One HTTP/1.1 connection to a server that is kept open, and opened again after a failure. gRPC calls go their own way.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONNECTION;
use http::uri::{Authority, Scheme};
use http::{Request, StatusCode, Uri, Version};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::grpc::Channel;

/// Pause after a connection could not be opened, so that a dead server is not hammered.
const REFUSED_PAUSE: Duration = Duration::from_millis(50);

/// Why a request got no answer; the text is a kind, the same for all such failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    Connect,
    Tls,
    Broken,
    TimedOut,
}

impl Failure {
    /// For reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connect => "connection refused",
            Self::Tls => "TLS handshake failed",
            Self::Broken => "connection broken",
            Self::TimedOut => "timed out",
        }
    }
}

/// Where a server listens.
#[derive(Debug, Clone)]
pub struct Target {
    pub(crate) scheme: Scheme,
    authority: Authority,
    /// Required for `https`.
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// Shared by all who make gRPC calls there.
    channel: Channel,
}

impl Target {
    /// Parses `http://host[:port]` or `https://host[:port]`.
    ///
    /// # Errors
    /// When the URL has any other form.
    pub fn parse(url: &str) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|error| format!("{url:?}: {error}"))?;
        let (scheme, authority) = match (uri.scheme_str(), uri.authority(), uri.path()) {
            (Some("http"), Some(authority), "/") => (Scheme::HTTP, authority.clone()),
            (Some("https"), Some(authority), "/") => (Scheme::HTTPS, authority.clone()),
            _ => return Err(format!("{url:?} must have the form http://host:port or https://host:port")),
        };
        Ok(Self { scheme, authority, tls: None, channel: Channel::default() })
    }

    /// Opens a connection. With TLS, `protocol` is offered through ALPN.
    pub(crate) async fn connect(&self, protocol: &[u8]) -> Result<Box<dyn Stream>, Failure> {
        let stream = Box::pin(self.open(protocol)).await;
        if stream.is_err() {
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
        stream
    }

    async fn open(&self, protocol: &[u8]) -> Result<Box<dyn Stream>, Failure> {
        let secure = self.scheme == Scheme::HTTPS;
        let host = self.authority.host().trim_matches(['[', ']']);
        let port = self.authority.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let stream = TcpStream::connect((host, port)).await.map_err(|_| Failure::Connect)?;
        stream.set_nodelay(true).map_err(|_| Failure::Connect)?;
        if !secure {
            return Ok(Box::new(stream));
        }
        let mut config = self.tls.as_deref().ok_or(Failure::Tls)?.clone();
        config.alpn_protocols = vec![protocol.to_vec()];
        let name = ServerName::try_from(host.to_owned()).map_err(|_| Failure::Tls)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        Ok(Box::new(stream.map_err(|_| Failure::Tls)?))
    }

    /// For the `Host` header.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }
}

/// What came back.
#[derive(Debug)]
pub struct Answer {
    pub status: StatusCode,
    /// Whether it has the header that Borough routers add to every response.
    pub from_router: bool,
    /// What a gRPC call was refused with.
    pub refusal: Option<String>,
    /// Empty when nobody wants it.
    pub body: Vec<u8>,
}

impl Answer {
    /// Why it is none that was hoped for, if so.
    pub fn fault(&self) -> Option<String> {
        match &self.refusal {
            Some(code) => Some(format!("gRPC status {code}")),
            None => (!self.status.is_success()).then(|| self.status.as_u16().to_string()),
        }
    }

    /// Whether the body holds `text` at least `times` times.
    pub fn holds(&self, text: &str, times: usize) -> bool {
        String::from_utf8_lossy(&self.body).matches(text).count() >= times
    }
}

/// A connection with at most one request under way.
#[derive(Debug)]
pub struct Connection {
    target: Target,
    sender: Option<SendRequest<Full<Bytes>>>,
    /// Moves the bytes of the connection above; ended with it.
    driver: JoinSet<()>,
}

impl Connection {
    /// Where it goes.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Opened by the first request.
    pub fn new(target: Target) -> Self {
        Self { target, sender: None, driver: JoinSet::new() }
    }

    /// Sends `request` and reads the whole answer, within `timeout`; keeps its body if it is `wanted`.
    ///
    /// # Errors
    /// [`Failure`]; whether the server acted on the request is then unknown.
    pub async fn send(
        &mut self,
        request: Request<Bytes>,
        wanted: bool,
        timeout: Duration,
    ) -> Result<Answer, Failure> {
        let (request, end) = (request.map(Full::new), Instant::now() + timeout);
        if request.version() == Version::HTTP_2 {
            let call = self.target.channel.call(&self.target, request, wanted);
            return timeout_at(end, call).await.unwrap_or(Err(Failure::TimedOut));
        }
        let answer = timeout_at(end, self.exchange(request, wanted)).await;
        let answer = answer.unwrap_or(Err(Failure::TimedOut));
        if answer.is_err() {
            self.sender = None;
            self.driver.abort_all();
        }
        answer
    }

    async fn exchange(&mut self, request: Request<Full<Bytes>>, wanted: bool) -> Result<Answer, Failure> {
        let mut sender = match self.sender.take() {
            Some(sender) if !sender.is_closed() => sender,
            Some(_) | None => self.open().await?,
        };
        sender.ready().await.map_err(|_| Failure::Broken)?;
        let answer = sender.send_request(request).await.map_err(|_| Failure::Broken)?;
        let status = answer.status();
        let from_router = answer.headers().contains_key("borough-node");
        // `is_closed` says so only once the driver has run, which may be after the next request.
        let is_last = answer.headers().get(CONNECTION).is_some_and(|value| value == "close");
        let mut frames = answer.into_body();
        let mut body = Vec::new();
        while let Some(frame) = frames.frame().await {
            let frame = frame.map_err(|_| Failure::Broken)?;
            if let Some(data) = frame.data_ref().filter(|_| wanted) {
                body.extend_from_slice(data);
            }
        }
        self.sender = (!is_last).then_some(sender);
        Ok(Answer { status, from_router, refusal: None, body })
    }

    async fn open(&mut self) -> Result<SendRequest<Full<Bytes>>, Failure> {
        while self.driver.try_join_next().is_some() {}
        let stream = self.target.connect(b"http/1.1").await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(|_| Failure::Broken)?;
        self.driver.spawn(async move {
            // Its failure is told to the request under way.
            connection.await.unwrap_or_default();
        });
        Ok(sender)
    }
}

/// A TCP or TLS stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_request_is_sent_on_a_connection_that_the_server_ends() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let handler = axum::routing::get(|| async { ([("connection", "close")], "last") });
        let app = axum::Router::new().route("/", handler);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { axum::serve(listener, app).await.unwrap() });
        let mut connection = Connection::new(Target::parse(&url).unwrap());
        for _ in 0..100 {
            let request = Request::get("/").header("host", "x").body(Bytes::new()).unwrap();
            let answer = connection.send(request, true, Duration::from_secs(30)).await;
            assert!(answer.is_ok_and(|answer| answer.holds("last", 1)) && connection.sender.is_none());
        }
    }

    #[test]
    fn only_plain_urls_of_a_host_are_taken() {
        assert_eq!(Target::parse("http://localhost:8080").unwrap().authority().as_str(), "localhost:8080");
        assert!(Target::parse("http://[::1]:80/").is_ok());
        for url in ["localhost", "ftp://a:1", "http://a:1/v1", "", "/v1"] {
            assert!(Target::parse(url).is_err(), "{url}");
        }
    }
}
