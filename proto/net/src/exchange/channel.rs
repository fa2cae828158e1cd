//! How a connection to a node is set up: timeouts, keepalive, windows and message limits.

use std::error::Error as _;
use std::net::IpAddr;
use std::time::Duration;
use std::{fmt, io};

use borough_proto::cluster::cluster_map::ClusterMap;
use borough_proto::cluster::token::Digest;
use borough_proto::limits::MESSAGE_BYTES_MAX;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{ServiceExt as _, service_fn};

use super::local::LocalNode;

/// Tells nodes that the caller knows catalog tokens. Once tokens are required, they refuse callers without it.
pub const USER_AGENT: &str = "borough";

/// A connection's bytes in both directions.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// Makes connections by other means than plain TCP: TLS, or a simulation. It is the way to everywhere, so it lives as long as
/// the process.
pub trait Connect: fmt::Debug + Send + Sync + 'static {
    /// Connects to `addr` (`host:port`).
    fn connect(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>>;

    /// The node in this process, which needs no connection.
    fn local(&self) -> Option<&'static dyn LocalNode> {
        None
    }

    /// Stops trusting the certificates that `map` lists as revoked.
    fn learn_revocations(&self, _map: &ClusterMap) {}

    /// The digest of the key that a new connection would present.
    fn own_key(&self) -> Option<Digest> {
        None
    }
}

/// A TCP connection to `addr` (`host:port`), for a [`Connect`].
pub(crate) async fn tcp(addr: &str, local_address: Option<IpAddr>) -> io::Result<TcpStream> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_local_address(local_address);
    let uri = format!("http://{addr}").parse::<Uri>().map_err(io::Error::other)?;
    Ok(connector.oneshot(uri).await.map_err(io::Error::other)?.into_inner())
}

/// What a [`Connect`] over TLS puts into its `io::Error`.
#[derive(Debug, thiserror::Error)]
#[error("TLS handshake failed: {reason}")]
pub(crate) struct HandshakeFailed {
    pub reason: String,
    pub fault: Option<CertificateFault>,
}

/// What is wrong with a node's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateFault {
    Expired,
    OtherCa,
}

/// Whether a call got no connection because the node's certificate has expired.
pub fn met_expired_certificate(status: &tonic::Status) -> bool {
    met(status, CertificateFault::Expired)
}

/// Whether a call got no connection because the node's certificate is from another CA.
pub fn met_other_ca(status: &tonic::Status) -> bool {
    met(status, CertificateFault::OtherCa)
}

fn met(status: &tonic::Status, fault: CertificateFault) -> bool {
    std::iter::successors(status.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<HandshakeFailed>())
        .any(|failed| failed.fault == Some(fault))
}

/// Settings of a connection. tonic has no keepalive unless told, so a silent peer would hang its callers.
#[derive(Debug, Clone, Copy)]
pub struct ChannelSettings {
    /// The connection's own end is bound to this address of the machine; `None`: the system picks one.
    pub local_address: Option<IpAddr>,
    /// `None`: TCP.
    pub connector: Option<&'static dyn Connect>,
    pub connect_timeout: Duration,
    /// Between HTTP/2 pings.
    pub keepalive_interval: Duration,
    /// A ping unanswered for this long breaks the connection.
    pub keepalive_timeout: Duration,
    /// HTTP/2 flow control, in bytes: of a stream, and of the connection.
    pub stream_window_bytes: u32,
    pub connection_window_bytes: u32,
}

impl Default for ChannelSettings {
    fn default() -> Self {
        Self {
            local_address: None,
            connector: None,
            // A connection and its TLS handshake must complete in this time, so links with a delay above
            // 250 ms one way are not supported.
            connect_timeout: Duration::from_millis(1000),
            keepalive_interval: Duration::from_millis(1000),
            keepalive_timeout: Duration::from_millis(2000),
            stream_window_bytes: 8 << 20,
            connection_window_bytes: 16 << 20,
        }
    }
}

/// `text` is no `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{addr:?} is not an address such as 10.0.0.1:7070")]
pub struct BadAddr {
    addr: String,
}

impl ChannelSettings {
    /// The endpoint of the node at `addr` (`host:port`).
    ///
    /// # Errors
    /// [`BadAddr`].
    pub fn endpoint(&self, addr: &str) -> Result<Endpoint, BadAddr> {
        let bad = || BadAddr { addr: addr.to_owned() };
        let (host, port) = addr.rsplit_once(':').ok_or_else(bad)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(bad());
        }
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).map_err(|_| bad())?;
        let endpoint = endpoint.user_agent(USER_AGENT).map_err(|_| bad())?;
        Ok(endpoint
            .executor(super::turn::Executor)
            .local_address(self.local_address)
            .connect_timeout(self.connect_timeout)
            .tcp_nodelay(true)
            .tcp_keepalive(Some(Duration::from_secs(10)))
            .http2_keep_alive_interval(self.keepalive_interval)
            .keep_alive_timeout(self.keepalive_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes))
    }

    /// A channel that connects when it is first used.
    ///
    /// # Errors
    /// [`BadAddr`].
    pub fn lazy(&self, addr: &str) -> Result<Channel, BadAddr> {
        let endpoint = self.endpoint(addr)?;
        let Some(connector) = self.connector else { return Ok(endpoint.connect_lazy()) };
        let connect = move |to: Uri| {
            let addr = to.authority().map(ToString::to_string).unwrap_or_default();
            let connecting = connector.connect(addr);
            async move { connecting.await.map(TokioIo::new) }
        };
        Ok(endpoint.connect_with_connector_lazy(service_fn(connect)))
    }
}

/// The address that the setting `outbound-address` names, which is empty when there is none.
///
/// # Errors
/// What is wrong with it, for people.
pub fn outbound_address(text: &str) -> Result<Option<IpAddr>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let fault = |_| format!("outbound-address: {text:?} is not an IP address such as 10.0.0.1");
    text.parse().map(Some).map_err(fault)
}

/// Limits of a data client's messages.
pub fn data_client(channel: Channel) -> borough_proto::wire::data_client::DataClient<Channel> {
    borough_proto::wire::data_client::DataClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// A cluster client with Borough's message size limits, over a plain or a fenced channel.
pub fn cluster_client<T>(channel: T) -> borough_proto::wire::cluster_client::ClusterClient<T>
where
    T: tonic::client::GrpcService<tonic::body::Body>,
    T::ResponseBody: tonic::codegen::Body<Data = bytes::Bytes, Error: Into<tonic::codegen::StdError> + Send>
        + Send
        + 'static,
{
    borough_proto::wire::cluster_client::ClusterClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn an_outbound_address_is_an_address_or_nothing() {
        assert_eq!(outbound_address(""), Ok(None));
        assert_eq!(outbound_address("127.0.1.2"), Ok(Some(IpAddr::from([127, 0, 1, 2]))));
        for bad in ["localhost", "10.0.0.1:7070", " "] {
            assert!(outbound_address(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn an_expired_certificate_is_recognised_in_the_status_of_a_call() {
        #[derive(Debug)]
        struct Failing(bool);
        impl Connect for Failing {
            fn connect(&self, _: String) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
                let fault = self.0.then_some(CertificateFault::Expired);
                let failed = HandshakeFailed { reason: "reworded".to_owned(), fault };
                Box::pin(std::future::ready(Err(io::Error::other(failed))))
            }
        }
        static CONNECTORS: [Failing; 2] = [Failing(true), Failing(false)];
        for connector in &CONNECTORS {
            let settings = ChannelSettings { connector: Some(connector), ..ChannelSettings::default() };
            let mut client = cluster_client(settings.lazy("127.0.0.1:1").unwrap());
            let status = client.status(borough_proto::wire::StatusRequest::default()).await.unwrap_err();
            assert_eq!(met_expired_certificate(&status), connector.0, "{status:?}");
        }
    }

    // All of 127.0.0.0/8 is this machine's on Linux alone.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn connections_come_from_the_address_that_they_are_bound_to() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let local_address = outbound_address("127.0.1.2").unwrap();
        let settings = ChannelSettings { local_address, ..ChannelSettings::default() };
        let endpoint = settings.endpoint(&addr).unwrap();
        let (accepted, _channel) = tokio::join!(listener.accept(), endpoint.connect());
        let (_, peer) = accepted.unwrap();
        assert_eq!(Some(peer.ip()), local_address);
    }
}
