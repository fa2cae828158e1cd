//! `borough reference create|list|delete`.

use anyhow::{Result, ensure};
use borough_client::Admin;
use borough_proto::http_api::{Reference, ReferenceDefinition};

use crate::cli::{CreateReferenceArgs, ReferenceCommand};
use crate::commands::client;
use crate::commands::cluster::operations::{admin, follow_restarts};
use crate::commands::schema::collections::line;
use crate::exit::warn;

/// Runs the command. References are printed as JSON, one per line.
///
/// # Errors
/// When the cluster refuses, or a check that is waited for is cancelled.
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
    let mut reference = admin.create_reference(&args.collection, &args.name, &definition).await?;
    for warning in std::mem::take(&mut reference.warnings) {
        warn(&warning);
    }
    if args.wait && reference.is_checking() {
        follow_check(&admin, &args.collection, &reference).await?;
        reference = admin.reference(&args.collection, &args.name).await?;
    }
    line(&reference)
}

/// Shows the progress and the orphans of a reference's check until it is enforced.
pub(super) async fn follow_check(admin: &Admin, collection: &str, reference: &Reference) -> Result<()> {
    let name = &reference.name;
    if let Some(operation) = &reference.operation {
        let current = async || {
            let found = admin.reference(collection, name).await?;
            let is_same = found.definition() == reference.definition();
            Ok(found.operation.filter(|_| is_same))
        };
        let state = follow_restarts(admin, operation.clone(), current).await?;
        ensure!(state == "done", "the check of reference {collection}/{name} did not complete: {state}");
    }
    Ok(admin.wait_for_reference(collection, name).await?)
}
