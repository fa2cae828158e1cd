//! A TCP listener with a connection limit (I8). Beyond the limit, a few overflow connections are accepted briefly, to answer
//! probes and send 503s. Further connections wait in the kernel's backlog.
//!
//! A connection starts in a [`Lobby`], which bounds its memory until it shows a token. At the limit, such a connection
//! can be closed so that a new one gets its place instead of overflowing.
//!
//! A connection that is closed while its peer still sends is not cut: what arrives is read and forgotten for a bounded
//! time, because the reset that answers unread bytes would take the answer with it (RFC 9112 §9.6).
//!
//! A refusal that hyper writes by itself leaves completed, as a problem (`bare`).

use std::future::Future as _;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use borough_net::listen::lobby::{Bound, LOBBY_BYTES_MIN, Lobby, Metered, Seat};
use borough_net::listen::{Listener, LogThrottle};
use bytes::{Buf as _, Bytes};
use futures::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};

use super::bare;
use super::capacity::Capacity;
use crate::http::patience::{Hangup, PatientStream};

/// Lifetime of an overflow connection: enough for one request and its response.
pub const OVERFLOW_TIME: Duration = Duration::from_secs(2);

/// See [`Bound::turn`]. It gives a burst of handshakes several seconds.
const LOBBY_TURN: Duration = Duration::from_millis(1);
/// While the lobby has this many connections, or half of all places, a new connection waits for one of their places
/// instead of overflowing.
const CROWD_MIN: usize = 128;
/// For all overflow connections together.
const OVERFLOW_BYTES: usize = 16 << 20;

/// A closed connection whose peer has been silent for this long is let go. Above the time for which a peer that still
/// uploads may be kept from its processor or its network, or the reset takes the answer after all.
const LINGER_IDLE: Duration = Duration::from_secs(2);
/// A closed connection is let go after this, however much its peer sends: enough for the largest refused upload on a line
/// that is worth uploading through.
const LINGER_MAX: Duration = Duration::from_secs(30);
/// Once the router stops, no closed connection is kept for longer than this, or its peer would hold up the stop.
const LINGER_STOP: Duration = Duration::from_millis(500);

/// The address of the other end, in the extensions of every request.
#[derive(Debug, Clone, Copy)]
pub struct Peer(pub SocketAddr);

/// Accepts connections up to a [`Capacity`].
pub struct BoundedListener {
    tcp: Listener,
    capacity: Capacity,
    overflow_log: LogThrottle,
    places: Arc<Semaphore>,
    overflow: Arc<Semaphore>,
    lobby: Lobby,
    /// Overflow connections have their own lobby, because closing one of them would free no regular place.
    overflow_lobby: Lobby,
    stall_max: Duration,
    /// Cancelled when the listener is dropped: the router stops.
    stop: DropGuard,
}

impl BoundedListener {
    /// Connections are closed when their peer reads nothing for `stall_max`. Those without a token may hold half as much
    /// as the router's `budget_bytes`.
    pub fn new(tcp: Listener, capacity: Capacity, stall_max: Duration, budget_bytes: usize) -> Self {
        let lobby = |bytes| Lobby::new("HTTP", Bound { bytes, connections: usize::MAX, turn: LOBBY_TURN });
        let places = Arc::new(Semaphore::new(capacity.connections.min(Semaphore::MAX_PERMITS)));
        let overflow = Arc::new(Semaphore::new(capacity.overflow));
        Self {
            tcp,
            capacity,
            overflow_log: LogThrottle::default(),
            places,
            overflow,
            lobby: lobby((budget_bytes / 2).max(LOBBY_BYTES_MIN)),
            overflow_lobby: lobby(OVERFLOW_BYTES),
            stall_max,
            stop: CancellationToken::new().drop_guard(),
        }
    }

    /// One permit for each connection that may still be opened.
    pub fn places(&self) -> Arc<Semaphore> {
        Arc::clone(&self.places)
    }

    /// The next connection and the address of its other end.
    pub async fn accept(&mut self) -> (Connection, SocketAddr) {
        // The semaphores are never closed.
        let (mut place, mut overflow) = tokio::select! {
            biased;
            place = Arc::clone(&self.places).acquire_owned() => (place.ok(), false),
            place = Arc::clone(&self.overflow).acquire_owned() => (place.ok(), true),
        };
        let (stream, addr) = self.tcp.accept().await;
        if overflow && let Some(left) = self.take_place().await {
            (place, overflow) = (Some(left), false);
        }
        if overflow && let Some(connections) = self.overflow_log.record() {
            tracing::warn!(connections, "{}; new connections get 503", self.capacity.exceeded());
        }
        let seat = if overflow { &self.overflow_lobby } else { &self.lobby }.enter().await;
        let connection = Connection {
            stream: Either::Left(Metered::new(PatientStream::new(stream, self.stall_max), seat)),
            refusal: Bytes::new(),
            linger: None,
            stop: self.stop.token().clone(),
            overflow,
            _place: place,
        };
        (connection, addr)
    }

    /// A place that has become free, or else that of a connection without a token.
    async fn take_place(&self) -> Option<OwnedSemaphorePermit> {
        let mut freed = std::pin::pin!(Arc::clone(&self.places).acquire_owned());
        tokio::select! {
            biased;
            place = &mut freed => place.ok(),
            is_made = self.lobby.make_way(CROWD_MIN.min(self.capacity.connections / 2)) => {
                if is_made { freed.await.ok() } else { None }
            }
        }
    }

    /// The next connection that waits to be accepted already, if there is a place for it.
    pub async fn accept_waiting(&mut self) -> Option<(Connection, SocketAddr)> {
        // One turn of the runtime, so that it has heard of those.
        tokio::task::yield_now().await;
        self.accept().now_or_never()
    }
}

/// TLS lies above the stall timeout, which then covers its buffered records too.
type Stream = Either<Metered<PatientStream>, Box<TlsStream<Metered<PatientStream>>>>;

/// A connection that gives its place back when it is dropped.
pub struct Connection {
    stream: Stream,
    /// What is left to be written of a refusal, in the place of what hyper wrote.
    refusal: Bytes,
    /// Our side is closed; the peer's is being waited for.
    linger: Option<Linger>,
    stop: CancellationToken,
    overflow: bool,
    _place: Option<OwnedSemaphorePermit>,
}

/// The wait for a peer that may still be sending.
struct Linger {
    silence: Pin<Box<Sleep>>,
    end: Instant,
    /// Until the router stops.
    stop: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl Linger {
    fn start(stop: &CancellationToken) -> Self {
        let now = Instant::now();
        Self {
            silence: Box::pin(tokio::time::sleep_until(now + LINGER_IDLE)),
            end: now + LINGER_MAX,
            stop: Some(Box::pin(stop.clone().cancelled_owned())),
        }
    }

    /// Ready when the peer has closed, broken off, been silent, or sent for too long.
    fn poll(&mut self, stream: &mut Stream, cx: &mut Context<'_>) -> Poll<()> {
        if self.stop.as_mut().is_some_and(|stop| stop.as_mut().poll(cx).is_ready()) {
            self.stop = None;
            self.end = self.end.min(Instant::now() + LINGER_STOP);
            let until = self.silence.deadline().min(self.end);
            self.silence.as_mut().reset(until);
        }
        let mut forgotten = [0; 16 << 10];
        loop {
            let mut buf = ReadBuf::new(&mut forgotten);
            match Pin::new(&mut *stream).poll_read(cx, &mut buf) {
                Poll::Ready(Ok(())) if !buf.filled().is_empty() => {
                    let until = (Instant::now() + LINGER_IDLE).min(self.end);
                    self.silence.as_mut().reset(until);
                    if until == self.end && Instant::now() >= self.end {
                        return Poll::Ready(());
                    }
                }
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => return self.silence.as_mut().poll(cx),
            }
        }
    }
}

impl Connection {
    /// Performs the TLS handshake, if the peer starts one.
    pub async fn accept_tls(mut self, acceptor: TlsAcceptor) -> io::Result<Self> {
        self.stream = match self.stream {
            Either::Left(plain) if plain.get_ref().peek().await? == borough_net::tls::HANDSHAKE_BYTE => {
                Either::Right(Box::new(acceptor.accept(plain).await?))
            }
            other => other,
        };
        Ok(self)
    }

    fn socket(&self) -> &Metered<PatientStream> {
        match &self.stream {
            Either::Left(plain) => plain,
            Either::Right(tls) => tls.get_ref().0,
        }
    }

    pub fn hangup(&self) -> Hangup {
        self.socket().get_ref().hangup()
    }

    pub fn seat(&self) -> Seat {
        self.socket().seat().clone()
    }

    pub fn is_tls(&self) -> bool {
        matches!(self.stream, Either::Right(_))
    }

    /// Whether this is an overflow connection, limited to one request and to [`OVERFLOW_TIME`].
    pub fn is_overflow(&self) -> bool {
        self.overflow
    }

    /// Ready when nothing is left of a refusal.
    fn poll_refusal(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.refusal.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.refusal))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.refusal.advance(written);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_refusal(cx))?;
        match bare::starts_at(buf) {
            None => Pin::new(&mut self.stream).poll_write(cx, buf),
            Some(0) => {
                let id = format!("{:016x}", rand::random::<u64>());
                let Some(refusal) = bare::completed(buf, &id) else {
                    return Pin::new(&mut self.stream).poll_write(cx, buf);
                };
                self.refusal = refusal;
                // Taken as a whole; what the socket does not take now goes before whatever comes next.
                match self.poll_refusal(cx) {
                    Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
                    Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(buf.len())),
                }
            }
            // Answers before it go first, and leave it to the next write.
            Some(at) => Pin::new(&mut self.stream).poll_write(cx, buf.get(..at).unwrap_or(buf)),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_refusal(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.linger.is_none() {
            ready!(self.poll_refusal(cx))?;
        }
        let Connection { stream, linger, stop, .. } = &mut *self;
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        let linger = linger.get_or_insert_with(|| Linger::start(stop));
        linger.poll(stream, cx).map(Ok)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_refusal(cx))?;
        let last = bufs.iter().rfind(|buf| !buf.is_empty());
        if last.is_none_or(|last| bare::starts_at(last).is_none()) {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        }
        // One at a time, until it is the turn of the refusal.
        let first = bufs.iter().find(|buf| !buf.is_empty()).map_or(&[][..], |first| first);
        self.poll_write(cx, first)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    const BARE: &str = "HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\ndate: x\r\n\r\n";
    const DONE: &str = "HTTP/1.1 204 No Content\r\nx-request-id: 1\r\n\r\n";

    async fn pair() -> (Connection, TcpStream) {
        let tcp = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = tcp.local_addr();
        let mut listener =
            BoundedListener::new(tcp, Capacity::of_process(1, false), Duration::from_secs(60), 0);
        let (peer, (connection, _)) = tokio::join!(TcpStream::connect(addr), listener.accept());
        (connection, peer.unwrap())
    }

    async fn received(connection: Connection, mut peer: TcpStream) -> String {
        drop(connection);
        let mut text = String::new();
        peer.read_to_string(&mut text).await.unwrap();
        text
    }

    fn complete(text: &str) -> bool {
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        text.starts_with("HTTP/1.1 400 ") && head.contains("x-request-id: ") && body.ends_with('}')
    }

    #[tokio::test]
    async fn a_bare_refusal_leaves_completed_behind_what_was_before_it() {
        let (mut connection, peer) = pair().await;
        connection.write_all(format!("{DONE}{DONE}{BARE}").as_bytes()).await.unwrap();
        connection.flush().await.unwrap();
        let text = received(connection, peer).await;
        assert!(complete(text.strip_prefix(&format!("{DONE}{DONE}")).unwrap()), "{text}");

        let (mut connection, peer) = pair().await;
        let (mut left, total) = (vec![DONE, "body", "", BARE], DONE.len() + 4 + BARE.len());
        let mut written = 0;
        while written < total {
            let bufs: Vec<_> = left.iter().map(|text| io::IoSlice::new(text.as_bytes())).collect();
            let mut count = connection.write_vectored(&bufs).await.unwrap();
            written += count;
            for text in &mut left {
                let taken = count.min(text.len());
                *text = &text[taken..];
                count -= taken;
            }
        }
        assert_eq!(written, total);
        let text = received(connection, peer).await;
        assert!(complete(text.strip_prefix(&format!("{DONE}body")).unwrap()), "{text}");
    }

    #[tokio::test]
    async fn a_refusal_waits_for_a_peer_that_reads_slowly() {
        let (mut connection, mut peer) = pair().await;
        // Until the socket takes no more.
        let filler = vec![b'x'; 1 << 16];
        let mut sent = 0;
        let full = Duration::from_millis(200);
        while let Ok(count) = tokio::time::timeout(full, connection.write(&filler)).await {
            sent += count.unwrap();
        }
        let end = async {
            connection.write_all(BARE.as_bytes()).await.unwrap();
            connection.flush().await.unwrap();
            drop(connection);
        };
        let mut text = String::new();
        let (_, read) = tokio::join!(end, peer.read_to_string(&mut text));
        read.unwrap();
        assert!(complete(&text[sent..]), "{}", &text[sent..]);
    }
}
