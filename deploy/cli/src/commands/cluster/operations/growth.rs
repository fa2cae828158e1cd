//! `borough cluster status --wait`: follows a growth to its end. A growth is all the splits and moves that give new
//! nodes their share of the data.

use anyhow::{Result, bail};
use borough_client::Admin;
use borough_proto::rest::http_api::ClusterDetails;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

use super::{LOOK_EVERY, SILENCE_MAX, staying};
use crate::exit::say;

/// Without a terminal, a line is printed whenever this changes.
#[derive(PartialEq, Eq)]
struct Milestone {
    tenths_done: u64,
    waits: Option<String>,
}

/// Returns once no growth is under way. It shows a bar on a terminal, and elsewhere a line for each tenth.
///
/// # Errors
/// If a node is then left without its share.
pub(crate) async fn follow(admin: &Admin) -> Result<()> {
    let mut current = admin.describe_cluster().await?;
    let mut new_nodes: Vec<u64> = Vec::new();
    let bar = ProgressBar::new(0).with_style(ProgressStyle::with_template("{wide_bar}\n{wide_msg}")?);
    let mut last_response = Instant::now();
    let mut printed: Option<Milestone> = None;
    while let Some(growth) = &current.growth {
        new_nodes.clone_from(&growth.nodes);
        bar.set_length(growth.bytes_total);
        bar.set_position(growth.bytes_done);
        bar.set_message(growth.to_string());
        let tenths_done = growth.bytes_done.saturating_mul(10) / growth.bytes_total.max(1);
        let milestone = Milestone { tenths_done, waits: growth.waits.clone() };
        if bar.is_hidden() && printed.as_ref() != Some(&milestone) {
            say(&growth.to_string());
            printed = Some(milestone);
        }
        sleep(LOOK_EVERY).await;
        match admin.describe_cluster().await {
            Ok(status) => {
                current = status;
                last_response = Instant::now();
            }
            // The growth goes on while a router or the meta leader is away.
            Err(error) if last_response.elapsed() > SILENCE_MAX => return Err(error.into()),
            Err(_) => {}
        }
    }
    bar.finish_and_clear();
    check_shares(&current, &new_nodes)
}

/// Fails if the growth has ended although a node lacks its share.
fn check_shares(status: &ClusterDetails, new_nodes: &[u64]) -> Result<()> {
    for node in staying(&status.base) {
        if node.state == "down" && new_nodes.contains(&node.id) {
            bail!("node {} went down before it had its share", node.id);
        }
        if node.replicas == 0 {
            bail!(
                "node {} has no replica, and no growth is under way\nhint: run `borough doctor`, and check that \
                 automatic splits and rebalancing are on",
                node.id
            );
        }
    }
    Ok(())
}
