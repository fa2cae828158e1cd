//! The replies that wait to be sent on one stream, and their memory.
//!
//! Many requests share a stream, and their replies are packed into few messages. A reply keeps its memory reserved until
//! it is sent (I8). A caller that stops reading would keep that memory for ever, so [`Outbox::watch`] ends its stream.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use borough_net::exchange::turn::{Batching, others_first};
use borough_net::load::memory::Reservation;
use borough_proto::wire;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::room::Outgoing;

/// The most replies that wait on one stream.
const QUEUED_MAX: usize = 1024;
/// The most replies in one message.
const PACKED_MAX: usize = 512;
/// The size limit of a message. A larger reply is sent on its own.
const PACKED_BYTES_MAX: usize = 1 << 20;
/// A caller that waited for these replies would have given its stream up by then.
const STALL_MAX: Duration = Duration::from_secs(15);

pub(super) struct Outbox {
    /// `None` once the stream has ended.
    queue: Mutex<Option<Queue>>,
}

struct Queue {
    receiver: mpsc::Receiver<Outgoing>,
    /// The first reply of the next message, if it has left `receiver`.
    leftover: Option<Outgoing>,
    /// The memory of the last message. The connection asks for the next one when it has sent that.
    sending: Vec<Reservation>,
    /// How many have been packed.
    messages: u64,
}

/// Where the first reply of a message comes from.
#[derive(PartialEq, Eq)]
enum FirstReply {
    /// The reply did not fit into the last message.
    Leftover,
    /// The reply has just arrived, and more may be about to.
    New,
}

/// Ends the queue with the stream.
struct Sending {
    outbox: Arc<Outbox>,
    batching: Batching,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.outbox.queue.lock().take();
    }
}

impl Outbox {
    pub fn new() -> (mpsc::Sender<Outgoing>, Arc<Self>) {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let queue = Queue { receiver, leftover: None, sending: Vec::new(), messages: 0 };
        (sender, Arc::new(Self { queue: Mutex::new(Some(queue)) }))
    }

    /// Packs the ready replies into messages of limited size. An oversized one would end the stream for all requests.
    pub fn messages(self: Arc<Self>) -> impl Stream<Item = Vec<wire::DataReply>> {
        let sending = Sending { outbox: self, batching: Batching::default() };
        futures::stream::unfold(sending, |mut sending| async move {
            let first = std::future::poll_fn(|cx| sending.outbox.poll_first(cx)).await?;
            if first == FirstReply::New && sending.batching.should_yield() {
                others_first().await;
            }
            let replies = sending.outbox.queue.lock().as_mut()?.pack();
            sending.batching.record(replies.len());
            Some((replies, sending))
        })
    }

    /// Waits for the first reply of a message. `None` once the stream has ended.
    fn poll_first(&self, cx: &mut Context<'_>) -> Poll<Option<FirstReply>> {
        let mut queue = self.queue.lock();
        let Some(queue) = queue.as_mut() else { return Poll::Ready(None) };
        queue.sending.clear();
        if queue.leftover.is_some() {
            return Poll::Ready(Some(FirstReply::Leftover));
        }
        queue.leftover = std::task::ready!(queue.receiver.poll_recv(cx));
        Poll::Ready(queue.leftover.is_some().then_some(FirstReply::New))
    }

    /// Returns when the stream has ended. It ends one whose caller takes none of its replies, which frees their memory.
    pub async fn watch(self: Arc<Self>) {
        let mut stalled_at = None;
        loop {
            tokio::time::sleep(STALL_MAX).await;
            let mut guard = self.queue.lock();
            let Some(queue) = guard.as_ref() else { return };
            let has_replies =
                !queue.receiver.is_empty() || queue.leftover.is_some() || !queue.sending.is_empty();
            if has_replies && stalled_at == Some(queue.messages) {
                tracing::warn!("ending the stream of a router or client that does not read its replies");
                guard.take();
                return;
            }
            stalled_at = has_replies.then_some(queue.messages);
        }
    }
}

impl Queue {
    fn pack(&mut self) -> Vec<wire::DataReply> {
        let mut replies = Vec::new();
        let mut bytes = 0;
        while replies.len() < PACKED_MAX
            && let Some(next) = self.leftover.take().or_else(|| self.receiver.try_recv().ok())
        {
            bytes += next.bytes;
            if bytes > PACKED_BYTES_MAX && !replies.is_empty() {
                self.leftover = Some(next);
                break;
            }
            replies.push(next.reply);
            self.sending.extend(next.memory);
        }
        self.messages += 1;
        replies
    }
}

#[cfg(test)]
mod tests {
    use borough_net::load::memory::{Amount, MemoryBudget};
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_that_does_not_read_loses_its_stream_and_its_memory() {
        let (budget, (sender, outbox)) = (MemoryBudget::new(Amount::UNLIMITED), Outbox::new());
        let mut messages = Box::pin(Arc::clone(&outbox).messages());
        for _ in 0..3 {
            let mut memory = budget.reservation(1);
            memory.set(Amount::memory(1));
            let reply =
                Outgoing { reply: wire::DataReply::default(), bytes: PACKED_BYTES_MAX, memory: Some(memory) };
            assert!(sender.try_send(reply).is_ok());
        }
        for reserved in [3, 2] {
            assert_eq!(messages.next().await.unwrap().len(), 1);
            assert_eq!(budget.reserved().memory, reserved);
        }
        outbox.watch().await;
        assert_eq!((budget.reserved().memory, messages.next().await), (0, None));
        assert!(sender.is_closed());
    }
}
