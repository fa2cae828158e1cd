//! What bodies, replies and responses count against each limit of a budget.

use std::ops::{Add, Sub};

/// A body or a reply of this size is part of the cost of its connection, and needs no memory from the budget.
pub const SMALL_BYTES_MAX: usize = 16 << 10;
/// A body is held as it came, as it was parsed, on its way to a node, and in the response that repeats it.
const BODY_COPIES: usize = 4;
/// A reply is held as documents, and in the message or response that is made of them.
const REPLY_COPIES: usize = 2;

/// The limit that leaves no room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    #[error("too much data in flight for the server's memory; retry, or send fewer large requests at a time")]
    Memory,
    #[error("too much request data in flight (limits.body-bytes-max)")]
    Bodies,
    #[error("too much response data in flight (limits.answer-bytes-max)")]
    Replies,
    #[error("too many events are waiting for slow consumers (limits.answer-bytes-max); resume later")]
    Events,
    #[error(
        "too many requests are arriving for the server's memory; retry, or send fewer large requests at a time"
    )]
    Early,
}

/// Bytes of memory, and the bytes of data that count against a router's other limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub memory: usize,
    pub bodies: usize,
    pub replies: usize,
    pub events: usize,
    /// Memory that a request holds before its turn. It is not part of `memory`.
    pub early: usize,
}

fn unless_small(bytes: usize) -> usize {
    if bytes <= SMALL_BYTES_MAX { 0 } else { bytes }
}

impl Amount {
    pub const UNLIMITED: Self = Self::each(usize::MAX / 4);

    const fn each(bytes: usize) -> Self {
        Self { memory: bytes, bodies: bytes, replies: bytes, events: bytes, early: bytes }
    }

    pub const fn memory(memory: usize) -> Self {
        Self { memory, ..Self::each(0) }
    }

    /// A whole body, with the copies that serving it takes.
    pub(super) fn body(bytes: usize) -> Self {
        Self { bodies: bytes, ..Self::memory(unless_small(bytes) * BODY_COPIES) }
    }

    /// What has arrived of a body whose request has not had its turn.
    pub(super) fn arrived(bytes: usize) -> Self {
        Self { bodies: bytes, ..Self::early(unless_small(bytes)) }
    }

    pub(super) const fn early(early: usize) -> Self {
        Self { early, ..Self::each(0) }
    }

    /// Replies of nodes, until the response is made of them.
    pub fn reply(bytes: usize) -> Self {
        Self {
            replies: unless_small(bytes),
            ..Self::memory(unless_small(bytes).saturating_mul(REPLY_COPIES))
        }
    }

    /// A response that waits for its client.
    pub fn response(bytes: usize) -> Self {
        Self { replies: unless_small(bytes), ..Self::memory(unless_small(bytes)) }
    }

    pub(super) fn parsed(bytes: usize) -> Self {
        Self::memory(unless_small(bytes))
    }

    /// Credit that may not be needed.
    pub(super) fn spare(bytes: usize) -> Self {
        Self::memory(bytes.saturating_mul(REPLY_COPIES))
    }

    pub(super) fn zip(self, other: Self, join: impl Fn(usize, usize) -> usize) -> Self {
        Self {
            memory: join(self.memory, other.memory),
            bodies: join(self.bodies, other.bodies),
            replies: join(self.replies, other.replies),
            events: join(self.events, other.events),
            early: join(self.early, other.early),
        }
    }

    pub fn of(self, limit: Limit) -> usize {
        match limit {
            Limit::Memory => self.memory,
            Limit::Bodies => self.bodies,
            Limit::Replies => self.replies,
            Limit::Events => self.events,
            Limit::Early => self.early,
        }
    }
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip(other, usize::saturating_add)
    }
}

impl Sub for Amount {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.zip(other, |held, released| {
            assert!(held >= released, "{released} of {held} reserved bytes are released");
            held - released
        })
    }
}
