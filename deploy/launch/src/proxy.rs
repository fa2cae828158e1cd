//! Links between processes, which can be held, slowed and broken without any privilege.
//!
//! Each node advertises the address of a proxy of its own, and every process makes its connections from an address of its
//! own out of 127.0.0.0/8 (`outbound-address`), so the proxy knows both ends of a connection. A rule concerns one
//! direction of one link: what is held is delivered when the rule goes, as TCP would after a partition. A dead process
//! shows itself to its peers as long as the link back passes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::process::POLL;

const CHUNK_BYTES: usize = 16 << 10;
/// Chunks on their way in one direction of a connection, at most.
const CHUNKS_MAX: usize = 256;
/// How late the runtime's timer may be.
const TIMER_SLACK: Duration = Duration::from_millis(2);
pub const ANY_PORT: &str = "127.0.0.1:0";

/// Who is at one end of a link, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum End {
    Node(u8),
    Router(u8),
    /// Everybody else: no rule concerns them.
    Outside,
}

impl End {
    /// The address that its connections come from.
    pub fn outbound(self) -> Option<Ipv4Addr> {
        match self {
            Self::Node(number) => Some(Ipv4Addr::new(127, 0, 1, number)),
            Self::Router(number) => Some(Ipv4Addr::new(127, 0, 2, number)),
            Self::Outside => None,
        }
    }

    /// Checks that this system has those addresses. macOS has only 127.0.0.1.
    pub(crate) fn check_addresses() -> anyhow::Result<()> {
        for address in [Self::Node(1), Self::Router(1)].into_iter().filter_map(Self::outbound) {
            std::net::TcpListener::bind((address, 0))
                .with_context(|| format!("it lacks the loopback address {address}"))?;
        }
        Ok(())
    }

    /// Its zone, from 0, when nodes and routers are each put into `zones` zones in turn.
    pub fn zone(self, zones: usize) -> Option<usize> {
        match self {
            Self::Node(number) | Self::Router(number) => {
                usize::from(number).checked_sub(1)?.checked_rem(zones)
            }
            Self::Outside => None,
        }
    }

    fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(v4) => match v4.octets() {
                [127, 0, 1, number] => Self::Node(number),
                [127, 0, 2, number] => Self::Router(number),
                _ => Self::Outside,
            },
            IpAddr::V6(_) => Self::Outside,
        }
    }
}

impl std::fmt::Display for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(number) => write!(f, "node-{number}"),
            Self::Router(number) => write!(f, "router-{number}"),
            Self::Outside => write!(f, "outside"),
        }
    }
}

/// What happens to bytes from one end to another.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Rule {
    /// Nothing passes until the rule goes.
    pub hold: bool,
    pub delay: Duration,
    /// Probability that a chunk breaks its connection in place of being delivered.
    pub reset: f64,
}

/// One direction of a link.
pub type Way = (End, End);

/// Rules of one fault.
pub type Rules = Vec<(Way, Rule)>;

/// A fault's rules, and how often they did something.
#[derive(Debug)]
struct Fault {
    rules: Rules,
    effects: u64,
}

#[derive(Debug)]
struct Shared {
    /// From each zone to each; empty without zones.
    delays: Vec<Vec<Duration>>,
    /// By fault, so that faults may overlap.
    faults: Mutex<BTreeMap<usize, Fault>>,
    changed: watch::Sender<()>,
}

/// All proxies of a cluster; they end when this is dropped.
#[derive(Debug)]
pub struct Links {
    shared: Arc<Shared>,
    tasks: Mutex<JoinSet<()>>,
}

impl Default for Links {
    fn default() -> Self {
        Self::in_zones(Vec::new())
    }
}

impl Links {
    /// Links that always take the one-way delay `delays[from][to]` between the [zones](End::zone) of their ends. The delay of
    /// a rule comes on top.
    pub fn in_zones(delays: Vec<Vec<Duration>>) -> Self {
        let shared = Shared { delays, faults: Mutex::default(), changed: watch::Sender::new(()) };
        Self { shared: Arc::new(shared), tasks: Mutex::default() }
    }

    /// Puts a proxy at `address` in front of `target`, on which `end` listens, and gives the address that it has bound.
    ///
    /// # Errors
    /// When no port can be bound.
    pub fn attach(&self, address: &str, end: End, target: &str) -> anyhow::Result<String> {
        let listener = listen_at(address)?;
        let address = listener.local_addr().context("address of a proxy")?.to_string();
        let (shared, target) = (Arc::clone(&self.shared), target.to_owned());
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let Ok((client, peer)) = listener.accept().await else {
                    // Its caller gave up, or no file descriptor is left.
                    tokio::time::sleep(POLL).await;
                    continue;
                };
                while connections.try_join_next().is_some() {}
                let way = (End::of(peer.ip()), end);
                connections.spawn(carry(client, target.clone(), way, Arc::clone(&shared)));
            }
        });
        Ok(address)
    }

    /// Adds the rules of a fault; those of other faults stay.
    pub fn set(&self, fault: usize, rules: Rules) {
        self.shared.faults().insert(fault, Fault { rules, effects: 0 });
        self.shared.changed.send_replace(());
    }

    /// Takes the rules of a fault away; how often they held, slowed or broke something.
    pub fn clear(&self, fault: usize) -> u64 {
        let gone = self.shared.faults().remove(&fault);
        self.shared.changed.send_replace(());
        gone.map_or(0, |gone| gone.effects)
    }

    /// Takes all rules away.
    pub fn heal(&self) {
        self.shared.faults().clear();
        self.shared.changed.send_replace(());
    }
}

impl Shared {
    fn faults(&self) -> MutexGuard<'_, BTreeMap<usize, Fault>> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The delay between the zones of a way's ends.
    fn distance(&self, (from, to): Way) -> Option<Duration> {
        let zones = self.delays.len();
        self.delays.get(from.zone(zones)?)?.get(to.zone(zones)?).copied()
    }

    /// The sum of what all faults want.
    fn rule(&self, way: Way) -> Rule {
        let faults = self.faults();
        let of_way = faults.values().flat_map(|fault| &fault.rules).filter(|(of, _)| *of == way);
        of_way.fold(Rule::default(), |sum, (_, rule)| Rule {
            hold: sum.hold || rule.hold,
            delay: sum.delay.max(rule.delay),
            reset: sum.reset.max(rule.reset),
        })
    }

    /// Something has met the rules of this way that do `what`.
    fn met(&self, way: Way, what: impl Fn(&Rule) -> bool) {
        for fault in self.faults().values_mut() {
            fault.effects += u64::from(fault.rules.iter().any(|(of, rule)| *of == way && what(rule)));
        }
    }

    /// Each fault that holds this way has met what waits, once: `told` has those that know.
    fn held(&self, way: Way, told: &mut BTreeSet<usize>) {
        for (&number, fault) in self.faults().iter_mut() {
            let holds = fault.rules.iter().any(|(of, rule)| *of == way && rule.hold);
            fault.effects += u64::from(holds && told.insert(number));
        }
    }

    /// Waits until nothing holds this way.
    async fn pass(&self, way: Way) -> Rule {
        let mut changed = self.changed.subscribe();
        let mut told = BTreeSet::new();
        loop {
            let rule = self.rule(way);
            if !rule.hold {
                return rule;
            }
            // In each turn: a fault that began since holds it as well.
            self.held(way, &mut told);
            // The sender lives as long as this.
            let _ = changed.changed().await;
        }
    }
}

/// On a port of the system's choice.
///
/// # Errors
/// When none can be bound.
pub fn listener() -> anyhow::Result<TcpListener> {
    listen_at(ANY_PORT)
}

fn listen_at(address: &str) -> anyhow::Result<TcpListener> {
    let bound = std::net::TcpListener::bind(address).context("bind a proxy")?;
    bound.set_nonblocking(true).context("bind a proxy")?;
    TcpListener::from_std(bound).context("bind a proxy")
}

/// A connection, until it ends.
async fn carry(mut client: TcpStream, target: String, way: Way, shared: Arc<Shared>) {
    let back = (way.1, way.0);
    // A handshake needs both ways.
    shared.pass(way).await;
    shared.pass(back).await;
    let Ok(mut server) = TcpStream::connect(target).await else {
        // The news of it travel the other way, which may have been held meanwhile.
        shared.pass(back).await;
        let _ = client.set_zero_linger();
        return;
    };
    // Both fail only when the connection is gone already.
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (client_reads, client_writes) = client.split();
    let (server_reads, server_writes) = server.split();
    let forth = pump(client_reads, server_writes, way, &shared);
    let carried = tokio::try_join!(forth, pump(server_reads, client_writes, back, &shared));
    if carried.is_err() {
        // Broken, not closed: neither end may take what it has for all there was.
        let _ = (client.set_zero_linger(), server.set_zero_linger());
    }
}

/// A thread sleeps for the last part, because the timer's error would show in measured latencies.
async fn wait_until(due: Instant) {
    let left = move || due.saturating_duration_since(Instant::now());
    if left() > TIMER_SLACK {
        tokio::time::sleep(left().saturating_sub(TIMER_SLACK)).await;
    }
    if !left().is_zero() {
        // It fails only when the runtime is stopping.
        let _ = tokio::task::spawn_blocking(move || std::thread::sleep(left())).await;
    }
}

/// A chunk and when it came; an empty one is the end.
type Chunk = (Instant, std::io::Result<Vec<u8>>);

async fn pump(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    way: Way,
    shared: &Shared,
) -> std::io::Result<()> {
    let distance = shared.distance(way).unwrap_or_default();
    let (sender, mut chunks) = mpsc::channel::<Chunk>(CHUNKS_MAX);
    let read = async move {
        loop {
            let mut bytes = vec![0; CHUNK_BYTES];
            let chunk = from.read(&mut bytes).await.map(|count| {
                bytes.truncate(count);
                bytes
            });
            let last = chunk.as_ref().is_ok_and(Vec::is_empty) || chunk.is_err();
            if sender.send((Instant::now(), chunk)).await.is_err() || last {
                return Ok(());
            }
        }
    };
    let write = async move {
        while let Some((came, chunk)) = chunks.recv().await {
            let rule = shared.pass(way).await;
            if !rule.delay.is_zero() {
                shared.met(way, |rule| !rule.delay.is_zero());
            }
            wait_until(came + distance + rule.delay).await;
            // It may have been held meanwhile.
            shared.pass(way).await;
            let chunk = chunk?;
            if rule.reset > 0.0 && rand::random_bool(rule.reset.min(1.0)) {
                shared.met(way, |rule| rule.reset > 0.0);
                return Err(std::io::ErrorKind::ConnectionReset.into());
            }
            if chunk.is_empty() {
                return to.shutdown().await;
            }
            if let Err(error) = to.write_all(&chunk).await {
                // The news of it travel the other way.
                shared.pass((way.1, way.0)).await;
                return Err(error);
            }
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(|_| ())
}

#[cfg(test)]
mod tests;
