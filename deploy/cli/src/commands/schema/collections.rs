//! `borough collection create|list|get|changes|size|quota|rules|delete`.

use anyhow::{Result, bail, ensure};
use borough_client::Admin;
use borough_proto::rest::http_api::{Collection, CollectionOptions, parse_ttl};
use serde::Serialize;

use crate::cli::{CollectionCommand, CreateArgs, QuotaArgs, Target};
use crate::commands::client;
use crate::commands::cluster::operations;
use crate::exit::{print_data, warn};
use crate::terminal;

/// Runs one of them; collections are printed as JSON, one a line.
///
/// # Errors
/// When the cluster refuses, or there is no such collection.
pub async fn run(command: CollectionCommand) -> Result<()> {
    match command {
        CollectionCommand::Create(args) => line(&create(&args).await?),
        CollectionCommand::List { target } => {
            for collection in client(&target)?.admin().collections().await? {
                line(&collection)?;
            }
            Ok(())
        }
        CollectionCommand::Get { name, target } => match client(&target)?.admin().collection(&name).await? {
            Some(collection) => line(&collection),
            None => bail!("no such collection: {name}"),
        },
        CollectionCommand::Changes { name, images, off: _, target } => {
            let admin = client(&target)?.admin();
            let Some(before) = admin.collection(&name).await? else { bail!("no such collection: {name}") };
            let after = admin.set_changes(&name, images).await?;
            if before.changes.is_some() && after.changes.is_none() {
                warn(&format!("{name} no longer records changes; saved positions in its feed are unusable"));
            }
            line(&after)
        }
        CollectionCommand::Size { name, id, target } => {
            let collection = client(&target)?.raw(name);
            line(&match id {
                Some(id) => collection.partition_size(&id).await?,
                None => collection.size().await?,
            })
        }
        CollectionCommand::Quota { name, quotas, target } => {
            let admin = client(&target)?.admin();
            let Some(found) = admin.collection(&name).await? else { bail!("no such collection: {name}") };
            line(&set_quotas(&admin, found, quotas).await?)
        }
        CollectionCommand::Rules { name, set, remove, target } => {
            line(&change_rules(&operations::admin(&target)?, &name, set, &remove).await?)
        }
        CollectionCommand::Delete { name, yes, target } => delete(&name, yes, &target).await,
    }
}

async fn set_quotas(admin: &Admin, mut found: Collection, quotas: QuotaArgs) -> Result<Collection> {
    if let Some(bytes) = quotas.max_bytes {
        found = admin.set_max_bytes(&found.name, (bytes > 0).then_some(bytes)).await?;
    }
    if let Some(bytes) = quotas.max_partition_bytes {
        found = admin.set_max_partition_bytes(&found.name, (bytes > 0).then_some(bytes)).await?;
    }
    Ok(found)
}

async fn change_rules(
    admin: &Admin,
    name: &str,
    set: Vec<(String, String)>,
    remove: &[String],
) -> Result<Collection> {
    let Some(Collection { rules, .. }) = admin.collection(name).await? else {
        bail!("no such collection: {name}")
    };
    for rule in remove {
        ensure!(rules.contains_key(rule), "{name} has no rule {rule}");
    }
    let removed = remove.iter().map(|rule| (rule.clone(), None));
    let changes = removed.chain(set.into_iter().map(|(rule, condition)| (rule, Some(condition)))).collect();
    let mut changed = admin.change_rules(name, changes).await?;
    for warning in std::mem::take(&mut changed.warnings) {
        warn(&warning);
    }
    Ok(changed)
}

async fn delete(name: &str, yes: bool, target: &Target) -> Result<()> {
    let admin = client(target)?.admin();
    let asks = !yes && terminal::is_interactive();
    if asks {
        ensure!(admin.collection(name).await?.is_some(), "no such collection: {name}");
        let question = format!("Permanently delete collection {name} and all its documents?");
        ensure!(terminal::confirm(&question)?, "cancelled; nothing was deleted");
    }
    ensure!(admin.delete_collection(name).await?, "no such collection: {name}");
    if !asks {
        warn(&format!("collection {name} and all its documents are permanently deleted"));
    }
    Ok(())
}

/// The collection, made if there is none. One that exists is never put: that would set all its options, and a setup script that
/// is run again, or another one, would take away those that it does not name.
async fn create(args: &CreateArgs) -> Result<Collection> {
    let admin = client(&args.target)?.admin();
    if let Some(found) = admin.collection(&args.name).await? {
        check_agreement(args, &found)?;
        if let Some(images) = args.changes.filter(|&images| found.changes != Some(images.into())) {
            let name = &args.name;
            bail!("{name} exists with different options; run `borough collection changes {name} {images}`");
        }
        let differs =
            |wanted: Option<u64>, own: Option<u64>| wanted.is_some_and(|bytes| bytes != own.unwrap_or(0));
        ensure!(
            !differs(args.quotas.max_bytes, found.max_bytes)
                && !differs(args.quotas.max_partition_bytes, found.max_partition_bytes),
            "{0} exists with different quotas; change them with `borough collection quota {0}`",
            args.name
        );
        return Ok(found);
    }
    let options = CollectionOptions {
        sort_key: args.sort_key,
        default_ttl: args.default_ttl.clone(),
        require_preconditions: args.require_preconditions,
    };
    let created = admin.put_collection(&args.name, &options).await?;
    let created =
        if args.changes.is_some() { admin.set_changes(&args.name, args.changes).await? } else { created };
    set_quotas(&admin, created, args.quotas).await
}

/// Whether the collection is what was asked for. An option that was not given asks for nothing.
fn check_agreement(args: &CreateArgs, found: &Collection) -> Result<()> {
    let name = &args.name;
    ensure!(found.sort_key || !args.sort_key, "{name} exists without a sort key, and one cannot be added");
    let millis = |ttl: &Option<String>| ttl.as_deref().and_then(|ttl| parse_ttl(ttl).ok());
    let mut own = Vec::new();
    if args.default_ttl.is_some() && millis(&args.default_ttl) != millis(&found.default_ttl) {
        own.push(match &found.default_ttl {
            Some(ttl) => format!("its default time to live is {ttl}"),
            None => "it has no default time to live".to_owned(),
        });
    }
    if args.require_preconditions && !found.require_preconditions {
        own.push("it does not require preconditions".to_owned());
    }
    ensure!(
        own.is_empty(),
        "{name} exists with different options: {}; change them with PATCH /admin/v1/collections/{name}",
        own.join(", ")
    );
    Ok(())
}

/// Prints a value as one line of JSON.
pub fn line<T: Serialize>(value: &T) -> Result<()> {
    print_data(&format!("{}\n", serde_json::to_string(value)?))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};

    use axum::extract::{Path, State};
    use axum::http::StatusCode;
    use axum::response::{IntoResponse, Response};
    use axum::routing::get;
    use axum::{Json, Router};
    use borough_proto::rest::error::{Problem, ProblemType};
    use clap::Parser;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::cli::{Cli, Command};

    type Kept = State<Arc<Mutex<BTreeMap<String, Collection>>>>;

    async fn show(State(kept): Kept, Path(name): Path<String>) -> Response {
        match kept.lock().unwrap().get(&name) {
            Some(collection) => Json(collection).into_response(),
            None => {
                let problem = Problem::new(ProblemType::CollectionNotFound, "as scripted");
                (StatusCode::NOT_FOUND, Json(problem)).into_response()
            }
        }
    }

    /// Sets all options, as a router does.
    async fn put(
        State(kept): Kept,
        Path(name): Path<String>,
        Json(options): Json<CollectionOptions>,
    ) -> Json<Collection> {
        let mut collection = Collection::default();
        (collection.name, collection.sort_key) = (name.clone(), options.sort_key);
        collection.default_ttl = options.default_ttl;
        collection.require_preconditions = options.require_preconditions;
        kept.lock().unwrap().insert(name, collection.clone());
        Json(collection)
    }

    #[tokio::test]
    async fn a_create_that_is_repeated_changes_no_options() {
        let app = Router::new()
            .route("/admin/v1/collections/{name}", get(show).put(put))
            .layer(axum::middleware::map_response(crate::testing::as_router))
            .with_state(Kept::default().0);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let tasks = TaskTracker::new();
        tasks.spawn(async move { axum::serve(listener, app).await });
        let run = async |options: &[&str]| {
            let command = ["borough", "collection", "create", "sessions", "--router", &url];
            let cli = Cli::try_parse_from(command.iter().chain(options)).unwrap();
            let Command::Collection(CollectionCommand::Create(args)) = cli.command else { panic!("{cli:?}") };
            create(&args).await
        };
        let made = run(&["--default-ttl", "3600s", "--require-preconditions"]).await.unwrap();
        assert!(made.require_preconditions && made.default_ttl.as_deref() == Some("3600s"), "{made:?}");
        for options in [&[][..], &["--require-preconditions"], &["--default-ttl", "3600.0s"]] {
            assert_eq!(run(options).await.unwrap(), made, "{options:?}");
        }
        for (options, own) in [(&["--default-ttl", "60s"][..], "3600s"), (&["--sort-key"], "sort key")] {
            let error = run(options).await.unwrap_err().to_string();
            assert!(error.contains("sessions exists") && error.contains(own), "{error}");
        }
        assert_eq!(run(&[]).await.unwrap(), made, "what was refused changed nothing");
    }
}
