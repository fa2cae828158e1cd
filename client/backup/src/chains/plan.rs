//! Chooses a cut, and lists the files that restoring it takes.

mod between;
mod doubt;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use borough_proto::cluster::key::hash_id;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::CopyRecord;
use futures::TryStreamExt as _;

use self::between::Between;
pub(crate) use self::between::refuse_closed;
pub(crate) use self::doubt::Purpose;
pub use self::doubt::Side;
use crate::chains::chain::head_file;
use crate::format::{Cut, Damage, DataFile};
use crate::{Chain, Storage, now_ms};

const CHOOSE: &str = "cannot tell which backup to restore, so choose one with --cut";

/// What to restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Point {
    #[default]
    Latest,
    Cut(u64),
    /// The state at this time in milliseconds since the Unix epoch, which may lie between two cuts of a chain.
    Moment(u64),
}

/// A cut with the files of all cuts up to it.
#[derive(Default)]
pub(crate) struct Plan {
    pub cut: Cut,
    /// The id of the cluster that was backed up, unless the chain's head is damaged.
    pub cluster: Option<String>,
    /// The SHA-256 of the cut's file.
    pub checksum: Option<String>,
    pub pages: Vec<DataFile>,
    pub changes: Vec<DataFile>,
    /// How many of the `changes` belong to the last cut.
    pub last_changes: usize,
    /// Set for a moment between two cuts. `cut` is then the later one, but has the time and the definitions of that
    /// moment.
    pub between: Option<Arc<Between>>,
    /// The rest is incomplete unless this is empty.
    pub damage: Vec<Damage>,
}

impl Plan {
    /// Without `unseal` it needs no key, but is good only for checking the files.
    pub async fn of(storage: &Storage, chain: &Chain, last: u64, unseal: bool) -> Result<Self> {
        Self::of_cuts(storage, chain, chain.cuts.start..=last, unseal).await
    }

    /// Without the files of earlier cuts.
    pub async fn of_cuts(
        storage: &Storage,
        chain: &Chain,
        numbers: RangeInclusive<u64>,
        unseal: bool,
    ) -> Result<Self> {
        let cluster = chain.head.as_ref().ok().map(|head| head.cluster_id().to_owned());
        let mut plan = Self { cluster, ..Self::default() };
        let mut cuts = chain.read(storage, numbers);
        while let Some(read) = cuts.try_next().await? {
            match read {
                Ok((mut cut, checksum)) => {
                    // Every cut, because a worker continues an altered one without knowing.
                    if unseal {
                        match Damage::split(storage.decrypt(cut).await)? {
                            Ok(unsealed) => cut = unsealed,
                            Err(damage) => {
                                plan.damage.push(damage);
                                break;
                            }
                        }
                    }
                    if plan.checksum.is_some()
                        && (cut.previous != plan.checksum || cut.after != plan.cut.positions)
                    {
                        let problem = "damaged: does not continue the backup before it";
                        plan.damage.push(Damage::new(&chain.cut_file(cut.number), problem));
                    }
                    if plan.damage.is_empty() {
                        let previous = plan.checksum.is_some().then(|| std::mem::take(&mut plan.cut));
                        match Damage::split(storage.complete(cut, previous).await)? {
                            Ok(complete) => cut = complete,
                            Err(damage) => {
                                plan.damage.push(damage);
                                break;
                            }
                        }
                    }
                    plan.pages.append(&mut cut.pages);
                    plan.last_changes = cut.changes.len();
                    plan.changes.append(&mut cut.changes);
                    (plan.cut, plan.checksum) = (cut, Some(checksum));
                }
                Err(damage) => {
                    plan.damage.push(damage);
                    plan.checksum = None;
                }
            }
        }
        Ok(plan)
    }

    /// Never falls back to an earlier cut because the requested one is damaged. With an `id`, it may read fewer files, and
    /// the plan is then exact only for that id.
    pub async fn at(storage: &Storage, point: Point, now_ms: u64, id: Option<&str>) -> Result<Self> {
        let chains = Chain::list(storage).await?;
        let wanted = match point {
            Point::Moment(time_ms) => {
                return Box::pin(Self::at_moment(storage, &chains, time_ms, now_ms, id)).await;
            }
            Point::Cut(number) => Some(number),
            Point::Latest => None,
        };
        for chain in chains.into_iter().rev() {
            let found = match (wanted, chain.damage()) {
                (Some(number), _) => chain.cuts.contains(&number).then_some(number),
                (None, Some(damage)) => bail!("{CHOOSE}: {damage}"),
                (None, None) => chain.last(),
            };
            if let Some(number) = found {
                let plan = Self::of(storage, &chain, number, true).await?;
                return refuse_damage(number, &plan.damage).map(|()| plan);
            }
        }
        let wanted = wanted.map_or("finished backup".to_owned(), |number| format!("backup {number}"));
        bail!("{storage} has no {wanted}; see `borough backup list`")
    }

    /// The flag and the value that name this point at any later time.
    pub fn flag(&self) -> (&'static str, String) {
        match self.between {
            Some(_) => ("--at", format_time(self.cut.time_ms)),
            None => ("--cut", self.cut.number.to_string()),
        }
    }

    pub fn check_pin(&self, pin: Option<&str>) -> Result<()> {
        let checksum = self.checksum.as_deref().unwrap_or_default();
        ensure!(
            pin.is_none_or(|pin| pin.eq_ignore_ascii_case(checksum)),
            "backup {} does not match --pin; nothing was changed\nhint: give the pinned backup's number with --cut; if it \
             is this one, the backup was altered or replaced",
            self.cut.number
        );
        Ok(())
    }

    /// Fails if the chain has another bridge than when its encrypted cut was written.
    pub fn check_bridge(&self, chain: &Chain) -> Result<(), Damage> {
        let listed = chain.head.as_ref().ok().and_then(|head| head.bridge_checksum());
        if self.cut.keys.is_empty() || listed.is_none() || listed == self.cut.bridge {
            return Ok(());
        }
        Err(Damage::new(&head_file(&chain.name), "damaged: its bridge is not the one that the backups name"))
    }

    /// A plan that reads those of `files` that can hold `id`.
    pub fn narrowed<'f>(files: impl IntoIterator<Item = &'f DataFile>, id: &str) -> Self {
        let changes = files.into_iter().filter(|file| file.may_hold(hash_id(id))).cloned().collect();
        Self { changes, ..Self::default() }
    }

    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.pages.iter().chain(&self.changes)
    }

    /// Reads one of the plan's files, without the changes that come after its moment.
    pub async fn read(&self, storage: &Storage, file: &DataFile) -> Result<Vec<CopyRecord>> {
        let mut records = storage.read_records(file).await?;
        if let Some(between) = self.between.as_ref().filter(|between| between.files.contains(&file.name)) {
            records.retain(|record| between.moment.includes(record));
        }
        Ok(records)
    }
}

pub(crate) fn refuse_damage(cut: u64, damage: &[Damage]) -> Result<()> {
    ensure!(
        damage.is_empty(),
        "backup {cut} cannot be restored; nothing was changed\n{}hint: replace these files from a copy, or choose \
         another backup with --cut",
        damage.iter().map(|damage| format!("{damage}\n")).collect::<String>()
    );
    Ok(())
}

/// Documents by collection name, id and sort key.
pub type Documents = BTreeMap<(String, String, Option<String>), CopyRecord>;

/// Reads the unexpired documents of a cut into memory. For tests and small backups.
pub async fn read_documents(storage: &Storage, point: Point) -> Result<Documents> {
    let plan = Plan::at(storage, point, now_ms(), None).await?;
    let mut documents = Documents::new();
    for file in plan.files() {
        for record in plan.read(storage, file).await? {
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
    let times = plan.cut.shard_times(now_ms());
    documents.retain(|_, record| {
        !record.removed && record.expires_ms.is_none_or(|at| at > times.at(hash_id(&record.id)))
    });
    Ok(documents)
}
