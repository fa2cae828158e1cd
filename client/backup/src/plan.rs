//! Chooses a cut, and lists the files that restoring it takes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, bail, ensure};
use borough_proto::http_api::format_time;
use borough_proto::wire::CopyRecord;
use futures::TryStreamExt as _;

use crate::format::{Cut, Damage, DataFile};
use crate::{Chain, Storage};

/// Which cut to restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Point {
    #[default]
    Latest,
    Cut(u64),
    /// The last cut at or before this time, in milliseconds since the Unix epoch.
    Time(u64),
}

/// A cut with the files of all cuts up to it.
#[derive(Default)]
pub(crate) struct Plan {
    pub cut: Cut,
    pub pages: Vec<DataFile>,
    pub changes: Vec<DataFile>,
    /// The rest is incomplete unless this is empty.
    pub damage: Vec<Damage>,
}

impl Plan {
    pub async fn of(storage: &Storage, chain: &Chain, last: u64) -> Result<Self> {
        Self::of_cuts(storage, chain, chain.cuts.start..=last).await
    }

    /// Without the files of earlier cuts.
    pub async fn of_cuts(storage: &Storage, chain: &Chain, numbers: RangeInclusive<u64>) -> Result<Self> {
        let (mut plan, mut previous) = (Self::default(), None);
        let mut cuts = chain.read(storage, numbers);
        while let Some(read) = cuts.try_next().await? {
            match read {
                Ok((mut cut, checksum)) => {
                    if previous.is_some() && (cut.previous != previous || cut.after != plan.cut.positions) {
                        let problem = "damaged: does not continue the cut before it";
                        plan.damage.push(Damage::new(&chain.cut_file(cut.number), problem));
                    }
                    plan.pages.append(&mut cut.pages);
                    plan.changes.append(&mut cut.changes);
                    (plan.cut, previous) = (cut, Some(checksum));
                }
                Err(damage) => {
                    plan.damage.push(damage);
                    previous = None;
                }
            }
        }
        Ok(plan)
    }

    /// Never falls back to an earlier cut because the requested one is damaged.
    pub async fn at(storage: &Storage, point: Point) -> Result<Self> {
        const CHOOSE: &str = "cannot tell which cut to restore, so choose one with --cut";
        for chain in Chain::list(storage).await?.into_iter().rev() {
            let found = match (point, chain.damage()) {
                (Point::Cut(number), _) => chain.cuts.contains(&number).then_some(number),
                (_, Some(damage)) => bail!("{CHOOSE}: {damage}"),
                (Point::Latest, None) => chain.last(),
                (Point::Time(time_ms), None) => last_until(storage, &chain, time_ms).await.context(CHOOSE)?,
            };
            if let Some(number) = found {
                let plan = Self::of(storage, &chain, number).await?;
                return refuse_damage(number, &plan.damage).map(|()| plan);
            }
        }
        let wanted = match point {
            Point::Latest => "finished backup".to_owned(),
            Point::Cut(number) => format!("cut {number}"),
            Point::Time(time_ms) => format!("cut at or before {}", format_time(time_ms)),
        };
        bail!("{storage} has no {wanted}; see `borough backup list`")
    }

    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.pages.iter().chain(&self.changes)
    }
}

pub(crate) fn refuse_damage(cut: u64, damage: &[Damage]) -> Result<()> {
    ensure!(
        damage.is_empty(),
        "cut {cut} cannot be restored; nothing was changed\n{}hint: replace these files from a copy, or choose \
         another cut with --cut",
        damage.iter().map(|damage| format!("{damage}\n")).collect::<String>()
    );
    Ok(())
}

async fn last_until(storage: &Storage, chain: &Chain, time_ms: u64) -> Result<Option<u64>> {
    let (mut candidates, mut found) = (chain.cuts.clone(), None);
    while !candidates.is_empty() {
        let middle = candidates.start.midpoint(candidates.end);
        if chain.cut(storage, middle).await?.0.time_ms <= time_ms {
            (candidates.start, found) = (middle + 1, Some(middle));
        } else {
            candidates.end = middle;
        }
    }
    Ok(found)
}

/// Documents by collection name, id and sort key.
pub type Documents = BTreeMap<(String, String, Option<String>), CopyRecord>;

/// Reads the unexpired documents of a cut into memory. For tests and small backups.
pub async fn read_documents(storage: &Storage, point: Point) -> Result<Documents> {
    let plan = Plan::at(storage, point).await?;
    let mut documents = Documents::new();
    for file in plan.files() {
        for record in storage.read_records(file).await? {
            let collection =
                plan.cut.collections.iter().find(|collection| collection.id == record.collection);
            let (Some(collection), None, None) = (collection, &record.idempotency, &record.backlog) else {
                continue;
            };
            let key = (collection.name.clone(), record.id.clone(), record.sort.clone());
            if documents.get(&key).is_none_or(|held| held.removed || held.version < record.version) {
                documents.insert(key, record);
            }
        }
    }
    documents.retain(|_, record| !record.removed && record.expires_ms.is_none_or(|at| at > plan.cut.time_ms));
    Ok(documents)
}
