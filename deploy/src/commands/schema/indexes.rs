//! `borough index create|list|delete`.

use anyhow::{Result, ensure};
use borough_client::Admin;
use borough_proto::http_api::{FieldType, Index, IndexDefinition};

use crate::cli::{CreateIndexArgs, IndexCommand};
use crate::commands::client;
use crate::commands::cluster::operations::{admin, follow_restarts};
use crate::commands::schema::collections::line;
use crate::exit::warn;

/// Runs the command. Indexes are printed as JSON, one per line.
///
/// # Errors
/// When the cluster refuses, or a build that is waited for is cancelled.
pub async fn run(command: IndexCommand) -> Result<()> {
    match command {
        IndexCommand::Create(args) => create(&args).await,
        IndexCommand::List { collection, target } => {
            client(&target)?.admin().indexes(&collection).await?.iter().try_for_each(line)
        }
        IndexCommand::Delete { collection, name, target } => {
            let admin = admin(&target)?;
            let was_unique =
                admin.index(&collection, &name).await.is_ok_and(|index| index.definition().unique);
            ensure!(admin.delete_index(&collection, &name).await?, "{collection} has no index {name}");
            if was_unique {
                warn(&format!("index {name} no longer keeps values in {collection} unique"));
            }
            Ok(())
        }
    }
}

async fn create(args: &CreateIndexArgs) -> Result<()> {
    let admin = admin(&args.target)?;
    let mut index = admin.put_index(&args.collection, &args.name, &definition(args)?).await?;
    for warning in std::mem::take(&mut index.warnings) {
        warn(&warning);
    }
    if args.wait && !index.is_ready() {
        let state = follow_build(&admin, &args.collection, &index).await?;
        ensure!(state == "done", "the build of index {} did not complete: {state}", args.name);
        index = admin.index(&args.collection, &args.name).await?;
    }
    line(&index)
}

/// Shows the progress of an index's build, and returns the state in which it ended.
pub(super) async fn follow_build(admin: &Admin, collection: &str, index: &Index) -> Result<String> {
    let current = async || {
        let found = admin.index(collection, &index.name).await?;
        Ok((found.definition() == index.definition()).then_some(found.operation))
    };
    follow_restarts(admin, index.operation.clone(), current).await
}

fn definition(args: &CreateIndexArgs) -> Result<IndexDefinition> {
    let mut definition = IndexDefinition::new(args.field.clone());
    for field in &mut definition.fields {
        field.ignore_case |= args.ignore_case && field.kind == FieldType::String;
    }
    ensure!(
        !args.ignore_case || definition.fields.iter().any(|field| field.ignore_case),
        "--ignore-case needs a string field"
    );
    definition.unique = args.unique;
    definition.condition.clone_from(&args.condition);
    Ok(match args.scope.as_str() {
        "partition" => definition.per_partition(),
        "global" => definition.global(),
        _ => definition,
    })
}
