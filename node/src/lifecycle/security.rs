//! Accepts TLS connections, and keeps a node that other machines can reach from running without TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::channel::ByteStream;
use borough_net::listen::lobby::{Bound, Lobby, Metered, Seat};
use borough_net::listen::{Listener, LogThrottle};
use borough_net::tls::{
    Certificate, Credentials, HANDSHAKE_BYTE, HANDSHAKE_MAX, Mode, Stream, TLS_REQUIRED, key_digest,
};
use borough_proto::ClusterMap;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::RunError;
use crate::base::config::Config;
use crate::cluster::certificates::Register;
use crate::node::Node;
use crate::rpc::authorize::{Peer, Trust};

/// A refused connection stays open briefly, so that its caller learns the reason or fetches a renewal.
const REFUSED_LIFETIME: Duration = Duration::from_secs(2);
/// The most calls in flight on a refused connection.
pub(super) const REFUSED_CALLS_MAX: u32 = 8;
/// The memory of a refused connection's HTTP/2 state and calls, besides the bytes that it receives.
const REFUSED_BYTES: usize = (32 << 10) + REFUSED_CALLS_MAX as usize * (16 << 10);

pub(super) type Accepted = Stream<Arc<Peer>>;

/// Fails if other machines could reach this node without TLS, unless it is `insecure` and `map` is not guarded.
pub(super) fn check_exposure(config: &Config, map: &ClusterMap) -> Result<(), RunError> {
    let way_out = match (map.security().guarded, config.insecure) {
        _ if !config.is_exposed() => return Ok(()),
        (false, true) => return Ok(()),
        (false, false) => "To run without TLS on a trusted network, set insecure = true",
        (true, _) => "This cluster is guarded, so insecure = true does not apply",
    };
    let rule =
        if config.cluster_tls.mode == Mode::Auto { "cert: must be set" } else { "mode: must be \"require\"" };
    Err(RunError::Security(format!(
        "cluster-tls.{rule}, as listen = {} can be reached from other machines. {way_out}",
        config.listen
    )))
}

/// Reports exposure, reloads certificates and follows revocations. Returns only when the node must stop.
pub(super) async fn watch(node: &Arc<Node>) -> RunError {
    let exposed = node.config.is_exposed();
    borough_net::metrics::recorder::note_exposure(exposed);
    if exposed {
        tracing::warn!(
            listen = %node.config.listen,
            "insecure = true: anybody on this network can read and change everything"
        );
    }
    if let Some(tls) = node.membership.tls.clone() {
        node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(tls.watch()));
        let register = Box::pin(crate::background::certificates::run(Arc::clone(node)));
        node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(register));
    }
    let mut maps = node.map.watch();
    loop {
        let map = node.map.get();
        if let Some(tls) = &node.membership.tls {
            tls.learn_revocations(&map);
        }
        if let Err(error) = check_exposure(&node.config, &map) {
            return error;
        }
        // The node owns the sender, so the channel never closes.
        let _open = maps.changed().await;
    }
}

/// Where connections go after their handshake.
pub(super) struct Servers {
    pub(super) trusted: Sender<Accepted>,
    pub(super) refused: Sender<Accepted>,
}

/// Accepts connections for ever. Each handshake runs in its own task, and a connection stays in the port's lobby unless
/// it is trusted.
pub(super) async fn accept(
    mut listener: Listener,
    credentials: Arc<Credentials>,
    required: bool,
    register: Arc<Mutex<Register>>,
    servers: Servers,
) {
    let acceptor = Arc::new(Acceptor { credentials, required, register, servers, log: Mutex::default() });
    let (lobby, mut handshakes) = (Lobby::new("gRPC", Bound::SMALL), JoinSet::new());
    loop {
        let (tcp, addr) = listener.accept().await;
        let seat = lobby.enter().await;
        while handshakes.try_join_next().is_some() {}
        handshakes.spawn(Arc::clone(&acceptor).pass_on(tcp, addr, seat));
    }
}

struct Acceptor {
    credentials: Arc<Credentials>,
    required: bool,
    register: Arc<Mutex<Register>>,
    servers: Servers,
    log: Mutex<LogThrottle>,
}

impl Acceptor {
    /// Completes the handshake, and hands the connection to the server for trusted or for refused peers.
    async fn pass_on(self: Arc<Self>, tcp: TcpStream, addr: SocketAddr, seat: Seat) {
        let handshake = tokio::time::timeout(HANDSHAKE_MAX, Box::pin(self.accept(tcp, addr, &seat)));
        let Some(Ok(Some(accepted))) = seat.unless_evicted(handshake).await else { return };
        let server = if seat.is_admitted() { &self.servers.trusted } else { &self.servers.refused };
        let Some(Ok(turn)) = seat.unless_evicted(server.reserve()).await else { return };
        // This restarts the connection's idle time, so that it is not evicted for having waited behind others.
        seat.hold(REFUSED_BYTES);
        turn.send(accepted);
    }

    async fn accept(&self, tcp: TcpStream, addr: SocketAddr, seat: &Seat) -> Option<Accepted> {
        let mut first = [0];
        // A TCP health check closes without sending anything.
        tcp.peek(&mut first).await.ok().filter(|&count| count > 0)?;
        let tcp = Metered::new(tcp, seat.clone());
        if first != [HANDSHAKE_BYTE] {
            if self.required {
                return Some(self.refuse(tcp, addr, Trust::Refused, TLS_REQUIRED.to_owned()));
            }
            seat.admit();
            return Some(Stream::new(
                tcp,
                Arc::new(Peer { addr, trust: Trust::Plain }),
                std::future::pending(),
            ));
        }
        let loaded = self.credentials.current();
        let tls = match TlsAcceptor::from(Arc::clone(&loaded.server)).accept(tcp).await {
            Ok(tls) => tls,
            Err(error) => {
                // Other errors are callers that gave up.
                if error.kind() == io::ErrorKind::InvalidData {
                    self.warn(addr, &error.to_string());
                }
                return None;
            }
        };
        let certificate = Certificate::parse(tls.get_ref().1.peer_certificates()?.first()?);
        let Some(certificate) = certificate.filter(|certificate| !certificate.roles().is_empty()) else {
            let reason =
                format!("the certificate of {} names no role such as node.borough.internal", addr.ip());
            return Some(self.refuse(tls, addr, Trust::Refused, reason));
        };
        let key = key_digest(&certificate.der);
        if self.credentials.is_revoked(&key) {
            let reason = format!("the certificate {:?} was revoked", certificate.subject);
            return Some(self.refuse(tls, addr, Trust::Revoked, reason));
        }
        seat.admit();
        let now_ms = crate::base::clock::now_ms();
        let in_use = self.register.lock().note_caller(&certificate, addr.ip(), now_ms);
        let distrusted = self.credentials.distrusts(&loaded, key);
        let trust = Trust::Certified { roles: certificate.roles(), subject: certificate.subject };
        Some(Stream::new(tls, Arc::new(Peer { addr, trust }), async move {
            distrusted.await;
            drop(in_use);
        }))
    }

    fn refuse(
        &self,
        stream: impl ByteStream + 'static,
        addr: SocketAddr,
        trust: fn(String) -> Trust,
        reason: String,
    ) -> Accepted {
        self.warn(addr, &reason);
        let peer = Arc::new(Peer { addr, trust: trust(reason) });
        // The time starts when the server first reads.
        Stream::new(stream, peer, async { tokio::time::sleep(REFUSED_LIFETIME).await })
    }

    fn warn(&self, peer: SocketAddr, reason: &str) {
        if let Some(connections) = self.log.lock().record() {
            tracing::warn!(target: "audit", %peer, reason, connections, "refused a connection");
        }
    }
}
