//! Loopback ports that stay reserved while their server is down.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{Context, Result};
use tokio::net::TcpSocket;

/// Below the ephemeral range, so an outgoing connection never takes the port of a stopped server.
const RANGE: std::ops::Range<u16> = 20_000..32_000;

/// A TCP port on 127.0.0.1 that no other local cluster will pick until this value is dropped.
#[derive(Debug)]
pub struct Port {
    number: u16,
    /// The UDP port with the same number acts as a lock between processes.
    _lock: Option<UdpSocket>,
}

impl Port {
    /// Reserves a random free port.
    ///
    /// # Errors
    /// When no port is free.
    pub fn pick() -> Result<Self> {
        let attempt = || Self::reserve(rand::random_range(RANGE));
        let found = (0..1000).find_map(|_| attempt().ok());
        // The last attempt supplies the cause of a failure.
        found.map_or_else(attempt, Ok).with_context(|| format!("find a free port in {RANGE:?}"))
    }

    /// Reserves the given port.
    ///
    /// # Errors
    /// When it is reserved or in use.
    pub fn reserve(number: u16) -> std::io::Result<Self> {
        // Lock first: the port's owner may not be listening yet.
        let lock = UdpSocket::bind((Ipv4Addr::LOCALHOST, number))?;
        // A child that another thread is starting holds a copy of the probe for a moment. Had the probe listened, that
        // copy would keep the port from its owner.
        let probe = TcpSocket::new_v4()?;
        probe.set_reuseaddr(true)?;
        probe.bind((Ipv4Addr::LOCALHOST, number).into())?;
        Ok(Self { number, _lock: Some(lock) })
    }

    /// Uses the given port even if it cannot be reserved.
    pub fn fixed(number: u16) -> Self {
        Self::reserve(number).unwrap_or(Self { number, _lock: None })
    }

    pub fn number(&self) -> u16 {
        self.number
    }

    /// `127.0.0.1:PORT`.
    pub fn addr(&self) -> String {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.number)).to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_reserved_or_bound_port_cannot_be_reserved() {
        let port = Port::pick().unwrap();
        let number = port.number();
        assert!(Port::reserve(number).is_err());
        let _listener = TcpListener::bind(port.addr()).unwrap();
        drop(port);
        assert!(Port::reserve(number).is_err());
    }

    #[test]
    fn a_picked_port_can_be_bound_while_another_thread_starts_processes() {
        std::thread::scope(|scope| {
            let starts = scope.spawn(|| (0..300).all(|_| Command::new("true").status().unwrap().success()));
            while !starts.is_finished() {
                TcpListener::bind(Port::pick().unwrap().addr()).map(drop).unwrap();
            }
            assert!(starts.join().unwrap());
        });
    }
}
