//! `borough index create|list|delete`.

use anyhow::{Result, ensure};
use borough_proto::rest::http_api::{FieldType, IndexDefinition};

use crate::cli::{CreateIndexArgs, IndexCommand};
use crate::commands::client;
use crate::commands::cluster::operations::admin;
use crate::commands::schema::builds;
use crate::commands::schema::collections::line;
use crate::exit::warn;

/// Runs the command. Indexes are printed as JSON, one per line.
///
/// # Errors
/// When the cluster refuses, or a build that is waited for is blocked or cancelled.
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
    let mut index = admin.start_index(&args.collection, &args.name, &definition(args)?).await?;
    for warning in std::mem::take(&mut index.warnings) {
        warn(&warning);
    }
    if args.wait.unwrap_or(args.unique) && !index.is_ready() {
        if let Some(violations) = builds::index(&admin, &args.collection, &index).await? {
            return Err(builds::failure("index", &args.collection, &args.name, &violations, "--wait=false"));
        }
        index = admin.index(&args.collection, &args.name).await?;
    }
    line(&index)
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
