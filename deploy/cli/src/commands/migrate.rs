//! `borough migrate`: reads the plan and runs one step of `borough_transfer::migrate`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_transfer::migrate::{self, Migration, Plan};

use crate::cli::{MigrateCommand, MigrationArgs};
use crate::exit::mask_password;
use crate::text;

/// # Errors
/// When the command fails, or `status` finds that it is not safe to switch.
pub async fn run(command: MigrateCommand) -> Result<()> {
    match command {
        MigrateCommand::Plan { from, name, rows } => migrate::plan(from.reveal(), name, rows).await,
        MigrateCommand::Run(migration) => Box::pin(migrate::follow(&load(&migration)?)).await,
        MigrateCommand::Status(migration) => Box::pin(migrate::status(&load(&migration)?)).await,
        MigrateCommand::Cutover { migration, no_verify, pause_seconds } => {
            let pause = Duration::from_secs(pause_seconds);
            Box::pin(migrate::cutover(&load(&migration)?, !no_verify, pause)).await
        }
        MigrateCommand::Abort { migration, go_back, force } => {
            Box::pin(migrate::abort(&load(&migration)?, go_back, force)).await
        }
    }
}

fn load(args: &MigrationArgs) -> Result<Migration> {
    let path = args.plan.to_string_lossy();
    let masked = mask_password(&path);
    ensure!(
        masked == path || args.plan.exists(),
        "cannot read {masked}: expected the file from `borough migrate plan`"
    );
    let plan = Plan::parse(&text::read_file(&args.plan)?).with_context(|| args.plan.display().to_string())?;
    Migration::new(plan, &args.target)
}
