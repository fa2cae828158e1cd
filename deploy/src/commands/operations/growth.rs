//! `borough cluster status --wait`: follows a growth, which spans several operations, to its end.

use anyhow::{Result, bail};
use borough_client::Admin;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

use super::{LOOK_EVERY, SILENCE_MAX};
use crate::exit::say;

/// Returns once no growth is under way. It shows a bar on a terminal, and elsewhere a line for each tenth.
///
/// # Errors
/// If a node is then left without its share.
pub(crate) async fn follow(admin: &Admin) -> Result<()> {
    let (mut current, mut new_nodes) = (admin.describe_cluster().await?, Vec::new());
    let bar = ProgressBar::new(0).with_style(ProgressStyle::with_template("{wide_bar}\n{wide_msg}")?);
    let (mut answered, mut said) = (Instant::now(), None);
    while let Some(growth) = &current.growth {
        new_nodes.clone_from(&growth.nodes);
        bar.set_length(growth.bytes_total);
        bar.set_position(growth.bytes_done);
        bar.set_message(growth.to_string());
        let tenths = growth.bytes_done.saturating_mul(10) / growth.bytes_total.max(1);
        let stage = Some((tenths, growth.waits.clone()));
        if bar.is_hidden() && stage != said {
            say(&growth.to_string());
            said = stage;
        }
        sleep(LOOK_EVERY).await;
        match admin.describe_cluster().await {
            Ok(status) => (current, answered) = (status, Instant::now()),
            // The growth goes on while a router or the meta leader is away.
            Err(error) if answered.elapsed() > SILENCE_MAX => return Err(error.into()),
            Err(_) => {}
        }
    }
    bar.finish_and_clear();
    for node in
        current.base.nodes.iter().filter(|node| !matches!(node.state.as_str(), "draining" | "removed"))
    {
        if node.state == "down" && new_nodes.contains(&node.id) {
            bail!("node {} went down before it had its share", node.id);
        }
        if node.replicas == 0 {
            bail!(
                "node {} has no replica, and no growth is under way\nhint: run `borough doctor`, and check that \
                 automatic splits and rebalancing are on, and that all nodes run release 0.6 or later",
                node.id
            );
        }
    }
    Ok(())
}
