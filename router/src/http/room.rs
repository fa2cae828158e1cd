//! Room for the bytes that requests under way hold, all of them together (I8).

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::fair::{self, Client, Holdings};

/// So many bytes, of which each request takes what it holds.
#[derive(Debug)]
pub struct Room {
    bytes_max: usize,
    /// Who holds no more than this takes nothing.
    small_max: usize,
    taken: AtomicUsize,
    holdings: Holdings,
}

impl Room {
    pub fn new(bytes_max: usize, small_max: usize) -> Self {
        Self { bytes_max, small_max, taken: AtomicUsize::new(0), holdings: Holdings::default() }
    }

    /// The fraction in use.
    pub fn used_ratio(&self) -> f64 {
        self.taken.load(Ordering::Relaxed) as f64 / self.bytes_max as f64
    }

    /// Whether a request that holds nothing yet would find room for `bytes`.
    pub fn has(&self, client: Client, bytes: u64) -> bool {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let total = || self.taken.load(Ordering::Relaxed).saturating_add(bytes);
        bytes <= self.small_max
            || fair::allows(self.bytes_max, total(), || self.holdings.of(client).saturating_add(bytes))
    }

    /// `bytes` with room for them, found or not, until they are written or given up.
    pub fn hold(self: &Arc<Self>, client: Client, bytes: Bytes) -> Bytes {
        if bytes.len() <= self.small_max {
            bytes
        } else {
            Taken::nothing(Arc::clone(self), client).hold(bytes)
        }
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
    client: Client,
    bytes: AtomicUsize,
}

impl<R: Deref<Target = Room>> Taken<R> {
    pub fn nothing(room: R, client: Client) -> Self {
        Self { room, client, bytes: AtomicUsize::new(0) }
    }

    /// See [`Room::has`].
    pub fn has_room(&self, bytes: u64) -> bool {
        self.room.has(self.client, bytes)
    }

    /// Takes more, or gives all back if there is not so much room.
    pub fn more(&self, bytes: usize) -> bool {
        let fits = self.take(bytes);
        if !fits {
            self.give_back();
        }
        fits
    }

    /// Like [`Self::more`], but stops at three quarters of the room, so that the request still fits beside small ones.
    pub fn more_up_to_most(&self, bytes: usize) -> bool {
        let most = (self.room.bytes_max / 4 * 3).saturating_sub(self.bytes.load(Ordering::Relaxed));
        self.more(bytes.min(most))
    }

    /// Takes more in any case, and answers whether there was so much room.
    fn take(&self, bytes: usize) -> bool {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let more = self.room.counted(before + bytes) - self.room.counted(before);
        if more == 0 {
            return true;
        }
        self.room.holdings.add(self.client, more);
        let total = self.room.taken.fetch_add(more, Ordering::Relaxed) + more;
        fair::allows(self.room.bytes_max, total, || self.room.holdings.of(self.client))
    }

    pub fn give_back(&self) {
        let counted = self.room.counted(self.bytes.swap(0, Ordering::Relaxed));
        if counted > 0 {
            self.room.taken.fetch_sub(counted, Ordering::Relaxed);
            self.room.holdings.subtract(self.client, counted);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_outgrow_the_room_run_one_at_a_time() {
        let (room, client) = (Room::new(1600, 0), fair::tests::clients(1)[0]);
        let [first, second] = [(); 2].map(|()| Taken::nothing(&room, client));
        assert!(first.more(100) && second.more(100) && first.more_up_to_most(5000));
        assert!(!second.more_up_to_most(5000) && second.more(400));
    }

    #[test]
    fn a_client_that_fills_the_room_does_not_keep_a_light_one_out() {
        let (room, clients) = (Room::new(1600, 0), fair::tests::clients(2));
        let [heavy, light] = [0, 1].map(|nth| Taken::nothing(&room, clients[nth]));
        assert!(heavy.more(1600));
        assert!(!heavy.has_room(1) && light.has_room(100) && !light.has_room(101));
        assert!(light.more(100) && !light.more(1));
        drop(heavy);
        assert!(light.more(1600));
        assert_eq!(room.holdings.of(clients[0]), 0);
    }
}
