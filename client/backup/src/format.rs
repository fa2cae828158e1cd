//! The backup format: JSON files that carry their own checksum, and data files whose checksums they list.
//!
//! A change that an older reader must not ignore needs a new [`VERSION`].
//!
//! # Layout
//!
//! A chain is named after its first cut, its start time and a random suffix.
//!
//! | File | Content |
//! |---|---|
//! | `CHAIN.json` | The cluster's id and the number of the last cut |
//! | `CHAIN/cuts/000042.json` | A [`Cut`], with the checksums of its new data files and of the previous cut |
//! | `CHAIN/pages/FIRST-LAST.N.SUM.gz` | The documents, idempotency records and events of a hash range |
//! | `CHAIN/pages/changes.N.SUM.gz` | The changes during a full backup, which its cut lists before the others |
//! | `CHAIN/pages/restored-000042.N.SUM.gz` | The collections that were restored since the previous cut |
//! | `CHAIN/changes/000042.N.SUM.gz` | Writes, removals and changes of backlogs, in order for each id |
//! | `CHAIN/progress/` | Where an unfinished full backup resumes |
//! | `CHAIN/bridge/changes.N.SUM.gz` | The changes between the previous chain's last cut and this chain |
//! | `CHAIN/bridge/pages.N.SUM.gz` | For standbys, the restored copies that the previous chain left out |
//! | `CHAIN/restores/`, `standbys/` | Marks that protect chains from `--keep` for a day |
//! | `recovery.json` | The report of `borough recover`, which names its pages `all.N.SUM.gz` |
//!
//! A data file that has reached its target size has `LOW_HIGH.` before its `SUM`. These are the leading digits of the
//! lowest and highest hash of its documents, so that restoring one partition can skip most files.
//!
//! A cut's file is written last, once its data files are durable. Readers ignore data files that no cut
//! lists, and the next worker deletes them.
//!
//! A JSON file is `{"format":4,"sha256":"...","content":{...}}` and a newline. The checksum covers the bytes
//! of `content`, preceded from format 3 on by the digits of the format.
//!
//! A data file is a gzip stream of `CopyRecord` messages (`proto/proto/stored/install.proto`), each
//! preceded by its length as a varint. To get the state at a cut, apply the chain's pages and then its
//! changes. For a document, the higher version wins. For an event, the last record that names it wins.
//! Changes also have their times, which older readers ignore, so that a restore can stop between two cuts.
//!
//! From format 5 on, a cut's `history` has the changes of definitions since the previous cut, with their times. If its
//! `lineage` names a `base`, it has no other definitions: apply its history to those of that cut.
//!
//! # Versions
//!
//! Every release reads all earlier formats. Release 0.2 writes format 1, and releases 0.3, 0.4, 0.6 and 0.8 added formats
//! 2 to 5. Files are written in format 4, so that they stay usable after a rollback. Only the cuts of a cluster at data
//! format 8 need format 5.
//!
//! # Encryption
//!
//! In an encrypted chain, a data file ends with `.gz.age` and is an age file around the gzip stream. The
//! listed sizes and checksums are those of the encrypted files. `CHAIN.json` and each cut list the `keys` by
//! their fingerprints, which are the first 16 hexadecimal digits of the SHA-256 of the public key's text.
//!
//! A cut's definitions are in `sealed`, an age file in base64. The `mac` in a JSON file is an HMAC keyed by
//! the public keys, which only workers check. With age 1.3 or later, these commands decrypt a data file and a
//! cut's definitions:
//!
//! ```text
//! age -d -i KEY CHAIN/pages/FILE.gz.age | gzip -d
//! jq -r .content.sealed CHAIN/cuts/000001.json | base64 -d | age -d -i KEY
//! ```

mod collection;
pub mod data;
mod history;
mod reference;
mod sealed;
mod subscription;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::rest::http_api::format_time;
use borough_proto::text::age::is_future;
use borough_proto::wire;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

pub use collection::{Collection, Index};
pub use data::DataFile;
pub(crate) use history::{Change, Lineage};
pub(crate) use reference::Reference;
pub(crate) use sealed::NOT_ENCRYPTED;
pub use subscription::Subscription;

/// The newest format. Formats 2 and 3 add the definitions of data formats 3 and 4, 2 also subscriptions, and 3
/// also encryption. Format 4 adds references, and 5 the changes of definitions.
pub const VERSION: u32 = 5;
/// The newest format that the previous release reads.
pub(crate) const PREVIOUS_VERSION: u32 = 4;
/// No file is larger, compressed or not.
pub const FILE_BYTES_MAX: u64 = 80 << 20;
/// Follows the cluster's id in the heads of encrypted chains that releases up to 0.7 have started.
const ENCRYPTED: &str = " (encrypted; upgrade borough)";

/// A file that is missing or is not what was written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{file}: {problem}")]
pub struct Damage {
    pub file: String,
    pub problem: String,
}

impl Damage {
    pub(crate) fn new(file: &str, problem: impl Into<String>) -> Self {
        Self { file: file.to_owned(), problem: problem.into() }
    }

    pub(crate) fn missing(file: &str) -> Self {
        Self::new(file, "missing")
    }

    /// Separates damage from failures of the storage, which say nothing about the file.
    pub fn split<T>(result: Result<T>) -> Result<Result<T, Self>> {
        result.map(Ok).or_else(|error| error.downcast().map(Err))
    }
}

/// `CHAIN.json`, rewritten after each cut. It reveals the loss of the last cut or of the whole folder.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Head {
    /// Read it with [`Self::cluster_id`].
    pub cluster: String,
    pub started_ms: u64,
    /// Changes are recorded after these positions.
    pub start: Positions,
    /// The hash ranges that the full backup copies, both ends inclusive.
    pub ranges: Vec<(u64, u64)>,
    pub last_cut: Option<u64>,
    /// Files may be missing because the chain is being deleted.
    pub deleted: bool,
    /// The chain includes subscriptions, because it started at data format 3.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub subscriptions: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bridge: Option<Bridge>,
    /// What restores have done to the previous chain. The first cut takes this over, and removes it from the head.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<Gap>,
    /// Whether all changes of the bridge have their times. It only serves listings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bridge_has_times: bool,
    /// The fingerprints of the keys that the chain is encrypted to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// In an encrypted chain, shows that a worker wrote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
}

impl Head {
    pub fn new(cluster_id: &str, keys: Vec<String>) -> Self {
        Self { cluster: cluster_id.to_owned(), started_ms: crate::now_ms(), keys, ..Self::default() }
    }

    pub fn cluster_id(&self) -> &str {
        self.cluster.strip_suffix(ENCRYPTED).unwrap_or(&self.cluster)
    }

    pub fn bridge_checksum(&self) -> Option<String> {
        self.bridge.as_ref().map(|bridge| sha256(serde_json::json!(bridge).to_string().as_bytes()))
    }
}

/// The changes between the last cut of the previous chain and the start of this one. With them, a standby crosses
/// over without the full backup's pages, and a restore reaches the moments in between.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Bridge {
    /// Empty while the bridge lacks restored documents, so that no standby of any release crosses it.
    pub chain: String,
    pub cut: u64,
    pub changes: Vec<DataFile>,
}

impl Bridge {
    /// The files that hold changes. The list may also have pages of restored copies, which only standbys need.
    pub fn history(&self) -> impl Iterator<Item = &DataFile> {
        self.changes.iter().filter(|file| file.name.contains("/bridge/changes."))
    }
}

/// What restores have installed since the previous chain began. Installed documents leave no change records, so the
/// bridge's changes lack them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Gap {
    pub collections: Vec<u32>,
    pub closed_ms: Option<u64>,
    /// The previous chain, while a standby that follows it needs the documents added to the bridge.
    pub followed: Option<String>,
}

/// How restores have affected a cut.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Restores {
    /// A restore took this cut, so it probably contains the mistake that was being undone.
    pub took_it: bool,
    /// The collections that a restore has installed. The changes since the previous cut lack their documents.
    pub installed: Vec<u32>,
    /// A restore replaced collections at this time, so the changes lead to no later moment.
    pub closed_ms: Option<u64>,
    /// The cut has the pages of the collections that took their place.
    pub has_restored: bool,
}

impl Restores {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// `CHAIN/cuts/NUMBER.json`, written after the files that it lists.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cut {
    pub chain: String,
    pub number: u64,
    pub time_ms: u64,
    /// By hash, the times of the shards that were in the future, and 0 for the others. Nodes before release 0.5 leave it
    /// out, and date the cut by such a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) times_ahead: Option<Positions>,
    /// The SHA-256 of the previous cut's file; none for a full backup.
    pub previous: Option<String>,
    /// `changes` holds everything after these positions, up to `positions`.
    pub after: Positions,
    pub positions: Positions,
    /// An incremental cut may lack these and its `subscriptions` until [`Storage::complete`](crate::Storage::complete).
    pub collections: Vec<Collection>,
    /// The collections that are left out because they were being restored, or were restored after the chain began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restoring: Vec<String>,
    /// None in a chain that does not include subscriptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscriptions: Option<Vec<Subscription>>,
    /// None below data format 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lineage: Option<Lineage>,
    /// The changes of definitions since the previous cut, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) history: Vec<Change>,
    /// [`Subscription::missing`] by id, if the file does not list the subscriptions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) missing: BTreeMap<u64, u64>,
    pub pages: Vec<DataFile>,
    /// In the order in which they apply.
    pub changes: Vec<DataFile>,
    /// Whether all its changes have their times. It only serves listings, so no checksum of an encrypted cut covers it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_times: bool,
    #[serde(default, skip_serializing_if = "Restores::is_empty")]
    pub(crate) restores: Restores,
    /// The fingerprints of the keys that it is encrypted to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// If it is encrypted, the SHA-256 of the head's bridge, which nothing else ties to the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) bridge: Option<String>,
    /// The encrypted definitions, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sealed: Option<String>,
    /// If it is encrypted, lets a worker check the readable part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mac: Option<String>,
}

impl Cut {
    /// Takes over the time, the positions and the definitions.
    pub(crate) fn define(&mut self, taken: wire::Cut, with_subscriptions: bool) -> Result<()> {
        let (positions, map) =
            taken.positions.zip(taken.definitions).context("the cluster sent an incomplete backup")?;
        (self.time_ms, self.positions) = (taken.time_ms, positions.try_into()?);
        self.times_ahead = taken.times_ahead.map(Positions::try_from).transpose()?;
        self.restoring = taken.left_out;
        self.lineage = (taken.epoch > 0).then(|| Lineage { epoch: taken.epoch, ..Lineage::default() });
        self.restores.closed_ms = self.restores.closed_ms.or(taken.closed_ms);
        self.collections = map.collections.iter().map(|info| Collection::new(info, &map)).collect();
        let subscription = |info: &wire::SubscriptionInfo| {
            Subscription::new(info, &map, taken.missing.get(&info.id).copied().unwrap_or(0))
        };
        self.subscriptions = with_subscriptions.then(|| map.subscriptions.iter().map(subscription).collect());
        Ok(())
    }

    /// Whether this increment lacks the collections with which a restore had replaced others, as below data format 8.
    /// It only serves to restore the moments before that restore.
    pub(crate) fn is_only_history(&self) -> bool {
        self.previous.is_some() && self.restores.closed_ms.is_some() && !self.restores.has_restored
    }

    /// How the names of the files begin in which it has copied restored collections.
    pub(crate) fn restored_stem(&self) -> String {
        format!("{}{}{:06}", self.chain, data::RESTORED, self.number)
    }

    /// Its time, or `now_ms` if that time lies in the future.
    pub(crate) fn time_until(&self, now_ms: u64) -> u64 {
        if is_future(self.time_ms, now_ms) { now_ms } else { self.time_ms }
    }

    /// By hash, the time up to which documents had expired. If the cut does not say which shards had a future time, no
    /// document is given up for it.
    pub(crate) fn shard_times(&self, now_ms: u64) -> Positions {
        let Some(mut times) = self.times_ahead.clone() else {
            return Positions::uniform(self.time_until(now_ms));
        };
        times.advance(HashRange::ALL, self.time_ms);
        times
    }

    /// What the operator must know if a time of the cut still lies in the future.
    pub(crate) fn time_warning(&self, now_ms: u64) -> Option<String> {
        let ahead_ms = self.times_ahead.as_ref().map_or(0, |times| times.highest(HashRange::ALL));
        let latest_ms = ahead_ms.max(self.time_ms);
        is_future(latest_ms, now_ms).then(|| {
            format!(
                "backup {} has a shard whose time is in the future, at {}; documents written there meanwhile expire late, \
                 and delayed retries run late, because they count from that time",
                self.number,
                format_time(latest_ms)
            )
        })
    }

    /// The oldest data format that has its definitions.
    pub(crate) fn data_format(&self) -> u32 {
        self.collections.iter().map(Collection::data_format).max().unwrap_or(0)
    }

    /// The backup format that it is written in.
    pub(crate) fn format(&self) -> u32 {
        if self.lineage.is_some() { VERSION } else { PREVIOUS_VERSION }
    }

    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.pages.iter().chain(&self.changes)
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

/// The first 16 digits of the checksum, for use in names.
pub(crate) fn short_sha256(text: &str) -> String {
    format!("{:.16}", sha256(text.as_bytes()))
}

fn envelope(format: u32, content: &str) -> Vec<u8> {
    // From format 3 on the checksum covers the number, because one flipped bit can turn it into another valid one.
    let covered = if format >= 3 { format!("{format}{content}") } else { content.to_owned() };
    let checksum = sha256(covered.as_bytes());
    format!("{{\"format\":{format},\"sha256\":\"{checksum}\",\"content\":{content}}}\n").into()
}

pub fn encode_json(format: u32, content: &impl Serialize) -> Result<Vec<u8>> {
    let bytes = envelope(format, &serde_json::to_string(content)?);
    anyhow::ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "the backup has too many files");
    Ok(bytes)
}

/// Accepts only the exact bytes that [`encode_json`] wrote.
pub fn decode_json<T: DeserializeOwned>(file: &str, bytes: &[u8]) -> Result<T, Damage> {
    #[derive(Deserialize)]
    struct Envelope<'a> {
        format: u32,
        #[serde(borrow)]
        content: Option<&'a RawValue>,
    }
    let invalid = |error: serde_json::Error| {
        Damage::new(file, if error.is_eof() { "truncated".to_owned() } else { format!("damaged: {error}") })
    };
    let Envelope { format, content } = serde_json::from_slice(bytes).map_err(invalid)?;
    if format > VERSION {
        let problem = format!(
            "has backup format {format}, but this version reads up to format {VERSION}; upgrade borough"
        );
        return Err(Damage::new(file, problem));
    }
    let content = content.map_or("", RawValue::get);
    if format == 0 || envelope(format, content) != bytes {
        return Err(Damage::new(file, "damaged: wrong checksum"));
    }
    serde_json::from_str(content).map_err(invalid)
}
