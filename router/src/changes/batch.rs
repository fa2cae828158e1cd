//! Frames events and the token after them as a JSON page, Server-Sent Events or NDJSON.

use std::sync::Arc;

use borough_net::load::memory::{Amount, Limit, MemoryBudget, Rule};
use bytes::{BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use http::header::ACCEPT;

use crate::fair::Client;
use crate::http::answer::put_json;
use crate::http::memory::{count_refusal, held};
use crate::http::refusal::Refusal;

const BYTES_MAX: usize = 1 << 20;
/// The batch size while slow consumers hold much of the memory for unsent batches.
const SMALL_BYTES_MAX: usize = 8 << 10;
/// Batches up to this size are sent even when that memory is used up.
const UNCOUNTED_BYTES_MAX: usize = 32 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Page,
    EventStream,
    Ndjson,
}

impl Format {
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Page => "application/json",
            Self::EventStream => "text/event-stream",
            Self::Ndjson => "application/x-ndjson",
        }
    }

    /// The format that `Accept` prefers, or a page.
    pub fn accepted(headers: &HeaderMap) -> Self {
        let mut best = (Self::Page, 0.0);
        let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        for entry in values.flat_map(|value| value.split(',')).map(str::to_ascii_lowercase) {
            let mut parts = entry.split(';').map(str::trim);
            let format = match parts.next() {
                Some("application/json") => Self::Page,
                Some("text/event-stream") => Self::EventStream,
                Some("application/x-ndjson" | "application/ndjson") => Self::Ndjson,
                _ => continue,
            };
            let quality: f32 = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0);
            if quality > best.1 {
                best = (format, quality);
            }
        }
        best.0
    }

    /// The last message of a stream that cannot continue.
    pub fn problem(self, refusal: Refusal) -> Bytes {
        let (before, after) = match self {
            Self::EventStream => ("event: problem\ndata: ", "\n\n"),
            Self::Page | Self::Ndjson => (r#"{"problem":"#, "}\n"),
        };
        let mut out = BytesMut::from(before);
        put_json(&mut out, &refusal.into_problem());
        out.put_slice(after.as_bytes());
        out.freeze()
    }
}

/// The events between two tokens.
pub struct Batch {
    format: Format,
    out: BytesMut,
    events: u32,
    events_max: u32,
    memory: Arc<MemoryBudget>,
    client: Client,
}

impl Batch {
    pub fn new(format: Format, events_max: u32, memory: &Arc<MemoryBudget>, client: Client) -> Self {
        let out = BytesMut::from(if format == Format::Page { r#"{"items":["# } else { "" });
        Self { format, out, events: 0, events_max, memory: Arc::clone(memory), client }
    }

    pub fn is_empty(&self) -> bool {
        self.events == 0
    }

    fn bytes_max(&self) -> usize {
        // Events have a limit of their own, so that slow consumers cannot crowd other responses out.
        let max = self.memory.max();
        if self.memory.reserved().events < max.events.min(max.memory) / 2 {
            BYTES_MAX
        } else {
            SMALL_BYTES_MAX
        }
    }

    /// The events and bytes that still fit.
    pub fn left(&self) -> (u32, u32) {
        (self.events_max.saturating_sub(self.events), self.bytes_max().saturating_sub(self.out.len()) as u32)
    }

    pub fn is_full(&self) -> bool {
        matches!(self.left(), (0, _) | (_, 0))
    }

    /// Whether it must end even in the middle of a transaction.
    pub fn is_overfull(&self) -> bool {
        self.out.len() >= 2 * self.bytes_max()
    }

    /// Adds an event of that type. `write` appends its JSON, without line breaks.
    pub fn push(&mut self, event_type: &str, write: impl FnOnce(&mut BytesMut)) {
        match self.format {
            Format::Page if self.events > 0 => self.put(&[","]),
            Format::EventStream => self.put(&["event: ", event_type, "\ndata: "]),
            Format::Page | Format::Ndjson => {}
        }
        write(&mut self.out);
        match self.format {
            Format::Page => {}
            Format::EventStream => self.put(&["\n\n"]),
            Format::Ndjson => self.put(&["\n"]),
        }
        self.events += 1;
    }

    /// The bytes to send, which count as unsent until they are dropped.
    ///
    /// # Errors
    /// 503 for large events while there is no memory for them.
    pub fn finish(mut self, token: &str) -> Result<Bytes, Refusal> {
        const MEMBER: &str = r#""nextPageToken":""#;
        match self.format {
            Format::Page => self.put(&["],", MEMBER, token, "\"}"]),
            Format::EventStream => {
                self.put(&["event: checkpoint\nid: ", token, "\ndata: {", MEMBER, token, "\"}\n\n"])
            }
            Format::Ndjson => self.put(&["{", MEMBER, token, "\"}\n"]),
        }
        let (bytes, mut reservation) = (self.out.len(), self.memory.reservation(self.client.0));
        let (events, rule) =
            if bytes <= UNCOUNTED_BYTES_MAX { (0, Rule::Always) } else { (bytes, Rule::Growth) };
        reservation
            .resize(Amount { events, ..Amount::memory(bytes) }, rule)
            .inspect_err(|_| count_refusal(Limit::Events))?;
        Ok(held(self.out.freeze(), reservation))
    }

    fn put(&mut self, parts: &[&str]) {
        parts.iter().for_each(|part| self.out.put_slice(part.as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_chooses_the_format() {
        for (accept, format) in [
            ("*/*", Format::Page),
            ("Text/Event-Stream; charset=utf-8", Format::EventStream),
            ("application/json;q=0.5, application/x-ndjson", Format::Ndjson),
            ("application/json, text/event-stream", Format::Page),
            ("text/event-stream;q=0", Format::Page),
        ] {
            assert_eq!(Format::accepted(&HeaderMap::from_iter([(ACCEPT, accept.parse().unwrap())])), format);
        }
    }

    #[test]
    fn unsent_batches_are_bounded_and_never_block_small_events() {
        let room = MemoryBudget::new(Amount { events: 4 << 20, ..Amount::UNLIMITED });
        let fill = |event_bytes| {
            let mut batch = Batch::new(Format::Ndjson, 1000, &room, Client(1));
            while !batch.is_full() {
                batch.push("", |out| out.put_bytes(b'1', event_bytes));
            }
            batch.finish("token")
        };
        let stalled: Vec<_> = (0..100).filter_map(|_| fill(100_000).ok()).collect();
        assert!((3 << 20..=4 << 20).contains(&stalled.iter().map(Bytes::len).sum::<usize>()));
        assert!(fill(100_000).is_err() && fill(1000).is_ok());
        drop(stalled);
        assert!(fill(100_000).unwrap().len() >= BYTES_MAX);
    }
}
