//! Decides which gRPC methods a caller may use: by its certificate's role, and by whether it knows catalog tokens.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use borough_net::exchange::cause::Cause;
use borough_net::exchange::channel::USER_AGENT;
use borough_net::tls::Role;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use http_body_util::{BodyStream, StreamBody};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, header};
use tower::Service;

use crate::cluster::map::MapCell;

/// The other end of a connection. Requests carry none while TLS is off.
pub struct Peer {
    pub addr: SocketAddr,
    pub trust: Trust,
}

pub enum Trust {
    /// No TLS, in mode `prefer`: it may call everything.
    Plain,
    Certified {
        subject: String,
        /// A certificate without any role is refused.
        roles: Vec<Role>,
    },
    /// Every call but `Renewals.Fetch` fails with this reason.
    Refused(String),
    /// The same for a revoked certificate.
    Revoked(String),
}

impl Peer {
    pub fn name(&self) -> &str {
        match &self.trust {
            Trust::Certified { subject, .. } => subject,
            Trust::Plain | Trust::Refused(_) | Trust::Revoked(_) => "anonymous",
        }
    }

    /// Whether it has the certificate of an operator or a node.
    pub(super) fn is_admin(&self) -> bool {
        matches!(&self.trust, Trust::Certified { roles, .. } if roles.contains(&Role::Admin) || roles.contains(&Role::Node))
    }

    /// A vouch is a reply to a confirmation that nobody asked for, so it takes the right to send Raft's messages.
    pub(super) fn may_vouch(&self) -> bool {
        self.check("/borough.v1.Raft/Exchange").is_ok()
    }

    fn check(&self, path: &str) -> Result<(), Status> {
        match &self.trust {
            // Its caller's certificate may have expired.
            _ if path == "/borough.v1.Renewals/Fetch" => Ok(()),
            Trust::Plain => Ok(()),
            // The role `backup` counts only alone.
            Trust::Certified { roles, .. }
                if roles
                    .iter()
                    .any(|&role| may_call(role, path) && (role != Role::Backup || roles.len() == 1)) =>
            {
                Ok(())
            }
            Trust::Certified { subject, .. } => {
                let allowed = Role::ALL.into_iter().filter(|&role| may_call(role, path)).map(Role::name);
                let allowed: Vec<_> = allowed.collect();
                Err(Status::permission_denied(format!(
                    "the role of certificate {subject:?} may not call {path}; that needs the role {}",
                    allowed.join(" or ")
                )))
            }
            Trust::Revoked(reason) => Err(Cause::CallerRevoked.mark(Status::unauthenticated(reason))),
            Trust::Refused(reason) => Err(Status::unauthenticated(reason)),
        }
    }
}

/// A method that is not listed is for nodes only.
fn may_call(role: Role, path: &str) -> bool {
    let others: &[Role] = match path.strip_prefix("/borough.v1.").unwrap_or_default() {
        "Cluster/Watch" => &[Role::Router, Role::Client, Role::Admin, Role::Backup],
        "Cluster/Status" => &[Role::Router, Role::Admin, Role::Backup],
        // It also restores, so its service checks each request.
        "Backup/Call" => &[Role::Admin, Role::Backup],
        "Changes/Call" => &[Role::Router, Role::Client, Role::Admin],
        "Traffic/Diagnose" | "Traffic/HotKeys" | "Traffic/ClaimRefresh" => &[Role::Router],
        "Traffic/AddQueryCosts" | "Traffic/ListQueryCosts" => &[Role::Router],
        "Events/List" | "Markers/Append" => &[Role::Router],
        "Data/Exchange" => &[Role::Router, Role::Client],
        "Cluster/Operate"
        | "Cluster/ChangeIndex"
        | "Cluster/ChangeDefinitions"
        | "Cluster/RecordChanges"
        | "Cluster/PutCollection"
        | "Cluster/DeleteCollection"
        | "Revivals/Revive"
        | "Access/Change" => &[Role::Router, Role::Admin],
        "Subscriptions/Change" | "Subscriptions/Wait" => &[Role::Router],
        "Cluster/Init" | "Certificates/Renew" => &[Role::Admin],
        _ => &[],
    };
    role == Role::Node || others.contains(&role)
}

/// Wraps the node's services.
#[derive(Clone)]
pub struct Authorize<S> {
    pub inner: S,
    pub map: MapCell,
}

impl<S> Authorize<S> {
    fn admit(&self, request: Request<Body>) -> Result<Request<Body>, Status> {
        if let Some(peer) = request.extensions().get::<Arc<Peer>>() {
            peer.check(request.uri().path())?;
        }
        let agent = request.headers().get(header::USER_AGENT);
        if agent.is_some_and(|agent| agent.as_bytes().starts_with(USER_AGENT.as_bytes())) {
            return Ok(request);
        }
        // An older router would let everybody in. Its open streams end too.
        if self.map.get().security().tokens_required {
            return Err(Status::unavailable(
                "the cluster requires tokens, which this router or client is too old for; upgrade it",
            ));
        }
        let mut maps = self.map.watch();
        let required = async move { drop(maps.wait_for(|map| map.security().tokens_required).await) };
        Ok(request.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(required)))))
    }
}

impl<S, B> Service<Request<Body>> for Authorize<S>
where
    S: Service<Request<Body>, Response = Response<B>, Future: Send + 'static>,
    B: tonic::codegen::Body<Data = bytes::Bytes, Error: Into<tonic::codegen::StdError>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let admitted = self.admit(request).map(|request| self.inner.call(request));
        Box::pin(async move {
            match admitted {
                Ok(response) => Ok(response.await?.map(Body::new)),
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_all_methods_the_backup_role_may_call_four() {
        let trust = Trust::Certified { subject: String::new(), roles: vec![Role::Backup] };
        let peer = Peer { addr: SocketAddr::from(([127, 0, 0, 1], 1)), trust };
        let (mut allowed, mut service) = (Vec::new(), String::new());
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../proto/proto/rpc")).unwrap() {
            for line in std::fs::read_to_string(file.unwrap().path()).unwrap().lines() {
                match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
                    ["service", name, ..] => name.clone_into(&mut service),
                    ["rpc", name, ..] if peer.check(&format!("/borough.v1.{service}/{name}")).is_ok() => {
                        allowed.push(format!("{service}/{name}"));
                    }
                    _ => {}
                }
            }
        }
        allowed.sort();
        assert_eq!(allowed, ["Backup/Call", "Cluster/Status", "Cluster/Watch", "Renewals/Fetch"]);
        assert!(!peer.is_admin());
    }

    #[test]
    fn only_a_nodes_certificate_may_vouch() {
        let may_vouch = |trust| Peer { addr: SocketAddr::from(([127, 0, 0, 1], 1)), trust }.may_vouch();
        let certified = |roles: &[Role]| Trust::Certified { subject: String::new(), roles: roles.to_vec() };
        assert!(may_vouch(certified(&[Role::Router, Role::Node])));
        assert!(!may_vouch(certified(&[Role::Router, Role::Client, Role::Admin])));
        assert!(!may_vouch(certified(&[Role::Backup])));
        assert!(!may_vouch(Trust::Refused(String::new())));
    }
}
