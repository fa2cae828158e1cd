//! A TCP stream that closes the connection if its peer stops reading, which frees the response that waits (I8).
//!
//! A peer may normally read nothing for the configured time. While other requests need the memory of its response, it
//! gets only a few seconds. Even a peer that reads slowly is disconnected if its caller keeps more than its share from
//! others, or is an end user whose memory an application waits for.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use borough_net::listen::lobby;
use borough_net::load::memory::MemoryBudget;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

/// How often a transfer that does not move on is asked for its memory.
pub const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A busy client may not read for a moment. This is less than the longest wait for memory.
const STALL_MIN: Duration = Duration::from_secs(3);

/// In the extensions of a response that holds memory.
#[derive(Clone)]
pub struct Holder {
    budget: Arc<MemoryBudget>,
    caller: u64,
}

impl Holder {
    pub fn new(budget: &Arc<MemoryBudget>, caller: u64) -> Self {
        Self { budget: Arc::clone(budget), caller }
    }
}

struct Shared {
    tcp: TcpStream,
    /// Of the last response that held memory. A later one waits behind it.
    holder: Option<Holder>,
}

/// Lets a request notice that its client has gone. hyper does not read while a request is served.
#[derive(Clone)]
pub struct Hangup(Weak<Mutex<Shared>>);

impl Hangup {
    /// Returns when the peer closes its side or sends more, which is how a TLS close looks. Use it only on the
    /// connection's task, after the body was read.
    pub async fn wait(&self) {
        std::future::poll_fn(|cx| {
            let Some(shared) = self.0.upgrade() else { return Poll::Ready(()) };
            shared.lock().tcp.poll_peek(cx, &mut ReadBuf::new(&mut [0])).map(drop)
        })
        .await;
    }

    /// Whether the peer has closed its side. It may still be waiting for its response.
    pub fn has_closed(&self) -> bool {
        self.0.upgrade().is_none_or(|shared| {
            let ready = shared.lock().tcp.ready(Interest::READABLE).now_or_never();
            ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
        })
    }

    /// See [`lobby::limit_unsent`].
    pub fn limit_unsent(&self, is_limited: bool) {
        if let Some(shared) = self.0.upgrade() {
            lobby::limit_unsent(&shared.lock().tcp, is_limited);
        }
    }

    /// Hangs up on a peer that does not read, once the memory of `holder` is wanted.
    pub fn when_wanted(&self, holder: Holder) {
        if let Some(shared) = self.0.upgrade() {
            shared.lock().holder = Some(holder);
        }
    }
}

pub struct PatientStream {
    /// Shared only with [`Hangup`], so never contended.
    shared: Arc<Mutex<Shared>>,
    stall_max: Duration,
    stalled: Option<Stall>,
}

/// A write has had to wait for the peer since the last flush.
struct Stall {
    /// When the peer last took something.
    progressed: Instant,
    next_check: Pin<Box<Sleep>>,
}

impl PatientStream {
    pub fn new(tcp: TcpStream, stall_max: Duration) -> Self {
        Self { shared: Arc::new(Mutex::new(Shared { tcp, holder: None })), stall_max, stalled: None }
    }

    pub fn hangup(&self) -> Hangup {
        Hangup(Arc::downgrade(&self.shared))
    }

    /// The next byte, without consuming it; 0 at the end of the stream.
    pub async fn peek(&self) -> io::Result<u8> {
        let mut byte = 0;
        std::future::poll_fn(|cx| {
            self.shared.lock().tcp.poll_peek(cx, &mut ReadBuf::new(std::slice::from_mut(&mut byte)))
        })
        .await?;
        Ok(byte)
    }

    /// What came of a write, which fails once the peer has taken nothing for too long.
    fn in_time(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            if let Some(stall) = &mut self.stalled {
                stall.progressed = Instant::now();
            }
            return written;
        }
        let Stall { progressed, next_check } = self.stalled.get_or_insert_with(|| Stall {
            progressed: Instant::now(),
            next_check: Box::pin(tokio::time::sleep(self.stall_max.min(STALL_MIN))),
        });
        loop {
            ready!(next_check.as_mut().poll(cx));
            let (now, end) = (Instant::now(), *progressed + self.stall_max);
            let is_wanted = |Holder { budget, caller }: &Holder| {
                budget.is_crowding_out(*caller)
                    || budget.holds_up_application(*caller)
                    || (now >= *progressed + STALL_MIN && budget.is_wanted_from(*caller))
            };
            if now >= end || self.shared.lock().holder.as_ref().is_some_and(is_wanted) {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            next_check.as_mut().reset((now + CHECK_EVERY).min(end));
        }
    }
}

impl AsyncRead for PatientStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.shared.lock().tcp).poll_read(cx, buf)
    }
}

impl AsyncWrite for PatientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.shared.lock().tcp).poll_write(cx, buf);
        self.in_time(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.shared.lock().tcp).poll_write_vectored(cx, bufs);
        self.in_time(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.shared.lock().tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper and TLS flush only once they have written all that they hold.
        self.stalled = None;
        Pin::new(&mut self.shared.lock().tcp).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.shared.lock().tcp).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use borough_net::load::memory::Amount;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_peer_that_takes_nothing_for_too_long_loses_the_stream() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stall_max = Duration::from_millis(200);
        let mut stream = PatientStream::new(listener.accept().await.unwrap().0, stall_max);
        let filler = vec![b'x'; 1 << 16];
        // The second time shows that the time counts from the last byte taken.
        for _ in 0..2 {
            let (mut last, mut sent) = (Instant::now(), 0);
            let error = loop {
                match stream.write(&filler).await {
                    Ok(count) => (last, sent) = (Instant::now(), sent + count),
                    Err(error) => break error,
                }
            };
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            assert!(last.elapsed() >= stall_max);
            peer.read_exact(&mut vec![0; sent]).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_peer_loses_the_stream_only_if_its_caller_crowds_out_another() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = PatientStream::new(listener.accept().await.unwrap().0, Duration::from_secs(60));
        let budget = MemoryBudget::new(Amount { memory: 1 << 20, ..Amount::UNLIMITED });
        let reserve =
            |caller, bytes| budget.reserve(caller, Amount::memory(bytes), Instant::now() + STALL_MIN);
        let _held = reserve(1, 1 << 20).await.unwrap();
        stream.hangup().when_wanted(Holder::new(&budget, 1));
        let mut takes_a_byte = async || {
            let cx = &mut Context::from_waker(std::task::Waker::noop());
            let is_kept = stream.in_time(cx, Poll::Pending).is_pending();
            tokio::time::sleep(CHECK_EVERY).await;
            is_kept && stream.in_time(cx, Poll::Ready(Ok(1))).is_ready()
        };
        for _ in 0..2 * STALL_MIN.as_secs() {
            assert!(takes_a_byte().await);
        }
        // The caller itself waits, then one who wants more than a share, and then one who does not.
        for (caller, bytes, is_kept) in [(1, 1 << 19, true), (2, 1 << 20, true), (2, 1 << 19, false)] {
            let mut waiting = Box::pin(reserve(caller, bytes));
            assert!(futures::poll!(&mut waiting).is_pending());
            assert_eq!(takes_a_byte().await, is_kept);
        }
    }
}
