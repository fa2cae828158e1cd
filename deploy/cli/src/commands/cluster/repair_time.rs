//! `borough cluster repair-time`: says what setting the stored times back will do, asks, and starts it.

use anyhow::{Result, bail};
use borough_proto::health::conditions::text::duration;
use borough_proto::rest::http_api::{RepairTime, TIME_AHEAD_MS_MAX, TimeRepairPlan, format_time};

use super::operations::{admin, told, watch};
use crate::cli::RepairTimeArgs;
use crate::exit::print;
use crate::terminal::agreed;

/// # Errors
/// When the clocks disagree, the cluster refuses or, with `--wait`, the repair does not complete.
pub(crate) async fn run(args: RepairTimeArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let plan = admin.time_repair_plan().await?;
    let difference_ms = plan.time_ms.abs_diff(borough_proto::cluster::token::now_ms());
    if difference_ms > TIME_AHEAD_MS_MAX {
        bail!(
            "the cluster's time is {}, which differs from this machine's by {}; correct the wrong clocks first",
            format_time(plan.time_ms),
            duration(difference_ms / 1000)
        );
    }
    let started = match &plan.operation {
        Some(id) => admin.operation(id).await?,
        None if plan.ahead_ms == 0 => return print("no stored time lies in the future; nothing to repair\n"),
        None => {
            let mut repair = RepairTime::default();
            repair.ttl_max_ms = borough_proto::text::units::millis(args.ttl_max);
            print(&effects(&plan, repair.ttl_max_ms))?;
            if !args.yes && !agreed("Set the time back?", "pass --yes to repair")? {
                bail!("cancelled; nothing was changed");
            }
            admin.repair_time(&repair).await?
        }
    };
    if started.state == "paused" {
        bail!("operation {0} is paused; resume it with `borough cluster resume {0}`", started.id);
    }
    if args.wait { watch(&admin, started).await } else { told(&started) }
}

fn effects(plan: &TimeRepairPlan, ttl_max_ms: u64) -> String {
    let (ahead, ttl_max) = (duration(plan.ahead_ms / 1000), duration(ttl_max_ms.min(plan.ahead_ms) / 1000));
    format!(
        "Stored times are up to {ahead} ahead, in {} shards. The repair sets them back to {}.

TTLs
  Documents that have expired by the wrong time stay gone.
  Those with at most {ttl_max} left by the wrong time (--ttl-max) keep only that. One that was written
  before the clock went wrong, or with an exact expiry time, then expires up to {ahead} early.
  All others keep their expiry time. A longer TTL that was set meanwhile ends up to {ahead} late.
Jobs
  Jobs wait for the time in their document again, unless a worker has finished them early.
  Leases and retry delays keep the time that they have left.
Idempotency keys
  Stored keys are kept for their full time from now. Keys that the wrong time has removed stay gone.
Tokens
  Those that were created at a future time start their lifetime again now.

",
        plan.shards.len(),
        format_time(plan.time_ms)
    )
}
