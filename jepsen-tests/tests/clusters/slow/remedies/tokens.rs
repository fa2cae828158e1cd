//! A token that nears its expiry.

use anyhow::{Context as _, Result, ensure};
use borough_net::exchange::channel::ChannelSettings;
use borough_proto::cluster::token;
use borough_proto::health::conditions::Kind;
use borough_proto::rest::http_api::TokenRequest;
use borough_proto::wire;
use borough_proto::wire::access_client::AccessClient;
use borough_proto::wire::security_change::Action;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::wait::until;

use super::{Operator, happened, shown_everywhere};
use crate::operations::monitoring::metric;

const DAY_MS: u64 = 86_400_000;
const EXPIRY: &str = "borough_cluster_token_expiry_timestamp_seconds";

/// Creates a token for 90 days, as `borough token create --node` does on a machine whose clock is `age_days` behind.
pub async fn create_aged(cluster: &Cluster, name: &str, age_days: i64) -> Result<()> {
    let mut info = token::record(TokenRequest::new(name, ["read"]), &token::generate(), token::now_ms())?;
    info.created_ms = token::now_ms().saturating_add_signed(-age_days * DAY_MS.cast_signed());
    info.expires_ms = Some(info.created_ms + 90 * DAY_MS);
    let change = wire::SecurityChange { action: Some(Action::CreateToken(info)) };
    let channel = ChannelSettings::default().lazy(&cluster.nodes.first().context("no node")?.port.addr())?;
    Box::pin(until(HEAL_LIMIT, "the token", || async {
        AccessClient::new(channel.clone()).change(change.clone()).await?;
        Ok(())
    }))
    .await
}

/// The cluster has one node, and no tokens before or afterwards.
pub async fn expiring(cluster: &Cluster, operator: &Operator) -> Result<()> {
    let node = cluster.nodes.first().context("no node")?;
    let days_left = async || {
        let expiry = metric(&node.admin, EXPIRY).await?;
        anyhow::Ok(((expiry * 1e3 - token::now_ms() as f64) / DAY_MS as f64).round())
    };
    create_aged(cluster, "forgotten", 100).await?;
    create_aged(cluster, "shop", 59).await?;
    let said = "token shop expires in 30 days";
    let fix = operator.finds(said).await?.fix;
    shown_everywhere(cluster, Kind::TOKEN_EXPIRING).await?;
    happened(cluster, &[said]).await?;
    let log = node.process.as_ref().context("not running")?.stderr();
    check_eq!((log.matches(said).count(), log.matches("token forgotten").count()), (1, 0), "{log}");
    check_eq!(days_left().await?, 31.0);

    operator.follow(&fix, "token create", &[("NAME", "shop-2"), ("RIGHT", "read")]).await?;
    operator.follow(&fix, "token revoke", &[]).await?;
    happened(cluster, &["resolved: token shop"]).await?;
    check_eq!(days_left().await?, 90.0);
    let (_, printed, _) = operator.run("doctor").await?;
    ensure!(!printed.contains("get 401"), "{printed}");
    operator.ok("token revoke shop-2").await?;
    operator.ok("token revoke forgotten").await.map(drop)
}
