//! `borough reference create|list|delete`.

use anyhow::{Result, ensure};
use borough_proto::rest::http_api::ReferenceDefinition;

use crate::cli::{CreateReferenceArgs, ReferenceCommand};
use crate::commands::client;
use crate::commands::cluster::operations::admin;
use crate::commands::schema::builds;
use crate::commands::schema::collections::line;
use crate::exit::warn;

/// Runs the command. References are printed as JSON, one per line.
///
/// # Errors
/// When the cluster refuses, or a check that is waited for is blocked or cancelled.
pub async fn run(command: ReferenceCommand) -> Result<()> {
    match command {
        ReferenceCommand::Create(args) => create(&args).await,
        ReferenceCommand::List { collection, target } => {
            client(&target)?.admin().references(&collection).await?.iter().try_for_each(line)
        }
        ReferenceCommand::Delete { collection, name, target } => {
            let admin = admin(&target)?;
            let found = admin.reference(&collection, &name).await.ok();
            ensure!(
                admin.delete_reference(&collection, &name).await?,
                "{collection} has no reference {name}"
            );
            if let Some(found) = found.filter(|found| found.on_delete.is_some()) {
                warn(&format!("documents of {collection} can now name missing documents of {}", found.to));
            }
            Ok(())
        }
    }
}

async fn create(args: &CreateReferenceArgs) -> Result<()> {
    let (admin, mut definition) = (admin(&args.target)?, ReferenceDefinition::new(&args.field, &args.to));
    definition.on_delete = args.on_delete;
    definition.enforce_at_once = args.enforce_at_once;
    let mut reference = admin.start_reference(&args.collection, &args.name, &definition).await?;
    for warning in std::mem::take(&mut reference.warnings) {
        warn(&warning);
    }
    if args.wait.unwrap_or(!definition.accepts_orphans()) && reference.is_checking() {
        if let Some(violations) = builds::reference(&admin, &args.collection, &reference).await? {
            let option = if args.wait.is_some() { "--wait=false" } else { "--enforce-at-once" };
            return Err(builds::failure("reference", &args.collection, &args.name, &violations, option));
        }
        reference = admin.reference(&args.collection, &args.name).await?;
    }
    line(&reference)
}
