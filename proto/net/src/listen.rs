//! The TCP listener of nodes and routers: a full-size backlog, and an accept loop that logs and outlasts errors.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures::Stream;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::Instant;
use tracing::warn;

pub mod browsers;
pub mod lobby;
pub mod pages;

/// The kernel lowers this to `net.core.somaxconn`. Tokio's default of 128 drops connections when clients reconnect together.
const BACKLOG: u32 = 65_535;
/// A smaller `net.core.somaxconn` gets a warning.
const BACKLOG_MIN: u32 = 1024;
/// The connection stays queued after most accept errors, so an immediate retry would spin.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const LOG_EVERY: Duration = Duration::from_secs(10);

/// A bound TCP socket.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    addr: SocketAddr,
    failures: LogThrottle,
}

impl Listener {
    /// Listens on `addr`. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        let tcp = socket.listen(BACKLOG)?;
        let addr = tcp.local_addr()?;
        if let Some(somaxconn) = somaxconn().filter(|&limit| limit < BACKLOG_MIN) {
            warn!(%addr, somaxconn, "small listen backlog may delay new connections; raise net.core.somaxconn");
        }
        Ok(Self { tcp, addr, failures: LogThrottle::default() })
    }

    /// The bound address, with the actual port if 0 was requested.
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// The next connection, with `TCP_NODELAY` set, and its peer's address. Retries on errors. Cancel safe.
    pub async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            match self.tcp.accept().await {
                Ok((stream, peer)) => {
                    // Fails only on a dead connection, which the first read reports.
                    let _ = stream.set_nodelay(true);
                    return (stream, peer);
                }
                // The client gave up while it was queued.
                Err(error)
                    if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset) => {}
                Err(error) => {
                    if let Some(failures) = self.failures.record() {
                        warn!(addr = %self.addr, %error, failures, "failed to accept a connection; retrying");
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Accepted connections in the form that tonic serves. The stream never ends and yields no errors.
    pub fn incoming(self) -> impl Stream<Item = io::Result<TcpStream>> + Send + 'static {
        futures::stream::unfold(self, |mut listener| async move {
            let (stream, _) = listener.accept().await;
            Some((Ok(stream), listener))
        })
    }
}

fn somaxconn() -> Option<u32> {
    std::fs::read_to_string("/proc/sys/net/core/somaxconn").ok()?.trim().parse().ok()
}

/// Limits a recurring log message to one line every ten seconds.
#[derive(Debug, Default)]
pub struct LogThrottle {
    logged: Option<Instant>,
    events: u64,
}

impl LogThrottle {
    /// Counts an event. If a line is due, returns the number of events since the previous line.
    pub fn record(&mut self) -> Option<u64> {
        self.events += 1;
        if self.logged.is_some_and(|at| at.elapsed() < LOG_EVERY) {
            return None;
        }
        self.logged = Some(Instant::now());
        Some(std::mem::take(&mut self.events))
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_burst_of_connections_fits_in_the_backlog() {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut clients = Vec::new();
        for _ in 0..somaxconn().unwrap_or(128).min(300) {
            let connect = TcpStream::connect(listener.local_addr());
            let connected = tokio::time::timeout(Duration::from_secs(30), connect).await;
            clients.push(connected.expect("the backlog is full").unwrap());
        }
        let accepted = listener.incoming().take(clients.len());
        assert!(accepted.all(async |stream| stream.unwrap().nodelay().unwrap()).await);
    }

    #[test]
    fn suppressed_events_are_counted_in_the_next_line() {
        let mut throttle = LogThrottle::default();
        assert_eq!([(); 3].map(|()| throttle.record()), [Some(1), None, None]);
        throttle.logged = Some(Instant::now() - LOG_EVERY);
        assert_eq!(throttle.record(), Some(3));
    }
}
