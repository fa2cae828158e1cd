//! Which requests are forwarded, and which parked one is next.
//!
//! After every change, no parked request fits. So a new one that fits passes none of its own client's.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::size::Size;
use crate::fair::{self, Client};

/// A client with less weight forwarded never waits, however many others there are.
const SHARE_MIN: usize = 8;

/// Completes when a parked request may be forwarded. Fails at once if there was no room to park it.
pub type Turn = oneshot::Receiver<()>;

pub struct Queue {
    size: Size,
    parked_max: usize,
    /// The sums of `shares`.
    used: usize,
    parked: usize,
    /// By their tickets' numbers.
    requests: HashMap<u64, Request>,
    /// Only the clients that use the window or wait for it.
    shares: HashMap<Client, Share>,
    /// The clients with parked requests, by the weight that they use.
    waiting: BTreeSet<(usize, Client)>,
}

struct Request {
    client: Client,
    /// What it uses of the window once it is forwarded. 0 when it is stuck.
    weight: usize,
    forwarded: Option<Instant>,
    /// Only the requests that the window restrains size it. A light client's may be of a much faster kind.
    is_measured: bool,
}

#[derive(Default)]
struct Share {
    used: usize,
    parked: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Queue {
    pub fn new(delay_max: Duration, parked_max: usize) -> Self {
        Self {
            size: Size::new(delay_max),
            parked_max,
            used: 0,
            parked: 0,
            requests: HashMap::new(),
            shares: HashMap::new(),
            waiting: BTreeSet::new(),
        }
    }

    pub fn size(&self) -> usize {
        self.size.get()
    }

    pub fn parked(&self) -> usize {
        self.parked
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.used + self.parked + self.requests.len() + self.shares.len() + self.waiting.len() == 0
    }

    /// Returns `None` if the request is forwarded at once.
    pub fn add(
        &mut self,
        number: u64,
        client: Client,
        weight: usize,
        is_light: bool,
        now: Instant,
    ) -> Option<Turn> {
        let (used, parked) = self.shares.get(&client).map_or((0, 0), |own| (own.used, own.parked.len()));
        if self.fits(used) {
            self.edit(client, |own| own.used += weight);
            self.requests
                .insert(number, Request { client, weight, forwarded: Some(now), is_measured: !is_light });
            return None;
        }
        let (sender, turn) = oneshot::channel();
        if fair::allows(self.parked_max, self.parked + 1, || parked + 1) {
            self.edit(client, |own| own.parked.insert(number, sender));
            self.requests.insert(number, Request { client, weight, forwarded: None, is_measured: true });
        }
        Some(turn)
    }

    pub fn remove(&mut self, number: u64, is_served: bool, now: Instant) {
        let Some(request) = self.requests.remove(&number) else { return };
        if let Some(since) = request.forwarded {
            if is_served && request.is_measured {
                self.size.record(now - since, self.used, now);
            }
            self.edit(request.client, |own| own.used -= request.weight);
        } else {
            self.edit(request.client, |own| own.parked.remove(&number));
        }
        self.forward_while(now, Self::fits);
    }

    /// Frees the places of requests that take far longer than most. They wait for an election or a lock, not in a queue.
    pub fn discount_stuck(&mut self, now: Instant) {
        let patience = self.size.patience();
        let stuck: Vec<(Client, usize)> = self
            .requests
            .values_mut()
            .filter(|request| {
                request.weight > 0 && request.forwarded.is_some_and(|since| now - since > patience)
            })
            .map(|request| (request.client, std::mem::take(&mut request.weight)))
            .collect();
        for (client, weight) in stuck {
            self.edit(client, |own| own.used -= weight);
        }
        self.forward_while(now, Self::fits);
    }

    pub fn forward_all(&mut self, now: Instant) {
        self.forward_while(now, |_, _| true);
    }

    /// Whether a client that uses `own` may forward another request. Its share is free even if others fill the window.
    fn fits(&self, own: usize) -> bool {
        self.used < self.size() || own < (self.size() / self.shares.len().max(1)).max(SHARE_MIN)
    }

    /// Forwards the oldest request of the client that uses the least, again and again.
    fn forward_while(&mut self, now: Instant, fits: impl Fn(&Self, usize) -> bool) {
        while let Some(&(used, client)) = self.waiting.first()
            && fits(self, used)
            && let Some((number, sender)) = self.edit(client, |own| own.parked.pop_first())
            && let Some(request) = self.requests.get_mut(&number)
        {
            request.forwarded = Some(now);
            let weight = request.weight;
            self.edit(client, |own| own.used += weight);
            // If the request has just been cancelled, its ticket frees the place.
            let _ = sender.send(());
        }
    }

    fn edit<T>(&mut self, client: Client, edit: impl FnOnce(&mut Share) -> T) -> T {
        let mut own = self.shares.remove(&client).unwrap_or_default();
        self.waiting.remove(&(own.used, client));
        self.used -= own.used;
        self.parked -= own.parked.len();
        let result = edit(&mut own);
        self.used += own.used;
        self.parked += own.parked.len();
        if !own.parked.is_empty() {
            self.waiting.insert((own.used, client));
        }
        if own.used > 0 || !own.parked.is_empty() {
            self.shares.insert(client, own);
        }
        result
    }
}
