//! Chooses what to restore and which collections make way, and recognizes an unfinished restore to resume.
//!
//! The same command does not always name the same data: the latest cut changes, and so does `10m ago`. So a restore's
//! [`Name`] in the catalog records both what was asked for and what that meant at the time.

use anyhow::{Context as _, Result, ensure};
use borough_net::exchange::backup::BackupClient;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire;

use super::{Job, RestoreOptions, install, outcome, point};
use crate::chains::plan::{Plan, Side};
use crate::format::{Collection, Cut, short_sha256};
use crate::{Chain, Observer, Point, Storage};

/// The catalog takes no longer name.
const NAME_BYTES_MAX: usize = 1024;

/// `CUT-START-FINGERPRINT-REQUEST-TIME`, which is followed by a space and the command that finishes the restore.
#[derive(Debug, PartialEq, Eq)]
struct Name<'a> {
    cut: u64,
    started_ms: u64,
    fingerprint: &'a str,
    request: &'a str,
    /// Of the cut, or of the moment before it.
    time_ms: u64,
}

impl<'a> Name<'a> {
    fn of(restore: &'a wire::Restore) -> Option<Self> {
        let mut parts = restore.name.split(['-', ' ']);
        Some(Self {
            cut: parts.next()?.parse().ok()?,
            started_ms: parts.next()?.parse().ok()?,
            fingerprint: parts.next()?,
            request: parts.next()?,
            time_ms: parts.next()?.parse().ok()?,
        })
    }
}

/// The restore to resume.
pub(super) struct Unfinished {
    pub name: String,
    pub started_ms: u64,
}

impl RestoreOptions {
    /// The flags that change what is installed. A restore resumes only with the same ones.
    fn flags(&self) -> Vec<&str> {
        let mut flags = Vec::new();
        flags.extend(self.collection.iter().flat_map(|name| ["--collection", name.as_str()]));
        flags.extend(self.rename.iter().flat_map(|name| ["--as", name.as_str()]));
        flags.extend(self.enforce_references.then_some("--enforce-references"));
        flags.extend(self.remaining_expiry.then_some("--expiry=remaining"));
        flags.extend(self.skip_subscriptions.then_some("--no-subscriptions"));
        flags.extend(self.even_if_erased.then_some("--even-if-erased"));
        flags.extend(self.definitions.map(Side::flag));
        flags
    }
}

/// Identifies what a restore installs.
pub(super) fn fingerprint(cut: &Cut, options: &RestoreOptions) -> String {
    let inputs = serde_json::json!([install::LAYOUT, cut.chain, cut.number, cut.time_ms, options.flags()]);
    short_sha256(&inputs.to_string())
}

/// Identifies the command as it was typed.
fn request(storage: &Storage, options: &RestoreOptions) -> String {
    let point = match options.point {
        Point::Latest => "latest".to_owned(),
        Point::Cut(number) => format!("cut {number}"),
        Point::Moment(time_ms) => options.typed_time.clone().unwrap_or_else(|| time_ms.to_string()),
    };
    let inputs = serde_json::json!([storage.identity(), point, options.flags()]);
    short_sha256(&inputs.to_string())
}

/// The name of a new restore. Its command means the same in any directory and at any time.
pub(super) fn name(storage: &Storage, options: &RestoreOptions, plan: &Plan, started_ms: u64) -> String {
    let (cut, location) = (&plan.cut, storage.identity());
    let (fingerprint, request) = (fingerprint(cut, options), request(storage, options));
    let head = format!("{}-{started_ms}-{fingerprint}-{request}-{}", cut.number, cut.time_ms);
    let (flag, point) = plan.flag();
    let mut words = vec!["borough", "restore", "--from", location.as_str()];
    words.extend(options.storage_flags.iter().map(String::as_str));
    words.extend([flag, point.as_str()]);
    words.extend(options.flags());
    words.extend(options.replace.then_some("--replace"));
    let name = format!("{head} {}", shlex::try_join(words).unwrap_or_default());
    if name.len() <= NAME_BYTES_MAX { name } else { head }
}

/// The plan, and the unfinished restore of it. A repeated command keeps the cut or the moment that it meant at first.
pub(super) async fn choose(
    client: &BackupClient,
    storage: &Storage,
    options: &RestoreOptions,
    observer: Observer<'_>,
) -> Result<(Plan, Option<Unfinished>)> {
    let (map, request) = (client.map().await?, request(storage, options));
    let restores = &map.wire().restores;
    let earlier = restores.iter().filter_map(Name::of).rfind(|name| name.request == request);
    let point = match (options.point, earlier) {
        (Point::Moment(_), Some(earlier)) => Point::Moment(earlier.time_ms),
        (Point::Latest, Some(earlier)) if has_cut(storage, &earlier).await? => Point::Cut(earlier.cut),
        (point, _) => point,
    };
    let plan = Box::pin(point::plan(client, storage, point, options.scope(), observer)).await?;
    let fingerprint = fingerprint(&plan.cut, options);
    let unfinished = restores.iter().find_map(|restore| {
        let name = Name::of(restore).filter(|name| name.fingerprint == fingerprint)?;
        Some(Unfinished { name: restore.name.clone(), started_ms: name.started_ms })
    });
    Ok((plan, unfinished))
}

/// Another cluster's backup job may have deleted it, if the restore could not mark its chain or was left for long.
async fn has_cut(storage: &Storage, name: &Name<'_>) -> Result<bool> {
    let chains = Chain::list(storage).await?;
    let Some(chain) = chains.iter().rfind(|chain| chain.cuts.contains(&name.cut)) else { return Ok(false) };
    // A damaged cut counts, so that the damage is reported.
    Ok(chain.time_ms(storage, name.cut).await?.is_none_or(|time_ms| time_ms == name.time_ms))
}

/// The collections to restore, under their new names. Fails if there are none.
pub(super) fn select(cut: &Cut, options: &RestoreOptions) -> Result<Vec<Collection>> {
    let mut chosen =
        Vec::from_iter(cut.collections.iter().filter(|found| options.includes(&found.name)).cloned());
    let lacking =
        Vec::from_iter(cut.restoring.iter().filter(|name| options.includes(name)).map(String::as_str));
    ensure!(
        !chosen.is_empty() || lacking.is_empty(),
        "{}; nothing was changed\nhint: choose another time with --cut or --at; see `borough backup list`",
        outcome::lacks(&lacking.join(", "))
    );
    let Some(name) = &options.collection else {
        ensure!(
            !chosen.is_empty(),
            "the backup has no collections at {}; nothing was changed\nhint: see `borough backup list`",
            format_time(cut.time_ms)
        );
        return Ok(chosen);
    };
    let found = chosen.first_mut().with_context(|| {
        let names: Vec<_> = cut.collections.iter().map(|collection| &collection.name).collect();
        format!(
            "the backup of {} has no collection {name:?}, only {names:?}\nhint: if it was backed up at another time, \
             choose that with --cut or --at; see `borough backup list`",
            format_time(cut.time_ms)
        )
    })?;
    // A copy that requires preconditions would refuse the application's deletions of whole partitions.
    found.require_preconditions &= !options.is_copy() || options.enforce_references;
    found.name.clone_from(options.rename.as_ref().unwrap_or(name));
    Ok(chosen)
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
        let fingerprint = fingerprint(&self.plan.cut, self.options);
        let request = request(self.storage, self.options);
        let (mut ids, mut occupied) = (Vec::new(), Vec::new());
        for Collection { name, .. } in &self.collections {
            let Some(existing) = map.collection(name) else { continue };
            let restore = map.restore_of(existing.id);
            let earlier = restore.and_then(Name::of);
            if earlier.as_ref().is_some_and(|earlier| earlier.fingerprint == fingerprint) {
                continue;
            }
            ids.push(existing.id);
            // If the same command cannot resume its restore, it starts again.
            if self.options.replace || earlier.is_some_and(|earlier| earlier.request == request) {
                continue;
            }
            if let Some(other) = restore {
                let command = other.command();
                occupied.push(format!(
                    "collection {name} belongs to an unfinished restore (finish it with {command})"
                ));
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
        // The catalog would drop the option, and a resumed restore could no longer tell.
        for info in map.wire().subscriptions.iter().filter(|info| !ids.contains(&info.collection)) {
            let wire::SubscriptionInfo { name, max_attempts, .. } = info;
            let name_of = |id| map.wire().collections.iter().find(|one| one.id == id).map(|one| &one.name);
            if ids.contains(&info.dead_letters)
                && let Some((source, dead)) = name_of(info.collection).zip(name_of(info.dead_letters))
            {
                anyhow::bail!(
                    "subscription {name} keeps its dead letters in collection {dead}; nothing was changed\nhint: run \
                     `borough subscription create {name} --collection {source} --no-dead-letters`, which keeps its events; \
                     after the restore, run it with `--dead-letters {dead} --max-attempts {max_attempts}` instead"
                );
            }
        }
        let mut lost = map.wire().subscriptions.iter().filter(|info| ids.contains(&info.collection));
        let is_unknown = self.plan.cut.subscriptions.is_none() && !self.options.skip_subscriptions;
        if let Some(info) = lost.next().filter(|_| is_unknown) {
            anyhow::bail!(
                "this backup does not record subscriptions, so subscription {} and its events would be lost; nothing was \
                 changed\nhint: to restore without them, add --no-subscriptions",
                info.name
            );
        }
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_what_was_asked_for_and_a_command_that_means_the_same_later() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::directory(dir.path()).unwrap();
        let at = |time_ms, text: &str| RestoreOptions {
            point: Point::Moment(time_ms),
            typed_time: Some(text.to_owned()),
            storage_flags: vec!["--key-file".to_owned(), "/ada's key".to_owned()],
            collection: Some("a-b".to_owned()),
            ..RestoreOptions::default()
        };
        let plan = Plan { cut: Cut { number: 3, time_ms: 7, ..Cut::default() }, ..Plan::default() };
        let restore =
            wire::Restore { name: name(&storage, &at(7, "10m ago"), &plan, 9), ..Default::default() };
        let parsed = Name::of(&restore).unwrap();
        assert_eq!((parsed.cut, parsed.started_ms, parsed.time_ms), (3, 9, 7));
        assert_eq!(parsed.request, request(&storage, &at(8, "10m ago")));
        assert_ne!(parsed.request, request(&storage, &at(7, "20m ago")));
        let command = restore.command();
        assert!(command.ends_with(r#"--key-file "/ada's key" --cut 3 --collection a-b`"#), "{command}");

        let long = RestoreOptions { storage_flags: vec!["x".repeat(NAME_BYTES_MAX)], ..at(7, "now") };
        let restore = wire::Restore { name: name(&storage, &long, &plan, 9), ..Default::default() };
        assert!(restore.name.len() <= NAME_BYTES_MAX && Name::of(&restore).is_some(), "{restore:?}");
    }

    #[test]
    fn an_empty_selection_is_refused() {
        let refusal = |cut: &Cut| select(cut, &RestoreOptions::default()).unwrap_err().to_string();
        assert!(refusal(&Cut::default()).contains("has no collections"));
        let closed = Cut { restoring: vec!["orders".to_owned()], ..Cut::default() };
        assert!(refusal(&closed).contains("lacks collection orders"));
    }
}
