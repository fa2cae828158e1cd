//! Keeps requests in flight, within limits on their number and bytes.
//!
//! Two rows with the same key are never in flight together, so the result is that of writing them in input order.
//! [`Order`] does the same for unique values. Only a row that comes before its target is [`Deferred`].

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use borough_client::Client;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::deferred::Deferred;
use super::report::Report;
use super::rows::{Batch, Destination, Document, RowWindow, Status};
use super::send::Sender;
use super::unique::Order;
use super::{collections, requests, schema};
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
    windows: mpsc::Receiver<RowWindow>,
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
    mut windows: mpsc::Receiver<RowWindow>,
    report: &mut Report<'_>,
    stop: &CancellationToken,
) -> Result<()> {
    let (mut queue, mut in_flight) = (Queue::default(), FuturesUnordered::new());
    // Once set, nothing new is sent, but requests in flight still count.
    let mut failure = None;
    let mut input_ended = false;
    let mut deferred = Deferred::new(args.replace);
    let mut save = tokio::time::interval(SAVE_EVERY);
    loop {
        if failure.is_none() {
            failure = Box::pin(queue.refill(client, args)).await.err();
        }
        while failure.is_none()
            && in_flight.len() < usize::from(args.concurrency)
            && let Some((destination, documents)) = queue.next()
        {
            in_flight.push(async move {
                let sent = Sender::new(client, args, &destination).send(&documents).await;
                (destination, documents, sent)
            });
        }
        if in_flight.is_empty() && (failure.is_some() || input_ended) {
            if failure.is_none() {
                (queue.held, queue.is_repeating) = (deferred.next_window()?, true);
            }
            if failure.is_some() || queue.held.is_none() {
                return failure.map_or(Ok(()), Err);
            }
            continue;
        }
        tokio::select! {
            window = windows.recv(), if failure.is_none() && !input_ended && queue.wants_window() => {
                let Some(RowWindow { destination, documents, settled }) = window else {
                    input_ended = true;
                    continue;
                };
                for (place, status) in settled {
                    report.row(place, status)?;
                }
                queue.held = destination.map(|destination| (destination, documents));
            }
            Some((destination, documents, (statuses, result))) = in_flight.next() => {
                let results = queue.settle(documents, statuses);
                let mut finished = Vec::new();
                for (document, status) in results {
                    if let Some(earlier) = deferred.supersede(&document, &status) {
                        report.row(earlier, Status::Replaced)?;
                    }
                    finished.extend(deferred.settle(&destination, document, status)?);
                }
                report.request(&destination.name, finished)?;
                failure = result.err().or(failure);
            }
            _ = save.tick() => report.save(),
            () = stop.cancelled(), if failure.is_none() => failure = Some(anyhow!("interrupted")),
        }
    }
}

#[derive(Default)]
struct Queue {
    /// A window that waits for earlier rows.
    held: Option<Batch>,
    /// Where the rows that are ready or in flight go.
    destination: Option<Arc<Destination>>,
    order: Order,
    ready: VecDeque<Vec<Document>>,
    /// Hashes of the keys that are ready or in flight.
    keys: HashSet<u64>,
    bytes_in_flight: usize,
    /// Whether the windows are those of deferred rows, whose collections are already prepared.
    is_repeating: bool,
}

impl Queue {
    fn wants_window(&self) -> bool {
        self.held.is_none() && self.ready.is_empty()
    }

    /// Makes the next wave or window ready, if it may start. Afterwards `keys` is empty only if no row is left.
    async fn refill(&mut self, client: &Client, args: &ImportArgs) -> Result<()> {
        if self.keys.is_empty()
            && let Some(wave) = self.order.next_wave()
        {
            self.add(args, wave);
            return Ok(());
        }
        let may_start = |(destination, documents): &mut Batch| {
            self.keys.is_empty()
                || (self.destination.as_ref() == Some(&*destination)
                    && self.order.allows_overlap()
                    && !documents.iter().any(|document| self.keys.contains(&document.key_hash)))
        };
        let Some((destination, documents)) = self.held.take_if(may_start) else { return Ok(()) };
        if self.destination.as_ref() != Some(&destination) {
            if !self.is_repeating {
                collections::prepare(client, args, &destination).await?;
            }
            self.order = if args.verify || is_sequential(args) {
                Order::default()
            } else {
                Order::new(schema::indexes(client, &destination.name).await?)
            };
            self.destination = Some(Arc::clone(&destination));
        }
        let wave = self.order.start(&Sender::new(client, args, &destination), documents).await?;
        self.add(args, wave);
        Ok(())
    }

    fn add(&mut self, args: &ImportArgs, documents: Vec<Document>) {
        self.keys.extend(documents.iter().map(|document| document.key_hash));
        if is_sequential(args) {
            self.ready.extend(documents.into_iter().map(|document| vec![document]));
        } else {
            self.ready.extend(requests::side_by_side(requests::split(documents, usize::from(args.batch))));
        }
    }

    /// The next request that may be sent now.
    fn next(&mut self) -> Option<Batch> {
        let bytes = self.bytes_in_flight + requests::bytes(self.ready.front()?);
        if bytes > requests::IN_FLIGHT_BYTES_MAX {
            return None;
        }
        self.bytes_in_flight = bytes;
        self.destination.clone().zip(self.ready.pop_front())
    }

    /// Ends a request. Returns the rows that are finished.
    fn settle(&mut self, documents: Vec<Document>, statuses: Vec<Option<Status>>) -> Vec<(Document, Status)> {
        self.bytes_in_flight -= requests::bytes(&documents);
        let settle = |(document, status): (Document, Option<Status>)| {
            self.keys.remove(&document.key_hash);
            self.order.settle(document, status?)
        };
        documents.into_iter().zip(statuses).filter_map(settle).collect()
    }
}

/// One row at a time gains nothing from another order, so it keeps that of the input.
fn is_sequential(args: &ImportArgs) -> bool {
    args.batch == 1 && args.concurrency == 1
}
