//! Accepts TLS connections, and keeps a node of a guarded cluster from running without TLS.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::ClusterMap;
use borough_proto::exchange::channel::ByteStream;
use borough_proto::listen::{Listener, LogThrottle};
use borough_proto::tls::{
    Certificate, Credentials, HANDSHAKE_BYTE, HANDSHAKE_MAX, Mode, Stream, TLS_REQUIRED, key_digest,
};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use super::RunError;
use crate::config::Config;
use crate::map::MapCell;
use crate::node::Node;
use crate::rpc::authorize::{Peer, REVOKED_ENDING, Trust};

/// Handshakes in progress (I8). A further one replaces the oldest, so that silent connections cannot lock peers out.
const HANDSHAKES_MAX: usize = 512;
/// A few refused connections stay open briefly, so that their callers learn the reason.
const REFUSED_MAX: usize = 16;
const REFUSED_LIFETIME: Duration = Duration::from_secs(2);

type Accepted = Stream<Arc<Peer>>;

/// Fails if `map` is guarded and other machines could reach this node without TLS.
pub(super) fn check_guarded(config: &Config, map: &ClusterMap) -> Result<(), RunError> {
    if !(map.security().guarded && config.is_exposed()) {
        return Ok(());
    }
    let rule =
        if config.cluster_tls.mode == Mode::Auto { "cert: must be set" } else { "mode: must be \"require\"" };
    Err(RunError::Security(format!(
        "cluster-tls.{rule}, as listen = {} can be reached from other machines and this cluster is guarded",
        config.listen
    )))
}

/// Reports exposure, reloads certificates and follows revocations. Returns only when the node must stop.
pub(super) async fn watch(node: &Arc<Node>) -> RunError {
    let exposed = node.config.is_exposed();
    borough_proto::metrics::recorder::note_exposure(exposed);
    if exposed {
        tracing::warn!(
            listen = %node.config.listen,
            "TLS is not required: anybody on this network can read and change everything; see `borough cluster secure --help`"
        );
    }
    if let Some(tls) = node.tls.clone() {
        node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(tls.watch()));
        let register = Box::pin(crate::background::certificates::run(Arc::clone(node)));
        node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(register));
    }
    let mut maps = node.map.watch();
    loop {
        let map = node.map.get();
        if let Some(tls) = &node.tls {
            tls.learn_revocations(&map);
        }
        if let Err(error) = check_guarded(&node.config, &map) {
            return error;
        }
        // The node owns the sender, so the channel never closes.
        let _open = maps.changed().await;
    }
}

/// Connections whose handshake has finished. Each handshake runs in its own task.
pub(super) fn incoming(
    listener: Listener,
    credentials: Arc<Credentials>,
    required: bool,
    map: MapCell,
) -> impl futures::Stream<Item = io::Result<Accepted>> + Send {
    let refused = Arc::new(Semaphore::new(REFUSED_MAX));
    let acceptor = Arc::new(Acceptor { credentials, required, map, refused, log: Mutex::default() });
    let state = (listener, acceptor, JoinSet::new(), VecDeque::<AbortHandle>::new());
    futures::stream::unfold(state, |(mut listener, acceptor, mut handshakes, mut by_age)| async move {
        let accepted = loop {
            tokio::select! {
                biased;
                Some(done) = handshakes.join_next() => if let Ok(Ok(Some(accepted))) = done {
                    break accepted;
                },
                (tcp, addr) = listener.accept() => {
                    by_age.retain(|task| !task.is_finished());
                    if by_age.len() >= HANDSHAKES_MAX && let Some(oldest) = by_age.pop_front() {
                        oldest.abort();
                    }
                    let handshake = Box::pin(Arc::clone(&acceptor).accept(tcp, addr));
                    by_age.push_back(handshakes.spawn(tokio::time::timeout(HANDSHAKE_MAX, handshake)));
                }
            }
        };
        Some((Ok(accepted), (listener, acceptor, handshakes, by_age)))
    })
}

struct Acceptor {
    credentials: Arc<Credentials>,
    required: bool,
    map: MapCell,
    refused: Arc<Semaphore>,
    log: Mutex<LogThrottle>,
}

impl Acceptor {
    async fn accept(self: Arc<Self>, tcp: TcpStream, addr: SocketAddr) -> Option<Accepted> {
        let mut first = [0];
        // A TCP health check closes without sending anything.
        tcp.peek(&mut first).await.ok().filter(|&count| count > 0)?;
        if first != [HANDSHAKE_BYTE] {
            if self.required {
                return self.refuse(tcp, addr, TLS_REQUIRED.to_owned());
            }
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
        let Some(certificate) = certificate.filter(|certificate| !certificate.role_names().is_empty()) else {
            let reason =
                format!("the certificate of {} names no role such as node.borough.internal", addr.ip());
            return self.refuse(tls, addr, reason);
        };
        let key = key_digest(&certificate.der);
        if self.credentials.is_revoked(&key) {
            return self.refuse(
                tls,
                addr,
                format!("the certificate {:?}{REVOKED_ENDING}", certificate.subject),
            );
        }
        let now_ms = crate::clock::now_ms();
        let in_use = self.map.reports.certificates.lock().note_caller(&certificate, addr.ip(), now_ms);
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
        reason: String,
    ) -> Option<Accepted> {
        self.warn(addr, &reason);
        let permit = Arc::clone(&self.refused).try_acquire_owned().ok()?;
        Some(Stream::new(stream, Arc::new(Peer { addr, trust: Trust::Refused(reason) }), async move {
            tokio::time::sleep(REFUSED_LIFETIME).await;
            drop(permit);
        }))
    }

    fn warn(&self, peer: SocketAddr, reason: &str) {
        if let Some(connections) = self.log.lock().record() {
            tracing::warn!(target: "audit", %peer, reason, connections, "refused a connection");
        }
    }
}
