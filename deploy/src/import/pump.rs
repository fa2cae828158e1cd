//! Keeps requests in flight, within limits on their number and bytes.
//!
//! Two rows with the same key are never in flight together, so the result is that of writing them in input order.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use borough_client::Client;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::report::Report;
use super::rows::{Destination, Document, Window};
use super::send::Sender;
use super::{collections, requests};
use crate::cli::ImportArgs;

const SAVE_EVERY: Duration = Duration::from_secs(1);
/// How long requests in flight may take after an interruption. Later ones count as not sent.
const GRACE: Duration = Duration::from_secs(3);

/// Sends all windows.
///
/// # Errors
/// When a request fails for good, or `stop` is cancelled.
pub async fn run(
    client: &Client,
    args: &ImportArgs,
    windows: mpsc::Receiver<Window>,
    report: &mut Report<'_>,
    stop: CancellationToken,
) -> Result<()> {
    let grace_over = async {
        stop.cancelled().await;
        tokio::time::sleep(GRACE).await;
    };
    tokio::select! {
        result = pump(client, args, windows, report, &stop) => result,
        () = grace_over => Err(anyhow!("interrupted")),
    }
}

async fn pump(
    client: &Client,
    args: &ImportArgs,
    mut windows: mpsc::Receiver<Window>,
    report: &mut Report<'_>,
    stop: &CancellationToken,
) -> Result<()> {
    let (mut queue, mut in_flight) = (Queue::default(), FuturesUnordered::new());
    let mut prepared = None;
    // Once set, nothing new is sent, but requests in flight still count.
    let mut end = None;
    let mut save = tokio::time::interval(SAVE_EVERY);
    loop {
        while end.is_none()
            && in_flight.len() < usize::from(args.concurrency)
            && let Some((destination, documents)) = queue.next(usize::from(args.batch))
        {
            in_flight.push(async move {
                let sent = Sender { client, args, destination: &destination }.send(&documents).await;
                (destination, documents, sent)
            });
        }
        if let Some(result) = end.take_if(|_| in_flight.is_empty()) {
            return result;
        }
        tokio::select! {
            window = windows.recv(), if end.is_none() && queue.is_empty() => {
                let Some(Window { destination, documents, settled }) = window else {
                    end = Some(Ok(()));
                    continue;
                };
                for (place, status) in settled {
                    report.row(place, status)?;
                }
                let Some(destination) = destination else { continue };
                if prepared.as_ref() != Some(&destination) {
                    match collections::prepare(client, args, &destination).await {
                        Ok(note) => note.iter().for_each(|note| report.note(note)),
                        Err(error) => end = Some(Err(error)),
                    }
                    prepared = Some(Arc::clone(&destination));
                }
                queue.held = Some((destination, documents));
            }
            Some((destination, documents, (statuses, result))) = in_flight.next() => {
                queue.release(&documents);
                report.request(&destination.name, &documents, statuses)?;
                if result.is_err() {
                    end = Some(result);
                }
            }
            _ = save.tick() => report.save(),
            () = stop.cancelled(), if end.is_none() => end = Some(Err(anyhow!("interrupted"))),
        }
    }
}

type Batch = (Arc<Destination>, Vec<Document>);

#[derive(Default)]
struct Queue {
    /// A window that waits until none of its keys is in flight.
    held: Option<Batch>,
    ready: VecDeque<Batch>,
    /// Hashes of the keys that are ready or in flight.
    keys: HashSet<u64>,
    bytes_in_flight: usize,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.held.is_none() && self.ready.is_empty()
    }

    /// The next request that may be sent now.
    fn next(&mut self, batch: usize) -> Option<Batch> {
        let free = |(_, documents): &mut Batch| {
            !documents.iter().any(|document| self.keys.contains(&document.key_hash))
        };
        if let Some((destination, documents)) = self.held.take_if(free) {
            self.keys.extend(documents.iter().map(|document| document.key_hash));
            let requests = requests::side_by_side(requests::split(documents, batch));
            self.ready.extend(requests.into_iter().map(|documents| (Arc::clone(&destination), documents)));
        }
        let bytes = self.bytes_in_flight + requests::bytes(&self.ready.front()?.1);
        if bytes > requests::IN_FLIGHT_BYTES_MAX {
            return None;
        }
        self.bytes_in_flight = bytes;
        self.ready.pop_front()
    }

    fn release(&mut self, documents: &[Document]) {
        self.bytes_in_flight -= requests::bytes(documents);
        for document in documents {
            self.keys.remove(&document.key_hash);
        }
    }
}
