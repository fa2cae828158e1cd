//! Restores or verifies the references of a full export. They come after the documents, so their order does not matter.

use anyhow::{Context, Result, ensure};
use borough_client::{Admin, Error};
use borough_proto::http_api::ReferenceDefinition;

use super::indexes;
use super::report::Report;
use crate::cli::ImportArgs;
use crate::export::format::References;

/// A reference whose documents are being checked.
pub struct Check {
    title: String,
    operation: String,
}

/// Existing references are left alone.
pub async fn restore(
    admin: &Admin,
    args: &ImportArgs,
    all: &[(String, References)],
    report: &Report<'_>,
) -> Result<Vec<Check>> {
    if args.dry_run {
        return Ok(Vec::new());
    }
    let mut checks = Vec::new();
    for (collection, references) in all {
        let existing = match admin.references(collection).await {
            Err(Error::Forbidden(_)) => {
                report.note(&format!(
                    "warning: skipped the references of {collection}: the token lacks the `admin` right"
                ));
                continue;
            }
            found => found.context("cannot compare the references with those of the export")?,
        };
        for (name, wanted) in references {
            let title = format!("reference {name} of {collection}");
            let reference = if let Some(found) = existing.iter().find(|found| found.name == *name) {
                found.clone()
            } else if admin.collection(&wanted.to).await?.is_none() {
                let to = &wanted.to;
                let command = command(collection, name, wanted);
                report.note(&format!("warning: skipped {title}. Once {to} is imported, run `{command}`"));
                continue;
            } else {
                ensure!(!args.verify, "{title} is missing");
                admin.create_reference(collection, name, wanted).await?
            };
            reference.warnings.iter().for_each(|warning| report.note(&format!("warning: {warning}")));
            if reference.definition().enforce_at_once(wanted.enforce_at_once) != *wanted {
                ensure!(!args.verify, "{title} has another definition than in the export");
                report.note(&format!("warning: {title} keeps its definition; the export has another one"));
            } else if reference.enforce_at_once && wanted.enforce_at_once {
                report.note(&format!(
                    "{title} is enforced; `borough cluster status` lists any orphans from the export"
                ));
            } else if reference.is_checking() {
                ensure!(!args.verify, "{title} is still being checked");
                checks.extend(reference.operation.map(|operation| Check { title, operation }));
            }
        }
    }
    Ok(checks)
}

pub async fn wait(admin: &Admin, checks: Vec<Check>, report: &Report<'_>) -> Result<()> {
    for Check { title, operation } in checks {
        report.note(&format!("checking {title} (operation {operation})"));
        indexes::wait(admin, &operation).await.with_context(|| format!("{title} is not enforced"))?;
    }
    Ok(())
}

fn command(collection: &str, name: &str, definition: &ReferenceDefinition) -> String {
    let (field, to) = (definition.field.replace('\'', r"'\''"), &definition.to);
    let action = definition.on_delete.map(|action| format!(" --on-delete {action}")).unwrap_or_default();
    let at_once = if definition.enforce_at_once { " --enforce-at-once" } else { "" };
    format!("borough reference create {collection} {name} --field '{field}' --to {to}{action}{at_once}")
}
