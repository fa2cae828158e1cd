//! The zones of a local cluster, and the delay between them.
//!
//! They last for one start. A proxy takes over its node's saved port, so the cluster knows the node by the same address
//! with and without a delay.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{Port, Server};
use crate::proxy::{End, Links};

/// Zones named `a`, `b`, `c`, … The nodes are put into them in turn, and each has a router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Zones {
    count: u8,
    delay: Duration,
}

impl Zones {
    /// One for each letter.
    pub const COUNT_MAX: u8 = 26;

    /// `delay` is one way, on every link between two zones.
    ///
    /// # Errors
    /// When `count` is out of range, or this system cannot delay links.
    pub fn new(count: u8, delay: Duration) -> Result<Self> {
        ensure!((2..=Self::COUNT_MAX).contains(&count), "expected 2 to {} zones", Self::COUNT_MAX);
        if !delay.is_zero() {
            End::check_addresses().context("cannot delay links on this system; leave out --delay")?;
        }
        Ok(Self { count, delay })
    }

    pub(super) fn count(self) -> usize {
        usize::from(self.count)
    }

    /// The zone of the node or router with this number, from 1.
    pub fn name(self, number: usize) -> char {
        ('a'..='z').nth(number.saturating_sub(1) % self.count()).unwrap_or('a')
    }
}

/// The links of a running cluster's zones.
#[derive(Debug)]
pub(super) struct Network {
    pub zones: Zones,
    /// `None` without a delay.
    links: Option<Links>,
    /// Keeps the proxies' ports reserved.
    ports: Vec<Port>,
}

impl Network {
    pub fn new(zones: Zones) -> Self {
        let between = |from, to| if from == to { Duration::ZERO } else { zones.delay };
        let delays = (0..zones.count).map(|from| (0..zones.count).map(|to| between(from, to)).collect());
        let links = (!zones.delay.is_zero()).then(|| Links::in_zones(delays.collect()));
        Self { zones, links, ports: Vec::new() }
    }

    /// Puts the node or router with this number into its zone, and a node behind its proxy.
    pub fn place(&mut self, server: &mut Server, end: fn(u8) -> End, number: usize) -> Result<()> {
        server.args.push(format!("--set=zone={}", self.zones.name(number)));
        let Some(links) = &self.links else { return Ok(()) };
        let end = end(u8::try_from(number).context("too many nodes to delay their links")?);
        server.args.extend(end.outbound().map(|address| format!("--set=outbound-address={address}")));
        if matches!(end, End::Node(_)) {
            self.ports.push(std::mem::replace(&mut server.port, Port::pick()?));
            links.attach(&server.addr, end, &server.port.addr())?;
        }
        Ok(())
    }
}
