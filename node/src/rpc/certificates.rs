//! Serves the register of certificates: to other nodes, to an admin who renews, and to whoever needs a renewal.

use std::sync::Arc;

use borough_net::tls::Certificate;
use borough_proto::cluster::token::{self, Digest};
use borough_proto::wire;
use tonic::{Request, Response, Status};

use crate::background::certificates::{agreed_ms, merge, offer};
use crate::node::Node;

/// Anybody may send a request to `Renewals`, so it gets no more room than it needs (I8).
pub(crate) const RENEWAL_REQUEST_BYTES_MAX: usize = 256;

type Reply<T> = Result<Response<T>, Status>;

/// Serves `borough.v1.Certificates` and `borough.v1.Renewals`.
pub(crate) struct CertificatesService(pub(crate) Arc<Node>);

#[tonic::async_trait]
impl wire::certificates_server::Certificates for CertificatesService {
    async fn exchange(&self, request: Request<wire::KnownCertificates>) -> Reply<wire::KnownCertificates> {
        merge(&self.0, request.into_inner());
        let own = self.0.membership.certificates.lock().to_wire();
        Ok(Response::new(own))
    }

    async fn renew(&self, request: Request<wire::RenewRequest>) -> Reply<wire::RenewReply> {
        let node = &self.0;
        for renewal in request.get_ref().renewals.iter().filter_map(|der| Certificate::from_der(der)) {
            offer(&node.membership, &renewal);
        }
        let (map, time_ms) = (node.map.get(), agreed_ms(node));
        let mut register = node.membership.certificates.lock();
        let renewable =
            time_ms.map(|now_ms| register.renewable(&map, now_ms).certificates).unwrap_or_default();
        let members = map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed);
        let members = members.map(|info| wire::MemberCertificate {
            node: info.id,
            addr: info.addr.clone(),
            known: register.member(info.id),
        });
        let reply = wire::RenewReply {
            time_ms,
            renewable: renewable.iter().map(|certificate| certificate.der.to_vec().into()).collect(),
            members: members.collect(),
        };
        Ok(Response::new(reply))
    }
}

#[tonic::async_trait]
impl wire::renewals_server::Renewals for CertificatesService {
    async fn fetch(&self, request: Request<wire::RenewalRequest>) -> Reply<wire::RenewalReply> {
        let (node, request) = (&self.0, request.into_inner());
        let key = Digest::try_from(&*request.key_sha256)
            .map_err(|_| Status::invalid_argument("the key's digest has a wrong length"))?;
        let revoked = node.membership.tls.as_ref().is_some_and(|tls| tls.is_revoked(&key));
        let clock_ms = token::now_ms();
        let mut register = node.membership.certificates.lock();
        register.note_asking(&key, request.clock_ms, clock_ms);
        // Whoever has a leaked key could otherwise fetch a certificate that was renewed by hand.
        let is_offered = node.config.renew_certificates && !revoked;
        let der = register.newest(&key).filter(|_| is_offered).map(|newest| newest.der.to_vec());
        Ok(Response::new(wire::RenewalReply { der: der.unwrap_or_default().into(), revoked, clock_ms }))
    }
}
