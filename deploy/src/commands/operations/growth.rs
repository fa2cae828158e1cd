//! `borough cluster status --wait`: follows a growth, which spans several operations, to its end.

use anyhow::Result;
use borough_client::Admin;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

use super::{LOOK_EVERY, SILENCE_MAX};
use crate::exit::say;

/// Returns once no growth is under way. It shows a bar on a terminal, and elsewhere a line for each tenth.
pub(crate) async fn follow(admin: &Admin) -> Result<()> {
    let mut current = admin.describe_cluster().await?.growth;
    let bar = ProgressBar::new(0).with_style(ProgressStyle::with_template("{wide_bar}\n{wide_msg}")?);
    let (mut answered, mut said) = (Instant::now(), None);
    while let Some(growth) = &current {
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
            Ok(status) => (current, answered) = (status.growth, Instant::now()),
            // The growth goes on while a router or the meta leader is away.
            Err(error) if answered.elapsed() > SILENCE_MAX => return Err(error.into()),
            Err(_) => {}
        }
    }
    bar.finish_and_clear();
    Ok(())
}
