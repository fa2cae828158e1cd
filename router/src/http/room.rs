//! Room for the bytes that requests under way hold, all of them together (I8).

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// So many bytes, of which each request takes what it holds.
#[derive(Debug)]
pub struct Room {
    bytes_max: usize,
    /// Who holds no more than this takes nothing.
    small_max: usize,
    taken: AtomicUsize,
}

impl Room {
    pub fn new(bytes_max: usize, small_max: usize) -> Self {
        Self { bytes_max, small_max, taken: AtomicUsize::new(0) }
    }

    /// The fraction in use.
    pub fn used_ratio(&self) -> f64 {
        self.taken.load(Ordering::Relaxed) as f64 / self.bytes_max as f64
    }

    /// Whether a request that holds nothing yet would find room for `bytes`.
    pub fn has(&self, bytes: u64) -> bool {
        let left = || self.bytes_max.saturating_sub(self.taken.load(Ordering::Relaxed));
        bytes <= self.small_max as u64 || bytes <= left() as u64
    }

    /// `bytes` with room for them, found or not, until they are written or given up.
    pub fn hold(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        if bytes.len() <= self.small_max { bytes } else { Taken::nothing(Arc::clone(self)).hold(bytes) }
    }

    /// What is taken for so many bytes.
    fn counted(&self, bytes: usize) -> usize {
        if bytes <= self.small_max { 0 } else { bytes }
    }
}

/// What one request holds, until it is dropped.
#[derive(Debug)]
pub struct Taken<R: Deref<Target = Room>> {
    room: R,
    bytes: AtomicUsize,
}

impl<R: Deref<Target = Room>> Taken<R> {
    pub fn nothing(room: R) -> Self {
        Self { room, bytes: AtomicUsize::new(0) }
    }

    pub fn room(&self) -> &Room {
        &self.room
    }

    /// Takes more, or gives all back if there is not so much room.
    pub fn more(&self, bytes: usize) -> bool {
        let fits = self.take(bytes);
        if !fits {
            self.give_back();
        }
        fits
    }

    /// Takes more in any case, and answers whether there was so much room.
    fn take(&self, bytes: usize) -> bool {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let more = self.room.counted(before + bytes) - self.room.counted(before);
        more == 0 || self.room.taken.fetch_add(more, Ordering::Relaxed) + more <= self.room.bytes_max
    }

    pub fn give_back(&self) {
        let counted = self.room.counted(self.bytes.swap(0, Ordering::Relaxed));
        if counted > 0 {
            self.room.taken.fetch_sub(counted, Ordering::Relaxed);
        }
    }
}

impl Taken<Arc<Room>> {
    /// `bytes`, which have been made of what was held and take its place until they are written or given up.
    pub fn hold(self, bytes: Bytes) -> Bytes {
        self.give_back();
        self.take(bytes.len());
        Bytes::from_owner(Held { bytes, _taken: self })
    }
}

impl<R: Deref<Target = Room>> Drop for Taken<R> {
    fn drop(&mut self) {
        // Most requests have taken nothing.
        if *self.bytes.get_mut() > 0 {
            self.give_back();
        }
    }
}

/// Bytes and their room.
struct Held {
    bytes: Bytes,
    _taken: Taken<Arc<Room>>,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
