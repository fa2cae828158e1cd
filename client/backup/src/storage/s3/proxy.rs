//! Reaches S3 through the HTTP proxy that the environment names: HTTPS in a tunnel, and plain HTTP by forwarding.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use anyhow::{Context as _, Result, ensure};
use futures::future::BoxFuture;
use http::header::PROXY_AUTHORIZATION;
use http::uri::Scheme;
use http::{Request, Uri};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tower::{Service, ServiceExt as _};

use super::Variables;

const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";

#[derive(Debug)]
pub struct Proxies {
    matcher: Matcher,
    endpoint: Option<Uri>,
}

impl Proxies {
    /// Errors never quote a variable, which may hold a password.
    pub fn new(variables: &Variables, endpoint: Option<&str>) -> Result<Self> {
        let first = |names: &[&'static str]| {
            names.iter().find_map(|&name| {
                Some((name, variables.get(name)?.trim())).filter(|(_, value)| !value.is_empty())
            })
        };
        let endpoint: Option<Uri> = endpoint.map(str::parse).transpose().context("invalid S3 endpoint")?;
        // `AWS_PROXY_URL` and `AWS_PROXY_EXCLUDES` override the general variables for Borough alone. Only a
        // proxy from `AWS_PROXY_URL` is also used for an endpoint on loopback.
        let own = first(&["AWS_PROXY_URL"]);
        let excluded = first(&["AWS_PROXY_EXCLUDES", "no_proxy", "NO_PROXY"]).map_or("", |(_, hosts)| hosts);
        let excluded = match (excluded, own) {
            // The library applies `*` only to names.
            ("*", _) => "*,0.0.0.0/0,::/0".to_owned(),
            (_, Some(_)) => excluded.to_owned(),
            (_, None) => format!("{excluded},{LOOPBACK}"),
        };
        let (http, https) =
            (own.or(first(&["http_proxy", "HTTP_PROXY"])), own.or(first(&["https_proxy", "HTTPS_PROXY"])));
        let [http_url, https_url] = [http, https].map(|found| found.map_or("", |(_, url)| url));
        let matcher = Matcher::builder().http(http_url).https(https_url).no(excluded.as_str()).build();
        // The library ignores a value that it cannot parse, which would bypass the proxy silently.
        let target = endpoint.clone().unwrap_or_else(|| Uri::from_static("https://s3.amazonaws.com"));
        let applies =
            Matcher::builder().all("proxy").no(excluded.as_str()).build().intercept(&target).is_some();
        if let Some((name, _)) = if is_plain(&target) { http } else { https }.filter(|_| applies) {
            let is_usable = matcher.intercept(&target).is_some_and(|proxy| is_plain(proxy.uri()));
            ensure!(is_usable, "{name} must be of the form http://[USER:PASSWORD@]HOST:PORT");
        }
        Ok(Self { matcher, endpoint })
    }

    /// Plain requests that are not for the endpoint fetch credentials, which no proxy may see.
    pub fn choose(&self, url: &Uri) -> Option<Intercept> {
        let is_endpoint =
            self.endpoint.as_ref().is_some_and(|endpoint| endpoint.authority() == url.authority());
        self.matcher.intercept(url).filter(|proxy| is_plain(proxy.uri()) && (is_endpoint || !is_plain(url)))
    }

    /// Adds the proxy's credentials to a request that it will forward.
    pub fn authorize<B>(&self, request: &mut Request<B>) {
        let proxy = self.choose(request.uri()).filter(|_| is_plain(request.uri()));
        if let Some(credentials) = proxy.as_ref().and_then(Intercept::basic_auth) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
        }
    }
}

fn is_plain(url: &Uri) -> bool {
    url.scheme() == Some(&Scheme::HTTP)
}

/// One message without a source, because storage errors show only their innermost cause.
#[derive(Debug, thiserror::Error)]
#[error("the proxy failed: {0:#}")]
pub struct ProxyFailed(anyhow::Error);

fn failed(error: impl Into<anyhow::Error>) -> ProxyFailed {
    ProxyFailed(error.into())
}

/// Not `anyhow::Error`, which hides an error's type once it is boxed.
type Cause = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, Clone)]
pub struct Connector {
    pub tcp: HttpConnector,
    pub proxies: Arc<Proxies>,
}

impl Connector {
    async fn connect(self, url: Uri) -> Result<TokioIo<Stream>, Cause> {
        let (tcp, forwards) = match self.proxies.choose(&url) {
            None => (self.tcp.oneshot(url).await?, false),
            Some(proxy) if is_plain(&url) => {
                (self.tcp.oneshot(proxy.uri().clone()).await.map_err(failed)?, true)
            }
            Some(proxy) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), self.tcp);
                if let Some(credentials) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(credentials.clone());
                }
                (tunnel.oneshot(url).await.map_err(failed)?, false)
            }
        };
        Ok(TokioIo::new(Stream { tcp: tcp.into_inner(), forwards }))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = Cause;
    type Future = BoxFuture<'static, Result<Self::Response, Cause>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Cause>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        Box::pin(self.clone().connect(url))
    }
}

/// A TCP stream that tells the client whether its requests need absolute URLs.
pub struct Stream {
    tcp: TcpStream,
    forwards: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.tcp.connected().proxy(self.forwards)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
