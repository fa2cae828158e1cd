//! Finds missing, truncated and damaged files.
//!
//! Verification cannot know about a chain whose folder and head are both gone, or about the data files of an
//! unreadable cut. Without a private key it only compares checksums, which finds accidents but not a
//! deliberate change.

use std::collections::VecDeque;

use anyhow::{Result, ensure};
use borough_proto::wire::CopyRecord;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;

use crate::chains::plan::Plan;
use crate::format::{Damage, DataFile, NOT_ENCRYPTED};
use crate::{Chain, Event, Observer, Phase, Storage};

const PARALLEL_FILES: usize = 4;

/// What was checked. `files` and `bytes` count data files.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Report {
    pub cuts: u64,
    pub files: usize,
    pub bytes: u64,
    pub problems: Vec<Damage>,
    /// The chains that none of the given private keys opens. Only their checksums were compared.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sealed: Vec<String>,
}

/// Reads every file of every cut and bridge. `deep` also decodes the records. Fails if there is nothing to restore.
///
/// With `deep`, an encrypted chain needs a private key. [`Report::sealed`] lists the chains that need another.
pub async fn verify(storage: &Storage, deep: bool, observer: Observer<'_>) -> Result<Report> {
    let mut report = Report::default();
    let (mut chains, without_keys) = (VecDeque::from(Chain::list(storage).await?), storage.without_keys());
    while let Some(chain) = &chains.pop_front() {
        let earlier = report.clone();
        let (name, is_encrypted) = (&chain.name, chain.is_encrypted(storage).await?);
        if is_encrypted && !deep && !storage.can_decrypt() {
            let text =
                format!("chain {name} is encrypted; without its private key, only checksums are checked");
            observer(Event::Notice(text));
        } else if !is_encrypted && !storage.keys.is_empty() {
            // Chains from before the first encrypted one stay until `--keep` deletes them.
            if chains.is_empty() {
                report.problems.push(Damage::new(name, NOT_ENCRYPTED));
            } else {
                observer(Event::Warning(format!("chain {name} is not encrypted")));
            }
        }
        let keys = keys_of(storage, chain).await?;
        let lacks_key = !keys.is_empty() && !storage.has_private_key(&keys);
        let is_sealed = lacks_key && storage.can_decrypt() && !chain.cuts.is_empty();
        if is_sealed {
            let keys = keys.join(" or ");
            observer(Event::Warning(format!("chain {name} needs key {keys}; only checksums are checked")));
            report.sealed.push(name.clone());
        }
        let storage = if is_encrypted && !is_sealed { storage } else { &without_keys };
        let deep = deep && !is_sealed;
        let bridge = chain.head.as_ref().ok().and_then(|head| head.bridge.as_ref());
        report.add(storage, chain, bridge.map_or(&[], |bridge| &bridge.changes), deep, observer).await?;
        if report.problems.len() > earlier.problems.len() && chain.is_gone(storage).await? {
            observer(Event::Notice(format!("chain {name} was deleted during the verification")));
            report = earlier;
            // Its successor may have been begun or finished since the first listing.
            let newest = chains.back().unwrap_or(chain).cuts.start;
            for current in Chain::list(storage).await? {
                if let Some(listed) = chains.iter_mut().find(|listed| listed.name == current.name) {
                    if listed.cuts.is_empty() {
                        *listed = current;
                    }
                } else if current.cuts.start > newest {
                    chains.push_back(current);
                }
            }
        }
    }
    ensure!(
        report.cuts > 0 || !report.problems.is_empty(),
        "{storage} has no finished backup; `borough backup run` resumes the unfinished one"
    );
    Ok(report)
}

/// Those of the last cut, if the head is damaged.
async fn keys_of(storage: &Storage, chain: &Chain) -> Result<Vec<String>> {
    let (Some(_), Some(last)) = (chain.damage(), chain.last()) else { return Ok(chain.keys().to_vec()) };
    Ok(Damage::split(chain.cut(storage, last).await)?.map(|(cut, _)| cut.keys).unwrap_or_default())
}

impl Report {
    /// Checks the files that a restore from `chain` needs, and `more`.
    pub(crate) async fn add(
        &mut self,
        storage: &Storage,
        chain: &Chain,
        more: &[DataFile],
        deep: bool,
        observer: Observer<'_>,
    ) -> Result<()> {
        self.problems.extend(chain.damage().cloned());
        let Some(last) = chain.last() else { return Ok(()) };
        let mut plan = Plan::of(storage, chain, last, deep || storage.can_decrypt()).await?;
        self.problems.extend(plan.check_bridge(chain).err());
        plan.changes.extend_from_slice(more);
        self.cuts += chain.cuts.end - chain.cuts.start;
        self.files += plan.files().count();
        self.bytes = plan.files().map(|file| file.bytes).fold(self.bytes, u64::saturating_add);
        self.problems.append(&mut plan.damage);
        self.problems.extend(check_files(storage, &plan, deep, observer).await?);
        Ok(())
    }
}

pub(crate) async fn check_files(
    storage: &Storage,
    plan: &Plan,
    deep: bool,
    observer: Observer<'_>,
) -> Result<Vec<Damage>> {
    visit_files(storage, plan, deep, observer, |_| ()).await
}

/// With `deep`, it shows `visit` the records of the intact files.
pub(crate) async fn visit_files(
    storage: &Storage,
    plan: &Plan,
    deep: bool,
    observer: Observer<'_>,
    mut visit: impl FnMut(&CopyRecord),
) -> Result<Vec<Damage>> {
    observer(Event::Phase(Phase::Verify, plan.files().count()));
    let checks = futures::stream::iter(plan.files()).map(|file| check(storage, plan, file, deep));
    let (mut checks, mut damage) = (checks.buffered(PARALLEL_FILES).boxed(), Vec::new());
    while let Some(checked) = checks.try_next().await? {
        match checked {
            Ok(records) => records.iter().for_each(&mut visit),
            Err(found) => damage.push(found),
        }
        observer(Event::Step);
    }
    Ok(damage)
}

async fn check(
    storage: &Storage,
    plan: &Plan,
    file: &DataFile,
    deep: bool,
) -> Result<Result<Vec<CopyRecord>, Damage>> {
    Damage::split(if deep {
        plan.read(storage, file).await
    } else {
        storage.check_checksum(file).await.map(|()| Vec::new())
    })
}
