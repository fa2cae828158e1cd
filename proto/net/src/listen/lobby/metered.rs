//! A socket that charges its traffic to a [`Seat`], and fails once that is evicted. It lies below TLS.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::Seat;

pub struct Metered<S> {
    inner: S,
    seat: Seat,
    /// Wakes the connection's task. `None` after admission.
    evicted: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Whatever still arrives is thrown away.
    is_shut_down: bool,
}

impl<S> Metered<S> {
    pub fn new(inner: S, seat: Seat) -> Self {
        let evicted = Some(Box::pin(seat.0.eviction.clone().cancelled_owned()));
        Self { inner, seat, evicted, is_shut_down: false }
    }

    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    pub fn seat(&self) -> &Seat {
        &self.seat
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.seat.is_admitted() {
            self.evicted = None;
        }
        if self.evicted.as_mut().is_some_and(|evicted| evicted.as_mut().poll(cx).is_ready()) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }

    fn record(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.seat.update(|guest| match written {
            Poll::Ready(_) => guest.progressed = Instant::now(),
            Poll::Pending => guest.usage.is_stalled = true,
        });
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        if !self.is_shut_down {
            self.seat.update(|guest| {
                let usage = &mut guest.usage;
                usage.input = usage.input.saturating_add(buf.filled().len() - before);
                usage.input_peak = usage.input_peak.max(usage.input);
            });
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        let written = Pin::new(&mut self.inner).poll_write(cx, buf);
        self.record(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        let written = Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        self.record(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper and TLS flush only once they have written all that they hold.
        self.seat.update(|guest| {
            let usage = &mut guest.usage;
            (usage.heads, usage.bodies, usage.is_stalled) = (0, 0, false);
        });
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
