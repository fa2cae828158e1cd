//! What `borough serve` does beside its starting node: it creates, secures or joins the cluster, and says when it is ready.

use std::cell::RefCell;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use borough_launch::init::{admin_token, start_small};
use borough_launch::shell::quoted;
use borough_net::exchange::channel::{ChannelSettings, cluster_client, met_other_ca};
use borough_net::tls::{ClusterTls, Role};
use borough_node::InProcess;
use borough_node_storage::identity;
use borough_proto::text::secret::Secret;
use borough_proto::wire;
use borough_proto::wire::security_change::Action;
use borough_router::Handle;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::directory::{Directory, Stage, State};
use crate::exit::{Failure, print};

const REPLICAS: u32 = 3;
const POLL: Duration = Duration::from_millis(10);
const CALL_MAX: Duration = Duration::from_secs(5);
/// A join that works is over before the seeds are asked why it does not.
const ASK_SEEDS_EVERY: Duration = Duration::from_secs(1);
/// A wait is logged after this long, and then each time the second has passed.
const QUIET_FOR: Duration = Duration::from_secs(5);
const REPEAT_EVERY: Duration = Duration::from_secs(30);

pub struct Start {
    dir: Directory,
    state: State,
    node: borough_node::Config,
    /// `None` on loopback, where the router's port may not be known before it is bound.
    url: Option<String>,
    /// The admin token, while the cluster may not have it.
    token: Option<Secret>,
    /// `--prepare`: the process ends when the start is done.
    pub stops: bool,
    /// What the start waits for. `None` once it is done.
    waiting: RefCell<Option<String>>,
}

/// Whoever started it with nobody at its stdout does not want to know.
fn tell(line: &str) {
    let _unread = print(&format!("{line}\n"));
}

impl Start {
    pub(super) fn new(
        dir: Directory,
        state: State,
        node: &borough_node::Config,
        url: Option<String>,
        token: Option<Secret>,
        stops: bool,
    ) -> Self {
        let waiting = RefCell::new(Some("starting".to_owned()));
        Self { dir, state, node: node.clone(), url, token, stops, waiting }
    }

    /// # Errors
    /// What the start waits for, until it is done.
    pub fn check_done(&self) -> Result<()> {
        self.waiting.borrow().clone().map_or(Ok(()), |reason| Err(anyhow!(reason)))
    }

    /// Returns when the server is ready. `scheme` and `bound` are the router's.
    ///
    /// # Errors
    /// If it never will be.
    pub async fn run(
        &self,
        local: &InProcess,
        router: &Handle,
        scheme: &str,
        bound: SocketAddr,
    ) -> Result<(), Failure> {
        while local.map().is_none() {
            sleep(POLL).await;
        }
        if self.state.stage == Stage::Creating {
            self.create(local).await?;
        }
        if let Some(token) = &self.token {
            self.waiting.replace(Some("securing the cluster".to_owned()));
            secure(local, token).await?;
        }
        if self.state.stage == Stage::Joining {
            self.join(local).await?;
        }
        if self.state.stage != Stage::Member {
            self.report()?;
            self.dir.record(&State { stage: Stage::Member, ..self.state.clone() })?;
        }
        if !self.stops {
            self.until_ready(local, router).await;
            tell(&format!("ready: {}", self.url.clone().unwrap_or_else(|| format!("{scheme}://{bound}"))));
        }
        self.waiting.replace(None);
        Ok(())
    }

    /// Keeps the directory's list of members current, for as long as it is polled. On loopback there is no list.
    pub async fn follow_members(&self, local: &InProcess, router: &Handle) {
        if self.state.address.is_some() {
            super::members::follow(local, router, &self.dir, &self.node.advertise).await;
        }
    }

    /// Renews certificates for as long as the server runs.
    pub async fn renew(&self, local: &'static InProcess) -> Infallible {
        if self.state.address.is_none() || !self.node.renew_certificates {
            std::future::pending().await
        } else {
            Box::pin(super::renewals::run(&self.dir, self.node.channel(), local)).await
        }
    }

    async fn create(&self, local: &InProcess) -> Result<()> {
        let admin_token = self.token.as_ref().map(admin_token).transpose()?;
        let request =
            start_small(wire::InitRequest { replicas: REPLICAS, admin_token, ..Default::default() });
        loop {
            match local.create_cluster(request.clone()).await {
                Err(status) if status.code() == Code::Unavailable => {
                    tracing::warn!("still creating the cluster: {}", status.message());
                    sleep(ASK_SEEDS_EVERY).await;
                }
                // It exists if an earlier start was killed before it could record that.
                Err(status) if status.code() != Code::AlreadyExists => {
                    bail!("cannot create the cluster: {}", status.message())
                }
                Ok(_) | Err(_) => return Ok(()),
            }
        }
    }

    /// The node joins by itself. This waits for that, and finds out why if it does not.
    async fn join(&self, local: &InProcess) -> Result<(), Failure> {
        let joined = async {
            while !identity::exists(&self.dir.node()) {
                sleep(POLL).await;
            }
        };
        tokio::select! {
            biased;
            () = joined => Ok(()),
            failed = self.watch_seeds(local) => failed,
        }
    }

    /// Ends only with an error.
    async fn watch_seeds(&self, local: &InProcess) -> Result<(), Failure> {
        let mut channel = self.node.channel();
        ClusterTls::enable(&mut channel, &self.node.cluster_tls, Role::Node)
            .map_err(|error| Failure::Security(error.to_string()))?;
        let (own, mut log_at) = (self.node.own_address(), Instant::now());
        let seeds = self.node.seeds_besides(&own);
        loop {
            sleep(ASK_SEEDS_EVERY).await;
            let answers = join_all(seeds.iter().map(|seed| Box::pin(ask(&channel, seed, &own)))).await;
            let mut answers: Vec<_> = seeds.iter().zip(answers).collect();
            // One address may have gone to another cluster since, so it counts only if no member answers.
            let has_member = answers.iter().any(|(_, answer)| matches!(answer, Ok(true)));
            let foreign = answers.iter().find(|(_, answer)| answer.as_ref().is_err_and(met_other_ca));
            if let Some((seed, _)) = foreign.filter(|_| !has_member) {
                return Err(Failure::Security(format!(
                    "cannot join: the invitation is for another cluster than the one at {seed}, which has another \
                     CA; make a new invitation with `borough invite` in that cluster"
                )));
            }
            answers.sort_by_key(|(_, answer)| answer.is_err());
            let reasons: Vec<_> = answers
                .iter()
                .map(|(seed, answer)| format!("{seed}: {}", reason(answer, local.not_admitted_by(seed))))
                .collect();
            let waiting = format!("waiting to join the cluster ({})", reasons.join("; "));
            if Instant::now() >= log_at || self.waiting.borrow().as_ref() != Some(&waiting) {
                tracing::warn!("{waiting}");
                log_at = Instant::now() + REPEAT_EVERY;
            }
            self.waiting.replace(Some(waiting));
        }
    }

    /// Says what this start has done.
    fn report(&self) -> Result<()> {
        let identity = identity::peek(&self.dir.node()).context("the node has no identity")?;
        let (cluster, path) = (identity.cluster_id, self.dir.path().display());
        // The same command restarts a server, and the default directory depends on where it is run.
        if self.state.stage == Stage::Creating && !self.stops {
            tracing::warn!(
                "{path} had no database, so this is a new, empty one. If you expected your data, stop this server \
                 and pass the right --data-dir. With --existing, a start never creates a database"
            );
        }
        tell(&match self.state.stage {
            Stage::Creating => format!("created cluster {cluster} in {path}"),
            Stage::Securing => format!("cluster {cluster} now requires TLS and tokens"),
            Stage::Joining | Stage::Member => {
                format!("joined cluster {cluster} as node {}", identity.node.get())
            }
        });
        if self.token.is_some() {
            let file = quoted(&self.dir.admin_env().to_string_lossy());
            tell(&format!(
                "the admin token and the other variables for clients are loaded with:\n  . {file}"
            ));
        }
        Ok(())
    }

    async fn until_ready(&self, local: &InProcess, router: &Handle) {
        let mut log_at = Instant::now() + QUIET_FOR;
        loop {
            let epoch = local.map().map_or(0, |map| map.epoch());
            let reason = match router.ready() {
                // With an older map, the router might not know the admin token.
                Ok(()) if router.epoch() >= epoch => return,
                Ok(()) => "the router is catching up".to_owned(),
                Err(reason) => reason,
            };
            if Instant::now() >= log_at {
                tracing::warn!("not ready yet: {reason}");
                log_at = Instant::now() + REPEAT_EVERY;
            }
            self.waiting.replace(Some(reason));
            sleep(POLL).await;
        }
    }
}

/// Gives the cluster the admin token and makes it guarded, unless it has both.
async fn secure(local: &InProcess, token: &Secret) -> Result<()> {
    let mut record = admin_token(token)?;
    loop {
        let map = local.map().unwrap_or_default();
        let security = map.security();
        let action = if !security.tokens.iter().any(|known| known.sha256 == record.sha256) {
            // A database that began on loopback may have a token with that name.
            let mut names =
                ["admin".to_owned()].into_iter().chain((2..u32::MAX).map(|number| format!("admin-{number}")));
            record.name = names
                .find(|name| security.tokens.iter().all(|known| known.name != *name))
                .unwrap_or_default();
            Action::CreateToken(record.clone())
        } else if !security.guarded {
            Action::RequireTokens(wire::RequireTokens { guard: true })
        } else {
            return Ok(());
        };
        let change = wire::SecurityChange { action: Some(action) };
        // If the map was outdated, the next one may lead to another change.
        if let Some(reply) = local.change_security(change, Instant::now() + CALL_MAX).await
            && !reply.refused.is_empty()
            && reply.epoch <= map.epoch()
        {
            bail!("cannot create the admin token: {}", reply.refused);
        }
        sleep(POLL).await;
    }
}

/// Whether the node at `seed` belongs to a cluster.
async fn ask(channel: &ChannelSettings, seed: &str, own: &str) -> Result<bool, Status> {
    let channel = channel.lazy(seed).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut client = cluster_client(channel);
    let request = wire::InitRequest { asking: own.to_owned(), ..Default::default() };
    let reply =
        timeout(CALL_MAX, client.init(request)).await.map_err(|_| Status::unavailable("no response"))??;
    Ok(!reply.into_inner().cluster_id.is_empty())
}

fn reason(answer: &Result<bool, Status>, said: Option<String>) -> String {
    match answer {
        Ok(true) => format!(
            "it responds, but has not admitted this machine yet: {}",
            said.as_deref().unwrap_or("that takes a quorum")
        ),
        Ok(false) => "it has not joined either".to_owned(),
        Err(status) => {
            let causes = std::iter::successors(std::error::Error::source(status), |&cause| cause.source());
            causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
        }
    }
}
