//! Restores or verifies the references of a full export. They come after the documents, so their order does not matter.

use anyhow::{Context, Result, bail, ensure};
use borough_client::Admin;

use super::indexes;
use super::report::Report;
use crate::cli::ImportArgs;
use crate::export::format::References;

/// What is left to do once the references are created.
#[derive(Default)]
pub struct Checks {
    /// Each reference whose documents are being checked, with the operation that does so.
    running: Vec<(String, String)>,
    /// Why references are not as in the export. They must not keep the other definitions out.
    faults: Vec<String>,
}

/// Existing references are left alone.
pub async fn restore(
    admin: &Admin,
    args: &ImportArgs,
    all: &[(String, References)],
    report: &Report<'_>,
) -> Result<Checks> {
    let mut checks = Checks::default();
    for (collection, references) in all {
        let existing = admin
            .references(collection)
            .await
            .context("cannot compare the references with those of the export")?;
        for (name, wanted) in references {
            let title = format!("reference {name} of {collection}");
            let reference = if let Some(found) = existing.iter().find(|found| found.name == *name) {
                found.clone()
            } else if admin.collection(&wanted.to).await?.is_none() {
                if !args.no_enforce_references {
                    checks.faults.push(format!(
                        "{title} is missing: import {} and repeat this import, or add --no-enforce-references to do \
                         without it",
                        wanted.to
                    ));
                }
                continue;
            } else {
                ensure!(!args.verify, "{title} is missing");
                admin.start_reference(collection, name, wanted).await?
            };
            reference.warnings.iter().for_each(|warning| report.note(&format!("warning: {warning}")));
            if !reference.definition().is_same_as(wanted) {
                checks.faults.push(format!(
                    "{title} has another definition than in the export: delete the reference first, or add --keep-options"
                ));
            } else if reference.enforce_at_once && wanted.accepts_orphans() {
                report.note(&format!(
                    "{title} is enforced; `borough cluster status` lists any orphans from the export"
                ));
            } else if reference.is_checking() {
                ensure!(!args.verify, "{title} is still being checked");
                checks.running.extend(reference.operation.map(|operation| (title, operation)));
            }
        }
    }
    Ok(checks)
}

pub async fn wait(admin: &Admin, checks: Checks, report: &Report<'_>) -> Result<()> {
    for (title, operation) in checks.running {
        report.note(&format!("checking {title} (operation {operation})"));
        indexes::wait(admin, &operation).await.with_context(|| format!("{title} is not enforced"))?;
    }
    if !checks.faults.is_empty() {
        bail!("{}", checks.faults.join("; "));
    }
    Ok(())
}
