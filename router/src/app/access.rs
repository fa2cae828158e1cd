//! The check that every request passes before its body is read, and the refusal to serve an unprotected port.

use std::sync::Arc;
use std::time::Duration;

use borough_net::listen::lobby::Seat;
use borough_proto::rest::error::ProblemType;
use http::header::AUTHORIZATION;
use http::request::Parts;
use tokio::time::Instant;

use super::App;
use crate::auth::{Caller, Denied, Principal, Source, rules, web_pages};
use crate::http::headers;
use crate::http::refusal::Refusal;
use crate::routes::Spec;

/// After this long without a map, an admin call asks the nodes for the cause.
const FIRST_MAP_USUALLY: Duration = Duration::from_millis(500);
/// The pause between attempts to learn whether the cluster requires tokens by now.
const CONFIRM_RETRY: Duration = Duration::from_secs(1);

impl App {
    /// Identifies the caller and checks the route's rule. `None` for an unknown caller while tokens are not required.
    /// The principal has only the grants that count on this route. A valid token takes its connection out of the lobby.
    ///
    /// # Errors
    /// 401, 403, or 503 while it cannot be decided.
    pub async fn authorize(
        &self,
        head: &Parts,
        route: Option<&Spec<'_>>,
    ) -> Result<Option<Arc<Principal>>, Refusal> {
        let watch = self.forwarder.watch();
        // Only the catalog knows its tokens, and whether they are required.
        if watch.topology().map().epoch() == 0
            && route.is_some()
            && self.security.auth.load().needs_catalog(&head.headers)
        {
            Box::pin(self.first_map(head)).await?;
        }
        let required = self.requires_tokens();
        let admit = || head.extensions.get::<Seat>().map(Seat::admit);
        if !required && watch.topology().map().epoch() > 0 {
            web_pages::check(&head.headers, &self.security.cors.load(), &self.config.allowed_hosts)?;
            admit();
        }
        if !required && !head.headers.contains_key(AUTHORIZATION) {
            return Ok(None);
        }
        let auth = self.security.auth.load_full();
        let principal = auth.identify(&head.headers, &watch.map()).await;
        if !required {
            // Its idempotency keys must stay the same when tokens become required.
            let known = principal.ok().filter(|principal| principal.source == Source::Catalog);
            return Ok(known.map(|principal| Arc::new(principal.unrestricted())));
        }
        let principal = principal.map_err(|denied| self.deny(head, Caller(None), denied))?;
        if principal.source != Source::Anonymous {
            admit();
        }
        let principal = route.and_then(|route| auth.narrowed(&principal, route.need)).unwrap_or(principal);
        let caller = Caller(Some(&principal));
        let allowed = match route {
            Some(route) => rules::authorize(caller, route),
            None => rules::authorize_unknown(caller, head.uri.path()),
        };
        allowed.map_err(|denied| self.deny(head, caller, denied))?;
        Ok(Some(principal))
    }

    /// A router that must have tokens serves nobody without one, also while it has yet to find that it must stop.
    pub fn requires_tokens(&self) -> bool {
        self.config.must_have_tokens() || self.tokens_are_on()
    }

    fn tokens_are_on(&self) -> bool {
        self.config.tokens_required
            || self.security.auth.load().config.is_on()
            || self.forwarder.watch().topology().map().security().tokens_required
    }

    async fn first_map(&self, head: &Parts) -> Result<(), Refusal> {
        if self.in_flight() > self.config.limits.requests_max {
            return Err(Refusal::new(
                ProblemType::Overloaded,
                "too many requests in flight (limits.requests-max)",
            ));
        }
        let deadline = Instant::now() + headers::timeout(&head.headers, self.config.request_timeout)?;
        // Reads of collections wait for `cluster init`, like data requests.
        let path = head.uri.path();
        let waits = !path.starts_with("/admin/")
            || head.method.is_safe() && path.starts_with("/admin/v1/collections");
        let cause = async {
            tokio::time::sleep(FIRST_MAP_USUALLY).await;
            self.cluster.status(deadline).await
        };
        tokio::select! {
            biased;
            found = self.forwarder.watch().reached(1, deadline) => found.then_some(()).ok_or_else(|| self.no_cluster()),
            Err(refusal) = cause, if !waits => {
                // The last node that was tried may not be the one with the real cause.
                let unreachable = refusal.status() == 503 && self.forwarder.watch().why_no_map().is_some();
                Err(if unreachable { self.no_cluster() } else { refusal })
            }
        }
    }

    /// Counts and logs a refusal.
    pub fn deny(&self, head: &Parts, caller: Caller<'_>, denied: Denied) -> Refusal {
        self.metrics.denied(denied.reason as usize);
        self.security.refused.log(head, caller, denied.reason);
        denied.into()
    }

    /// Returns only if the cluster's settings forbid this router to serve its port, with the reason.
    pub async fn check_exposure(&self) -> String {
        let (listen, exposed) = (self.config.listen, self.config.is_exposed());
        borough_net::metrics::recorder::note_exposure(exposed);
        let watch = self.forwarder.watch();
        let mut epochs = watch.epochs();
        drop(epochs.wait_for(|&epoch| epoch > 0).await);
        let lacks_tls = || self.config.lacks_tls(watch.map().security().guarded);
        if let Some(reason) = lacks_tls() {
            return reason;
        }
        // The first map may be from before tokens were required.
        while self.config.must_have_tokens() && !self.tokens_are_on() {
            let now = Instant::now();
            if self.catalog.catch_up(now, now + self.config.request_timeout).await.is_err() {
                tokio::time::sleep(CONFIRM_RETRY).await;
            } else if !self.tokens_are_on() {
                return format!(
                    "auth: tokens must be required, as listen = {listen} can be reached from other machines; add \
                     auth.tokens, or run `borough auth require` through a router on 127.0.0.1. To run without tokens \
                     on a trusted network, set insecure = true"
                );
            }
        }
        if borough_net::tls::is_reachable(listen) && !self.requires_tokens() {
            tracing::warn!(%listen, "insecure = true: anybody on this network can read and change everything");
        } else if exposed {
            tracing::warn!(%listen, "insecure = true: tokens and documents travel in clear text");
        }
        // Securing a cluster must not take its running routers down.
        drop(epochs.wait_for(|_| lacks_tls().is_some()).await);
        if let Some(reason) = lacks_tls() {
            tracing::error!("this router will not start again: {reason}");
        }
        std::future::pending().await
    }
}
