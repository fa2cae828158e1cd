//! Deletes old chains, and the files that interrupted runs left behind.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use borough_proto::text::age::is_future;

use crate::chains::chain::head_file;
use crate::chains::plan::Plan;
use crate::format::Head;
use crate::hinted::hinted;
use crate::standby::followed_cut;
use crate::storage::{Entry, is_full};
use crate::{Chain, Event, Observer, Report, Storage};

/// How long a file in `CHAIN/restores` or `standbys` protects a chain.
pub const MARK_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// A pause between two chains that is longer than this and than `keep` may be a jump of all clocks. Monthly backups
/// stay below it, because each of their runs would otherwise keep an old chain until the next.
const PAUSE_MAX: Duration = Duration::from_secs(35 * 24 * 3600);
/// How long such a pause ages no chain, so that the operator can correct the clocks.
const DOUBT: Duration = Duration::from_secs(24 * 3600);

fn between(from_ms: u64, to_ms: u64) -> Duration {
    Duration::from_millis(to_ms.saturating_sub(from_ms))
}

pub fn is_valid_mark(mark: &Entry, now_ms: u64) -> bool {
    between(mark.modified_ms, now_ms) <= MARK_LIFETIME
}

/// Deletes the chains that restore no moment of the last `keep`, once the newest finished chain has been verified. Returns
/// whether it has deleted any. `now_ms` must be the earliest time that any clock tells.
pub async fn prune(storage: &Storage, keep: Duration, now_ms: u64, observer: Observer<'_>) -> Result<bool> {
    let mut chains = Chain::all(storage).await?;
    // An unfinished full backup can still be resumed, so it is neither deleted nor counted as the newest chain.
    while chains.pop_if(|chain| chain.cuts.is_empty()).is_some() {}
    let Some(newest) = chains.last().cloned() else { return Ok(false) };
    let (mut verified, mut has_deleted) = (false, false);
    let Ok(cluster) = newest.head.as_ref().map(Head::cluster_id) else { return Ok(false) };
    // A chain that may be another cluster's is left to the operator.
    chains.retain(|chain| chain.head.as_ref().is_ok_and(|head| head.deleted || head.cluster_id() == cluster));
    let mut expired = expired(storage, &chains, keep, now_ms, observer).await?;
    expired.sort_by_key(|chain| (!chain.is_deleted(), chain.cuts.start));
    let followed = followed_cut(storage, now_ms).await?;
    // The chains after a held one stay too, because a restore searches them for erasures.
    for chain in expired {
        if is_held(storage, chain, followed, now_ms, observer).await? {
            break;
        }
        if !std::mem::replace(&mut verified, true) {
            let mut report = Report::default();
            report.add(&storage.without_keys(), &newest, &[], false, observer).await?;
            if let Some(damage) = report.problems.first() {
                let cause = format!("old chains are kept because the newest is damaged: {damage}");
                return Err(hinted(cause, "run a backup with --full"));
            }
            // A restore may have started meanwhile.
            if is_held(storage, chain, followed, now_ms, observer).await? {
                break;
            }
        }
        delete(storage, &chain.name).await?;
        observer(Event::Notice(format!("deleted chain {}, which was older than --keep", chain.name)));
        has_deleted = true;
    }
    Ok(has_deleted)
}

/// The chains to delete, which never include the last. One whose age cannot be read is left to the operator.
async fn expired<'a>(
    storage: &Storage,
    chains: &'a [Chain],
    keep: Duration,
    now_ms: u64,
    observer: Observer<'_>,
) -> Result<Vec<&'a Chain>> {
    let (finished, mut expired): (Vec<_>, Vec<_>) =
        chains.iter().partition(|chain| !chain.cuts.is_empty() && !chain.is_deleted());
    let mut rest = finished.as_slice();
    // The first chain that stays keeps all later ones, whatever their dates.
    while let [chain, later @ ..] = rest
        && let Some(next) = later.first()
    {
        rest = later;
        let Some(mut time_ms) = chain.time_ms(storage, chain.cuts.end - 1).await? else { continue };
        // With the next chain's bridge, it also restores the moments up to that chain's first cut.
        if next.head.as_ref().is_ok_and(|head| head.bridge.is_some()) && next.cuts.start == chain.cuts.end {
            time_ms = time_ms.max(next.time_ms(storage, next.cuts.start).await?.unwrap_or(0));
        }
        // A chain from the future is at least as old as any later cut.
        let mut believed_ms = Some(time_ms).filter(|&time_ms| !is_future(time_ms, now_ms));
        for next in later {
            if believed_ms.is_none() {
                believed_ms = next.first_believed_ms(storage, now_ms).await?;
            }
        }
        let doubt = match believed_ms {
            None => "its last backup and all later ones are dated in the future",
            Some(time_ms) if between(time_ms, now_ms) <= keep => break,
            Some(time_ms)
                if between(time_ms, before_pause(storage, &finished, keep, now_ms).await?) <= keep =>
            {
                "only a sudden step in the backups' times makes it older than --keep"
            }
            Some(_) => {
                expired.push(*chain);
                continue;
            }
        };
        observer(Event::Warning(format!(
            "kept chain {}, because {doubt}; check the clocks of the nodes and of this machine",
            chain.name
        )));
        break;
    }
    Ok(expired)
}

/// The time of the last cut before a long pause that has just ended, or else `now_ms`. A worker on the machine of the
/// only node shares its clock.
async fn before_pause(storage: &Storage, chains: &[&Chain], keep: Duration, now_ms: u64) -> Result<u64> {
    // The pause may not have ended yet, because full storage has no room for the cut that would end it.
    if let Some(newest) = chains.last()
        && let Some(paused_ms) = newest.time_ms(storage, newest.cuts.end - 1).await?
        && between(paused_ms, now_ms) > keep.max(PAUSE_MAX)
    {
        return Ok(paused_ms);
    }
    for (earlier, later) in chains.iter().zip(chains.iter().skip(1)).rev() {
        let resumed_ms = later.time_ms(storage, later.cuts.start).await?;
        let Some(resumed_ms) = resumed_ms.filter(|&time_ms| between(time_ms, now_ms) < DOUBT) else { break };
        if let Some(paused_ms) = earlier.time_ms(storage, earlier.cuts.end - 1).await?
            && between(paused_ms, resumed_ms) > keep.max(PAUSE_MAX)
            && !is_future(resumed_ms, now_ms)
        {
            return Ok(paused_ms);
        }
    }
    Ok(now_ms)
}

/// Whether a standby or a restore needs the chain. It warns then, because the operator may count on the deletion.
async fn is_held(
    storage: &Storage,
    chain: &Chain,
    followed: Option<u64>,
    now_ms: u64,
    observer: Observer<'_>,
) -> Result<bool> {
    if chain.is_deleted() {
        return Ok(false);
    }
    let (name, restores) = (&chain.name, format!("{}/restores", chain.name));
    let user = if followed.is_some_and(|cut| cut < chain.cuts.end) {
        "a standby"
    } else if storage.list(&restores).await?.iter().any(|mark| is_valid_mark(mark, now_ms)) {
        "a restore"
    } else {
        return Ok(false);
    };
    observer(Event::Warning(format!("kept chain {name} for {user}, although it is older than --keep")));
    Ok(true)
}

/// Deletes a restore's mark. If the chain was deleted just before the mark was written, the mark has created its folder
/// again, which would look like a damaged chain.
pub async fn release(storage: &Storage, chain: &str, mark: &str) -> Result<()> {
    storage.delete(mark).await?;
    if storage.size(&head_file(chain)).await?.is_none() && storage.list(chain).await?.is_empty() {
        storage.delete_folder(chain).await?;
    }
    Ok(())
}

/// Marks the chain first, so that an interrupted deletion does not look like damage.
pub async fn delete(storage: &Storage, chain: &str) -> Result<()> {
    let (file, head) = (head_file(chain), Head { deleted: true, ..Head::default() });
    match storage.write_json(&file, &head).await {
        // Even the mark needs room. Without it, a chain whose deletion is interrupted is left to the operator.
        Err(error) if is_full(&error) => {
            storage.delete_folder(chain).await?;
            return storage.delete(&file).await;
        }
        marked => marked?,
    }
    storage.delete_folder(chain).await?;
    storage.delete(&head_file(chain)).await
}

/// Checks the cuts and the sizes of their files, then deletes data files that no cut lists. Needs the lease.
pub async fn check_and_clean(storage: &Storage, chain: &Chain) -> Result<()> {
    let mut unlisted = HashMap::new();
    // An unfinished full backup still needs its pages.
    let folders = if chain.cuts.is_empty() { &["changes"][..] } else { &["changes", "pages", "progress"] };
    for folder in folders {
        let files = storage.list(&format!("{}/{folder}", chain.name)).await?;
        unlisted.extend(files.into_iter().map(|file| (file.name, file.bytes)));
    }
    if let Some(last) = chain.last() {
        let mut plan = Plan::of(storage, chain, last, false).await?;
        plan.damage.pop().map_or(Ok(()), Err)?;
        plan.files().try_for_each(|file| file.check_size(unlisted.remove(&file.name)))?;
    }
    // If the lease ran out during the listing, these may be the files of another worker's cut.
    if storage.size(&chain.cut_file(chain.cuts.end)).await?.is_none() {
        for name in unlisted.into_keys() {
            // Leftovers are harmless, and the credentials may forbid deleting.
            drop(storage.delete(&name).await);
        }
    }
    Ok(())
}
