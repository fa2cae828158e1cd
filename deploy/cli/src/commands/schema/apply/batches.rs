//! Sends many steps in one request, because each change of the catalog takes time in proportion to its size.

use anyhow::{Context as _, Result};
use borough_client::Admin;
use borough_proto::cluster::format::Feature;
use borough_proto::limits::{DEFINITIONS_AT_ONCE_MAX, DEFINITIONS_BYTES_MAX};
use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::{CollectionPatch, DefinitionBatch, DefinitionChange, DefinitionResult};

use super::plan::{Action, Step};
use super::typed;

/// Fewer steps get a request each, which the audit log then names.
const STEPS_MIN: usize = 10;
/// A step that is refused in a batch is sent alone. If that succeeds this often, batches do not work here.
const REFUSALS_MAX: u32 = 3;

pub struct Batches {
    refusals_left: u32,
}

impl Batches {
    pub async fn for_steps(admin: &Admin, count: usize) -> Self {
        let are_used = count >= STEPS_MIN
            && admin
                .whoami()
                .await
                .is_ok_and(|own| own.data_format.is_some_and(|it| Feature::CatalogBatches.is_in(it)));
        Self { refusals_left: if are_used { REFUSALS_MAX } else { 0 } }
    }

    /// Takes some of the first `steps`, and returns their results. If there are none, the first must be sent alone.
    pub async fn send(&mut self, admin: &Admin, steps: &[&Step]) -> Result<Vec<DefinitionResult>> {
        let Some(first) = steps.first().filter(|_| self.refusals_left > 0) else { return Ok(Vec::new()) };
        let definitions = leading(steps)?;
        if definitions.len() < STEPS_MIN {
            return Ok(Vec::new());
        }
        match admin.change_definitions(&DefinitionBatch { definitions }).await {
            Ok(made) => Ok(made.items),
            Err(error) if error.outcome() == Outcome::NotApplied => {
                self.refusals_left -= 1;
                Ok(Vec::new())
            }
            Err(error) => Err(error).with_context(|| first.doubt()),
        }
    }
}

/// The first steps, as far as one request can have them.
fn leading(steps: &[&Step]) -> Result<Vec<DefinitionChange>> {
    let (mut all, mut bytes) = (Vec::new(), r#"{"definitions":[]}"#.len());
    for step in steps.iter().take(DEFINITIONS_AT_ONCE_MAX) {
        let Some(change) = change_of(&step.action)? else { break };
        bytes += serde_json::to_vec(&change)?.len() + 1;
        if bytes > DEFINITIONS_BYTES_MAX {
            break;
        }
        all.push(change);
    }
    Ok(all)
}

/// `None` for subscriptions, of which there are few, and for a replacement, which depends on what it finds.
fn change_of(action: &Action) -> Result<Option<DefinitionChange>> {
    Ok(Some(match action.clone() {
        Action::CreateCollection { name, options } => {
            DefinitionChange::CreateCollection { collection: name, options: typed(&options)? }
        }
        Action::PatchCollection { name, options } => {
            DefinitionChange::PatchCollection { collection: name, options: typed(&options)? }
        }
        Action::StopChanges { collection } => {
            let mut options = CollectionPatch::default();
            options.changes = Some(None);
            DefinitionChange::PatchCollection { collection, options }
        }
        Action::CreateIndex { collection, name, definition } => {
            DefinitionChange::PutIndex { collection, name, definition }
        }
        Action::PutReference { collection, name, definition } => {
            DefinitionChange::PutReference { collection, name, definition }
        }
        Action::DeleteIndex { collection, name } => DefinitionChange::DeleteIndex { collection, name },
        Action::DeleteReference { collection, name } => {
            DefinitionChange::DeleteReference { collection, name }
        }
        Action::PutSubscription { .. }
        | Action::DeleteSubscription { .. }
        | Action::ReplaceReference { .. } => {
            return Ok(None);
        }
    }))
}
