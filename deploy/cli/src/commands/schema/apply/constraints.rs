//! Whether the stored documents fit a file's indexes and references.

use anyhow::{Context as _, Result, ensure};
use borough_client::{Admin, Error};
use borough_proto::rest::http_api::FieldType;

use super::definitions::Definitions;
use super::usage::Usage;
use crate::commands::schema::builds;
use crate::exit::{say, warn};

const ORPHANS: &str = "to accept a reference's older orphans, give it enforceAtOnce = true";

/// For a dry run: fails where [`wait`] would, by reading the documents.
pub async fn foresee(
    admin: &Admin,
    wanted: &Definitions,
    current: &Definitions,
    usage: &Usage,
) -> Result<()> {
    let mut checks = Vec::new();
    for (collection, definitions) in &wanted.collections {
        let Some(existing) = current.collections.get(collection) else { continue };
        for (name, index) in &definitions.indexes {
            let is_ready = existing.indexes.contains_key(name)
                && !usage.building.contains(&(collection.clone(), name.clone()));
            // A word index accepts any value.
            if !is_ready && index.fields.iter().all(|field| field.kind != FieldType::Words) {
                checks
                    .push((format!("index {collection}/{name}"), admin.check_index(collection, index).await));
            }
        }
        for (name, reference) in &definitions.references {
            let has_passed =
                existing.references.get(name).is_some_and(|own| super::plan::checks_alike(own, reference))
                    && !usage.checking.contains(&(collection.clone(), name.clone()));
            if !has_passed && reference.on_delete.is_some() && !reference.accepts_orphans() {
                let found = admin.check_reference(collection, reference).await;
                checks.push((format!("reference {collection}/{name}"), found));
            }
        }
    }
    let mut faults = Vec::new();
    for (subject, found) in checks {
        if let Err(Error::Forbidden(_)) = found {
            warn(&format!("{subject} was not checked, because the token may not read the documents"));
            continue;
        }
        let violations = found.with_context(|| format!("cannot check the documents for {subject}"))?;
        faults.extend((!violations.is_empty()).then(|| builds::describe(&subject, &violations)));
    }
    ensure!(
        faults.is_empty(),
        "{}\nhint: repair them before you apply the file{}",
        faults.join("\n"),
        advice(&faults)
    );
    Ok(())
}

/// Waits until the file's indexes are ready and its references hold. Fails with all documents that prevent that.
pub async fn wait(admin: &Admin, wanted: &Definitions) -> Result<()> {
    let mut faults = Vec::new();
    for (collection, definitions) in &wanted.collections {
        for name in definitions.indexes.keys() {
            let (subject, index) =
                (format!("index {collection}/{name}"), admin.index(collection, name).await?);
            if !index.is_ready() {
                say(&format!("waiting for {subject}"));
                let blocked = builds::index(admin, collection, &index).await?;
                faults.extend(blocked.map(|violations| builds::describe(&subject, &violations)));
            }
        }
        for (name, definition) in &definitions.references {
            let subject = format!("reference {collection}/{name}");
            let reference = admin.reference(collection, name).await?;
            if reference.is_checking() && definition.accepts_orphans() {
                say(&format!("{subject} is enforced; `borough cluster status` lists any older orphans"));
            } else if reference.is_checking() {
                say(&format!("waiting for {subject}"));
                let blocked = builds::reference(admin, collection, &reference).await?;
                faults.extend(blocked.map(|violations| builds::describe(&subject, &violations)));
            }
        }
    }
    ensure!(
        faults.is_empty(),
        "{}\nhint: the new definitions stay; repair the documents, and apply the file again{}",
        faults.join("\n"),
        advice(&faults)
    );
    Ok(())
}

fn advice(faults: &[String]) -> String {
    if faults.iter().any(|fault| fault.starts_with("reference")) {
        format!("; {ORPHANS}")
    } else {
        String::new()
    }
}
