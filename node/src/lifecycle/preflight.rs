//! Asks the cluster whether this directory may run, before anything in it is changed (I11).

use std::sync::Arc;

use borough_net::exchange::channel::ChannelSettings;
use borough_node_storage::identity::{DataDir, Identity};
use borough_proto::ClusterMap;
use borough_proto::cluster::run::Lineage;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{RunError, gate};
use crate::base::config::Config;
use crate::cluster::fencing::survey::Survey;
use crate::cluster::fencing::{self, Refusal, probe, seeds};
use crate::cluster::map::MapCell;
use crate::raft::Peers;

/// Probes the recorded addresses and the seeds once. Silence is no objection: the others may start later.
pub(super) async fn check(
    config: &Config,
    dir: &DataDir,
    channel: ChannelSettings,
    identity: Option<&Identity>,
    lineage: &Lineage,
    map: &ClusterMap,
) -> Result<Survey, RunError> {
    let Some(identity) = identity.filter(|_| fencing::is_enabled()) else { return Ok(Survey::default()) };
    let peers =
        Peers::new(Arc::new(MapCell::default()), channel, TaskTracker::new(), CancellationToken::new());
    let addresses = probe::start_addresses(map, identity.node, &config.join);
    let answers = probe::ask_all(&peers, addresses, &identity.probe()).await;
    let survey = Survey::new(identity, lineage, map, &answers);
    let refuse = |refusal: Refusal| RunError::DataDir(dir.error(refusal.to_string()));
    if let Some(refusal) = survey.refusal_at_start(identity, &config.seeds_besides(&config.own_address())) {
        return Err(refuse(refusal));
    }
    if seeds::may_be_second_cluster(config, dir, map, identity.node)
        && let Some(refusal) = survey.refusal_to_move(map, &answers, &config.join)
    {
        return Err(refuse(refusal));
    }
    // A supervisor may try again, because the others may be about to stop.
    gate::check_peers(map, &answers).map_err(RunError::Failed)?;
    for (addr, cluster) in &survey.foreign {
        tracing::warn!(addr, cluster, "ignoring an address that belongs to another cluster");
    }
    if config.take_identity {
        tracing::warn!(
            node = identity.node.get(),
            "--take-identity: accepting this directory even if it is outdated. Writes acknowledged after it \
             was copied may be lost. Leave the flag out at the next start"
        );
    }
    Ok(survey)
}
