//! Chooses what to restore and which collections make way, and recognizes an unfinished restore to resume.

use anyhow::{Context as _, Result, ensure};
use borough_proto::exchange::backup::BackupClient;
use borough_proto::wire;

use super::{Job, RestoreOptions, install, point};
use crate::format::{Collection, Cut, sha256};
use crate::plan::Plan;
use crate::{Point, Storage};

/// Identifies what a restore installs. Its name in the catalog is `CUT-START-FINGERPRINT`.
pub(super) fn fingerprint(cut: &Cut, options: &RestoreOptions) -> String {
    let RestoreOptions { collection, rename, remaining_expiry, .. } = options;
    let inputs =
        serde_json::json!([install::LAYOUT, cut.chain, cut.number, collection, rename, remaining_expiry]);
    let skipped = if options.skip_subscriptions { " without subscriptions" } else { "" };
    let enforced = if options.enforce_references { " with enforced references" } else { "" };
    let moment =
        if let Point::Moment(time_ms) = options.point { format!(" at {time_ms}") } else { String::new() };
    format!("{:.16}", sha256(format!("{inputs}{skipped}{enforced}{moment}").as_bytes()))
}

fn parse_name(name: &str) -> Option<(u64, u64, &str)> {
    let mut parts = name.split('-');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?))
}

/// The cut to restore, and the start time of the restore to resume. `Latest` resumes even if newer cuts exist by now.
pub(super) async fn choose(
    client: &BackupClient,
    storage: &Storage,
    options: &RestoreOptions,
    plan: Plan,
) -> Result<(Plan, Option<u64>)> {
    let map = client.map().await?;
    for restore in &map.wire().restores {
        let Some((number, started_ms, expected)) = parse_name(&restore.name) else { continue };
        if fingerprint(&plan.cut, options) == expected {
            return Ok((plan, Some(started_ms)));
        }
        if options.point == Point::Latest
            && let Ok(then) = point::plan(client, storage, Point::Cut(number), options.scope(), &drop).await
            && fingerprint(&then.cut, options) == expected
        {
            return Ok((then, Some(started_ms)));
        }
    }
    Ok((plan, None))
}

/// The collections to restore, under their new names.
pub(super) fn select(cut: &Cut, options: &RestoreOptions) -> Result<Vec<Collection>> {
    let Some(name) = &options.collection else { return Ok(cut.collections.clone()) };
    let mut found = cut.collections.iter().find(|found| found.name == *name).cloned().with_context(|| {
        let names: Vec<_> = cut.collections.iter().map(|collection| &collection.name).collect();
        format!(
            "cut {} has no collection {name:?}, only {names:?}\nhint: if it was deleted, choose an earlier cut \
             with --cut or --at; one that was both created and deleted between two cuts cannot be restored",
            cut.number
        )
    })?;
    // A copy that requires preconditions would refuse the application's deletions of whole partitions.
    found.require_preconditions &= !options.is_copy() || options.enforce_references;
    found.name = options.rename.clone().unwrap_or(found.name);
    Ok(vec![found])
}

/// The subscriptions that read the collection or keep their dead letters in it.
pub(super) fn subscriptions_using(map: &wire::ClusterMap, id: u32) -> impl Iterator<Item = &str> {
    let users = map.subscriptions.iter().filter(move |info| info.collection == id || info.dead_letters == id);
    users.map(|info| info.name.as_str())
}

impl Job<'_> {
    /// The existing collections that must make way.
    pub(super) async fn replaced(&self) -> Result<Vec<u32>> {
        let map = self.client.map().await?;
        ensure!(map.standby().is_none(), "this cluster is a standby; run `borough standby promote` first");
        let (mut ids, mut occupied) = (Vec::new(), Vec::new());
        for Collection { name, .. } in &self.collections {
            let Some(existing) = map.collection(name) else { continue };
            let restore = map.restore_of(existing.id);
            if restore
                .is_some_and(|restore| restore.name.ends_with(&fingerprint(&self.plan.cut, self.options)))
            {
                continue;
            }
            ids.push(existing.id);
            if self.options.replace {
                continue;
            }
            if let Some(other) = restore {
                let (cut, ..) = parse_name(&other.name).unwrap_or_default();
                occupied.push(format!("collection {name} belongs to an unfinished restore of cut {cut} (to resume it, repeat its flags)"));
            } else if self.client.has_documents(existing.id).await? {
                occupied.push(format!("collection {name} is not empty"));
            } else if let Some(user) = subscriptions_using(map.wire(), existing.id).next() {
                occupied.push(format!("collection {name} is used by subscription {user}"));
            }
        }
        ensure!(
            occupied.is_empty(),
            "{}; nothing was changed\nhint: overwrite with --replace, or restore a copy with --collection NAME --as NEW",
            occupied.join(", ")
        );
        Ok(ids)
    }
}
