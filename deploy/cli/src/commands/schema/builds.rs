//! Waits for the build of an index or the check of a reference, and shows its progress.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use borough_client::{Admin, Error, Violations};
use borough_proto::rest::http_api::{Index, Reference};

use crate::commands::cluster::operations::follow_restarts;

const RETRY_EVERY: Duration = Duration::from_secs(1);

/// The documents that block a build, as [`Error::Violated`] has them. `None` if it has ended well.
pub type Blocked = Option<Violations>;

pub async fn index(admin: &Admin, collection: &str, index: &Index) -> Result<Blocked> {
    let name = &index.name;
    let current = async || {
        let found = admin.index(collection, name).await?;
        Ok((found.definition() == index.definition()).then_some(found.operation))
    };
    let ended = follow_restarts(admin, index.operation.clone(), current);
    let subject = format!("the build of index {collection}/{name}");
    Box::pin(wait(&subject, ended, async || admin.wait_for_index(collection, name).await)).await
}

pub async fn reference(admin: &Admin, collection: &str, reference: &Reference) -> Result<Blocked> {
    let name = &reference.name;
    let current = async || {
        let found = admin.reference(collection, name).await?;
        let is_same = found.definition().is_same_as(&reference.definition());
        Ok(found.operation.filter(|_| is_same))
    };
    let ended = follow_restarts(admin, reference.operation.clone().unwrap_or_default(), current);
    let subject = format!("the check of reference {collection}/{name}");
    Box::pin(wait(&subject, ended, async || admin.wait_for_reference(collection, name).await)).await
}

/// `ended` follows the operation through outages and restarts, so only it decides about other failures than violations.
async fn wait(
    subject: &str,
    ended: impl Future<Output = Result<String>>,
    ready: impl AsyncFn() -> Result<(), Error>,
) -> Result<Blocked> {
    let blocked = async {
        loop {
            if let Err(Error::Violated { violations, .. }) = ready().await {
                return violations;
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    };
    let state = tokio::select! {
        state = ended => state?,
        violations = blocked => return Ok(Some(violations)),
    };
    ensure!(state == "done", "{subject} did not complete: {state}");
    ready().await?;
    Ok(None)
}

/// `subject` is such as `index users/byEmail`.
pub fn describe(subject: &str, violations: &Violations) -> String {
    format!("{subject} does not hold for these documents:\n{violations}")
}

/// The error of `borough NOUN create`. `option` makes the command succeed anyway.
pub fn failure(
    noun: &str,
    collection: &str,
    name: &str,
    violations: &Violations,
    option: &str,
) -> anyhow::Error {
    anyhow!(
        "{}\nhint: the {noun} exists, and is complete once the documents fit it; to change it or to give up, run \
         `borough {noun} delete {collection} {name}`, and to go on without waiting, pass {option}",
        describe(&format!("{noun} {collection}/{name}"), violations)
    )
}
