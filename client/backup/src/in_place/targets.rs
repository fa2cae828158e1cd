//! Matches the collections of the two moments with the live ones by name, and finds those that cannot be compared.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, bail};
use borough_proto::ClusterMap;
use borough_proto::wire::CollectionInfo;

use super::Options;
use super::changes::Changes;
use crate::format::Cut;

const LEFT_OUT: &str = "is not in the backup of that time, because it had just been restored";
const COPY: &str = "was made by a restore, and is not in the backup of that time";
const UNKNOWN: &str = "is not in the backup of that time, and the backups cannot tell where it came from";

/// A collection that the restore covers.
pub struct Target {
    pub name: String,
    /// Its ids at the start and at the end of the interval. They differ if it was replaced in between.
    pub before: Option<u32>,
    pub after: Option<u32>,
    pub live: Option<Arc<CollectionInfo>>,
    pub kind: Kind,
    /// Why none of its documents can be written.
    pub obstacle: Option<&'static str>,
}

/// How the documents that the interval has changed are found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The interval's changes name them.
    Changes,
    /// All documents of both moments are compared.
    States,
    /// It was restored under a new name. It stays as it is, which is only right if it has no changes.
    Copy,
    /// It was not there at first, and may be such a copy. That is only right if it is empty.
    Unknown,
    /// The backup lacks it at one of the moments.
    LeftOut,
}

impl Target {
    pub fn is_compared(&self) -> bool {
        matches!(self.kind, Kind::Changes | Kind::States)
    }

    /// Why it is not restored.
    pub fn reason(&self) -> &'static str {
        match self.kind {
            Kind::Changes | Kind::States => self.obstacle.unwrap_or_default(),
            Kind::Copy => COPY,
            Kind::Unknown => UNKNOWN,
            Kind::LeftOut => LEFT_OUT,
        }
    }
}

/// Without an `end`, the interval lasts until now. `changes` is `None` if those cannot be read.
pub fn choose(
    map: &ClusterMap,
    start: &Cut,
    end: Option<&Cut>,
    changes: Option<&Changes<'_>>,
    options: &Options<'_>,
) -> Result<Vec<Target>> {
    let cuts = || [start].into_iter().chain(end);
    let mut names = BTreeSet::from_iter(map.wire().collections.iter().map(|info| info.name.as_str()));
    names.extend(cuts().flat_map(|cut| &cut.collections).map(|collection| collection.name.as_str()));
    if let Some(name) = options.collections.iter().find(|&name| !names.contains(name)) {
        let names = Vec::from_iter(start.collections.iter().map(|collection| &collection.name));
        bail!("the backup of that time has no collection {name:?}, only {names:?}; nothing was changed");
    }
    let is_complete = changes.is_some_and(|changes| changes.is_complete);
    let target = |name: &str| {
        let find = |cut: &Cut| {
            cut.collections.iter().find(|one| one.name == name).map(|one| (one.id, one.info().sort_key))
        };
        let (first, live) = (find(start), map.collection(name));
        let before = first.map(|(id, _)| id);
        let after = end.map_or(live.map(|info| info.id), |end| find(end).map(|(id, _)| id));
        let is_restored = |id: u32| {
            changes.is_some_and(|changes| changes.restored.contains(&id)) || map.restore_of(id).is_some()
        };
        let is_left_out = |cut: &Cut| find(cut).is_none() && cut.restoring.iter().any(|own| own == name);
        let kind = match (before, after) {
            _ if cuts().any(is_left_out) => Kind::LeftOut,
            (None, Some(id)) if is_restored(id) => Kind::Copy,
            (None, Some(_)) if !is_complete => Kind::Unknown,
            _ if end.is_some() && is_complete && (before.is_none() || before == after) => Kind::Changes,
            _ => Kind::States,
        };
        let obstacle = match live {
            None => Some("has been deleted; first restore all of it, without --partition and --until"),
            Some(info) if map.restore_of(info.id).is_some() => Some("is being restored"),
            Some(info) if first.is_some_and(|(_, sort_key)| sort_key != info.sort_key) => {
                Some("was created again with other keys")
            }
            Some(info) if after != Some(info.id) => {
                Some("was created or replaced after the interval, so its later changes are unknown")
            }
            Some(_) => None,
        };
        Target { name: name.to_owned(), before, after, live: live.cloned(), kind, obstacle }
    };
    Ok(names.into_iter().filter(|name| options.includes(name)).map(target).collect())
}
