//! Merges a copy of the buffer, taken when the scan began, with a live scan of the engine.
//!
//! If both have a key, the buffer wins, although the engine's value may be older or newer. Either way the
//! result is a value that the key had at or after the start of the scan, which is all that a live view
//! promises.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::ops::ControlFlow;
use std::vec;

use bytes::Bytes;

use super::layers::Changes;
use crate::store::{Scan, StoreError, Visited, Visitor, visit_scan};

/// Visits what `below` visits, with `changes` laid over it. Those must be in key order, and `None` removes a key.
///
/// # Errors
/// Those of `below`.
pub fn visit_merged(
    mut changes: Vec<(Bytes, Option<Bytes>)>,
    reverse: bool,
    below: impl FnOnce(Visitor<'_>) -> Visited,
    visitor: Visitor<'_>,
) -> Visited {
    if changes.is_empty() {
        return below(visitor);
    }
    if reverse {
        changes.reverse();
    }
    let mut changes = changes.into_iter().peekable();
    let flow = below(&mut |key: &[u8], value: &[u8]| {
        while let Some((changed, change)) =
            changes.next_if(|(changed, _)| if reverse { **changed >= *key } else { **changed <= *key })
        {
            if let Some(change) = change {
                visitor(&changed, &change)?;
            }
            if *changed == *key {
                return ControlFlow::Continue(());
            }
        }
        visitor(key, value)
    })?;
    if flow.is_break() {
        return Ok(flow);
    }
    visit_scan(changes.filter_map(|(key, value)| Some(Ok((key, value?)))), visitor)
}

pub(super) struct Merged<'a> {
    buffered: Peekable<vec::IntoIter<(Bytes, Option<Bytes>)>>,
    below: Peekable<Scan<'a>>,
    reverse: bool,
    ended: bool,
}

impl<'a> Merged<'a> {
    /// `buffered` must be in key order, and `below` in scan order.
    pub(super) fn new(mut buffered: Changes, below: Scan<'a>, reverse: bool) -> Self {
        if reverse {
            buffered.reverse();
        }
        Self { buffered: buffered.into_iter().peekable(), below: below.peekable(), reverse, ended: false }
    }

    /// Which source is next: `Less` for the buffer, `Greater` for the engine, `Equal` if both have the key.
    fn next_source(&mut self) -> Option<Ordering> {
        Some(match (self.buffered.peek(), self.below.peek()) {
            (None, None) => return None,
            (Some(_), None) => Ordering::Less,
            // Report an engine error immediately.
            (None, Some(_)) | (Some(_), Some(Err(_))) => Ordering::Greater,
            (Some((buffered, _)), Some(Ok((below, _)))) if self.reverse => below.cmp(buffered),
            (Some((buffered, _)), Some(Ok((below, _)))) => buffered.cmp(below),
        })
    }
}

impl Iterator for Merged<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.ended {
            let next_source = self.next_source()?;
            if next_source == Ordering::Greater {
                let item = self.below.next();
                self.ended = !matches!(item, Some(Ok(_)));
                return item;
            }
            if next_source == Ordering::Equal {
                self.below.next();
            }
            if let Some((key, Some(value))) = self.buffered.next() {
                return Some(Ok((key, value)));
            }
        }
        None
    }
}
