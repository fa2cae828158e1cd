//! A standby's mark in the backup location. It makes backups bridge their chains and keep those that it still needs.
//!
//! A standby that finds no bridge loads the newest chain in full. A chain has no bridge if the mark had
//! expired, if the cluster had stopped recording changes, or if the keys changed. A worker with new keys
//! cannot authenticate the last cut of the old chain, so it does not build on that cut.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::Storage;
use crate::chains::retention::is_valid_mark;
use crate::format::Damage;

const FOLDER: &str = "standbys";

#[derive(Serialize, Deserialize)]
pub(super) struct Mark {
    /// The standby needs the chain of this cut, and the later ones.
    pub cut: u64,
}

pub(super) fn file(standby_cluster: &str) -> String {
    format!("{FOLDER}/{standby_cluster}.json")
}

/// The earliest cut that a standby has marked lately.
pub async fn followed_cut(storage: &Storage, now_ms: u64) -> Result<Option<u64>> {
    let mut cuts = Vec::new();
    for file in storage.list(FOLDER).await?.into_iter().filter(|file| is_valid_mark(file, now_ms)) {
        cuts.extend(Damage::split(storage.read_json::<Mark>(&file.name).await)?.map(|mark| mark.cut));
    }
    Ok(cuts.into_iter().min())
}
