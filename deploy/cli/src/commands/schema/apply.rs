//! `borough apply`: makes a cluster's collections, indexes, references and subscriptions match a file.
//!
//! Every step can be repeated, so several runs may overlap, and a failed run can be started again.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use borough_client::{Admin, Error};
use borough_proto::rest::http_api::{CollectionOptions, CollectionPatch};
use borough_query::index::conflict;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::batches::Batches;
use self::definitions::{Definitions, Members};
use self::plan::{Action, Plan, Step};
use self::usage::Usage;
use crate::cli::ApplyArgs;
use crate::commands::client;
use crate::commands::cluster::operations::admin;
use crate::exit::{print, print_data, warn};
use crate::text;

mod backlogs;
mod batches;
mod check;
mod constraints;
pub(crate) mod definitions;
mod plan;
mod read;
mod rules;
#[cfg(test)]
mod tests;
mod usage;
mod write;

/// Runs the command.
///
/// # Errors
/// When the file is invalid or needs a change that cannot be made in place, or the cluster refuses a step.
pub async fn run(args: ApplyArgs) -> Result<()> {
    let (admin, prefix) = (admin(&args.target)?, args.prefix.as_deref().unwrap_or_default());
    let Some(path) = &args.file else {
        let own = load(&admin, |name| name.starts_with(prefix)).await?.0.without_prefix(prefix);
        return print_data(&if args.json { write::json(&own) } else { write::toml(&own) });
    };
    let wanted = read_file(path)?.with_prefix(prefix);
    let (current, mut usage) = load(&admin, |name| wanted.mentions(name)).await?;
    if args.prune {
        usage.inspect_unlisted(&client(&args.target)?, &wanted, &current).await?;
    }
    let plan = plan::make(&wanted, &current, &usage, args.prune)?;
    let discarded = backlogs::discarded(&admin, &plan.steps).await;
    ensure!(
        !args.keep_backlogs || discarded.is_empty(),
        "nothing was changed:\n  {}\n{}",
        discarded.join("\n  "),
        backlogs::HINT
    );
    let failing = Box::pin(rules::failing(&client(&args.target)?, &wanted, &current)).await;
    plan.warnings.iter().chain(&discarded).chain(&failing).for_each(|warning| warn(warning));
    let (lines, changes) = (plan.to_string(), plan.steps.len());
    let changes = match changes {
        0 => "no changes".to_owned(),
        1 => "1 change".to_owned(),
        many => format!("{many} changes"),
    };
    if args.dry_run {
        // A closed stdout would otherwise end the command with success.
        let _unread = print(&format!("{lines}dry run: {changes}\n"));
        return Box::pin(constraints::foresee(&admin, &wanted, &current, &usage)).await;
    }
    // A closed stdout would otherwise end the command with success before it has changed anything.
    let _unread = print(&lines);
    carry_out(&admin, &plan, &wanted, args.keep_backlogs, &discarded).await?;
    print(&format!("done: {changes}\n"))
}

fn read_file(path: &Path) -> Result<Definitions> {
    let (name, text) = if path == Path::new("-") {
        ("the input".to_owned(), text::read(std::io::stdin().lock())?)
    } else {
        (path.display().to_string(), text::read_file(path)?)
    };
    let is_json = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json"));
    read::parse(&text, is_json).with_context(|| format!("cannot use {name}"))
}

/// The cluster's definitions, with the indexes and references of the collections that `matters` selects.
async fn load(admin: &Admin, matters: impl Fn(&str) -> bool) -> Result<(Definitions, Usage)> {
    let (mut found, mut usage) = (Definitions::default(), Usage::default());
    // Subscriptions come first, so that the collections of those that are being created now are listed too.
    for status in admin.subscriptions().await? {
        found.subscriptions.insert(status.name.clone(), definitions::subscription_options(&status)?);
    }
    for details in admin.collections().await? {
        let name = &details.name;
        let indexes = match if matters(name) { admin.indexes(name).await } else { Ok(Vec::new()) } {
            Err(Error::CollectionNotFound(_)) => continue,
            indexes => indexes?,
        };
        let mut references = Vec::new();
        if matters(name) {
            references = match admin.references(name).await {
                Err(Error::CollectionNotFound(_)) => continue,
                references => references?,
            };
        }
        let building = indexes.iter().filter(|index| !index.is_ready());
        usage.building.extend(building.map(|index| (name.clone(), index.name.clone())));
        let indexes = indexes.iter().map(|index| (index.name.clone(), index.definition())).collect();
        let checking = references.iter().filter(|it| it.is_checking());
        usage.checking.extend(checking.map(|it| (name.clone(), it.name.clone())));
        let unenforced = references.iter().filter(|it| it.is_checking() && !it.enforce_at_once);
        usage.unenforced.extend(unenforced.map(|it| (name.clone(), it.name.clone())));
        let references = references.iter().map(|it| (it.name.clone(), it.definition())).collect();
        let options = definitions::options_of(&details)?;
        found.collections.insert(name.clone(), definitions::Collection { options, indexes, references });
    }
    Ok((found, usage))
}

/// `announced` are the warnings about backlogs that were printed with the plan.
async fn carry_out(
    admin: &Admin,
    plan: &Plan,
    wanted: &Definitions,
    keep_backlogs: bool,
    announced: &[String],
) -> Result<()> {
    // An old index serves queries and guards values until its successor is ready.
    let (removals, additions): (Vec<_>, Vec<_>) = plan.steps.iter().partition(|step| step.action.removes());
    take(admin, &additions, keep_backlogs, announced).await?;
    Box::pin(constraints::wait(admin, wanted)).await?;
    take(admin, &removals, keep_backlogs, announced).await
}

async fn take(admin: &Admin, mut steps: &[&Step], keep_backlogs: bool, announced: &[String]) -> Result<()> {
    let mut batches = Batches::for_steps(admin, steps.len()).await;
    while let Some((&step, later)) = steps.split_first() {
        let made = Box::pin(batches.send(admin, steps)).await?;
        let count = made.len();
        for (step, result) in steps.iter().zip(made) {
            show_warnings(admin, &step.action, result.warnings).await?;
        }
        if count > 0 {
            steps = steps.get(count..).unwrap_or_default();
            continue;
        }
        // Events may have arrived during the builds.
        for discarded in backlogs::discarded(admin, std::slice::from_ref(step)).await {
            ensure!(!keep_backlogs, "{}: {discarded}\n{}", step.failure(), backlogs::HINT);
            if !announced.contains(&discarded) {
                warn(&discarded);
            }
        }
        let warnings = Box::pin(act(admin, &step.action)).await.with_context(|| step.failure())?;
        show_warnings(admin, &step.action, warnings).await?;
        steps = later;
    }
    Ok(())
}

/// Returns the cluster's warnings.
async fn act(admin: &Admin, action: &Action) -> Result<Vec<String>> {
    match action {
        Action::CreateCollection { name, options } => {
            let patch: CollectionPatch = typed(options)?;
            let first = CollectionOptions {
                sort_key: patch.sort_key.unwrap_or_default(),
                default_ttl: patch.default_ttl.clone().flatten(),
                require_preconditions: patch.require_preconditions.unwrap_or_default(),
            };
            let created = definitions::options_of(&admin.put_collection(name, &first).await?)?;
            if options.keys().any(|member| !created.contains_key(member)) {
                admin.patch_collection(name, &patch).await?;
            }
        }
        Action::PatchCollection { name, options } => {
            return Ok(admin.patch_collection(name, &typed(options)?).await?.warnings);
        }
        Action::StopChanges { collection } => {
            admin.set_changes(collection, None).await?;
        }
        Action::PutSubscription { name, options } => {
            admin.put_subscription(name, &typed(options)?).await?;
        }
        Action::DeleteSubscription { name } => {
            admin.delete_subscription(name).await?;
        }
        Action::CreateIndex { collection, name, definition } => {
            return Ok(admin.start_index(collection, name, definition).await?.warnings);
        }
        Action::DeleteIndex { collection, name } => {
            admin.delete_index(collection, name).await?;
        }
        Action::PutReference { collection, name, definition } => {
            return Ok(admin.start_reference(collection, name, definition).await?.warnings);
        }
        Action::ReplaceReference { collection, name, definition } => {
            // Another run may have replaced it since the plan was made.
            let found = admin.reference(collection, name).await;
            if !found.is_ok_and(|found| found.definition().is_same_as(definition)) {
                admin.delete_reference(collection, name).await?;
                return Ok(admin.start_reference(collection, name, definition).await?.warnings);
            }
        }
        Action::DeleteReference { collection, name } => {
            admin.delete_reference(collection, name).await?;
        }
    }
    Ok(Vec::new())
}

async fn show_warnings(admin: &Admin, action: &Action, mut warnings: Vec<String>) -> Result<()> {
    let subject = match action {
        _ if warnings.is_empty() => return Ok(()),
        Action::CreateCollection { name, .. } | Action::PatchCollection { name, .. } => {
            format!("collection {name}")
        }
        Action::CreateIndex { collection, name, definition } => {
            for other in admin.indexes(collection).await? {
                let conflicts = conflict::between((name, definition), (&other.name, &other.definition()));
                warnings.retain(|warning| !repeats_the_plan(warning, &conflicts));
            }
            format!("index {collection}/{name}")
        }
        Action::PutReference { collection, name, .. } | Action::ReplaceReference { collection, name, .. } => {
            format!("reference {collection}/{name}")
        }
        _ => return Ok(()),
    };
    warnings.iter().for_each(|warning| warn(&format!("{subject}: {warning}")));
    Ok(())
}

/// The plan has printed the conflicts that outlast this run. A warning is only a sentence, so one that another release
/// words differently is printed a second time.
fn repeats_the_plan(warning: &str, conflicts: &[conflict::Conflict]) -> bool {
    conflicts.iter().any(|conflict| conflict.message == warning)
}

fn typed<T: DeserializeOwned>(members: &Members) -> Result<T> {
    Ok(serde_json::from_value(Value::Object(members.clone()))?)
}
