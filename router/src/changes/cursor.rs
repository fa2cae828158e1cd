//! A watcher's progress, and the resume token that carries it. It names hash ranges, never shards or nodes.
//!
//! Tokens are checksummed but not signed: rights are checked against the request, never against the token.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use borough_proto::data::positions::{HashRange, Positions};
use prost::Message;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Distinct from the first byte of a listing's token.
const VERSION: u8 = 0x57;
const TOKEN_BYTES_MAX: usize = 12 << 10;
/// Shards that one watcher may cover, so that its token fits in a header.
pub const SHARDS_MAX: usize = 256;
const FOLLOWED_MAX: usize = 1000;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cursor {
    /// A hash of the cluster's id.
    pub cluster: u64,
    /// The collection's id, which changes when it is recreated or restored. `None` for a partition.
    pub collection: Option<u32>,
    pub positions: Positions,
    /// Set until the initial snapshot is complete.
    pub snapshot: Option<Snapshot>,
    /// For a partition: hashes of the names of the collections in its feed so far.
    pub followed: BTreeSet<u32>,
    /// For a partition read from its oldest change: the current position when the watch began.
    pub began: u64,
}

/// How far the initial snapshot has come.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Snapshot {
    /// Collections with lower ids are done.
    #[prost(uint32, tag = "1")]
    pub collection: u32,
    /// Lower hashes are done.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
    /// The last key read from the shard of `hash`.
    #[prost(string, optional, tag = "3")]
    pub id: Option<String>,
    #[prost(string, optional, tag = "4")]
    pub sort: Option<String>,
}

#[derive(Message)]
struct Encoded {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(uint32, optional, tag = "2")]
    collection: Option<u32>,
    /// The last hash of each range, inverted and bit-reversed, which makes the usual boundaries small numbers.
    #[prost(uint64, repeated, tag = "3")]
    lasts: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    positions: Vec<u64>,
    #[prost(message, optional, tag = "5")]
    snapshot: Option<Snapshot>,
    #[prost(fixed32, repeated, tag = "6")]
    followed: Vec<u32>,
    #[prost(uint64, tag = "7")]
    began: u64,
}

impl Cursor {
    pub fn follow(&mut self, collection: &str) {
        if self.collection.is_none() && self.followed.len() < FOLLOWED_MAX {
            self.followed.insert(xxh3_64(collection.as_bytes()) as u32);
        }
    }

    /// A full set counts as having every collection, so that no gap goes unreported.
    pub fn follows(&self, collection: &str) -> bool {
        self.followed.len() >= FOLLOWED_MAX
            || self.followed.contains(&(xxh3_64(collection.as_bytes()) as u32))
    }

    /// Keeps only the progress in `range`, which is a part of what was watched so far.
    pub(crate) fn narrow(&mut self, range: HashRange) {
        self.positions = self.positions.restricted(range);
        let Some(place) = &mut self.snapshot else { return };
        if place.hash > range.last {
            *place = Snapshot { collection: place.collection.saturating_add(1), ..Snapshot::default() };
        } else if place.hash < range.first {
            *place = Snapshot { collection: place.collection, ..Snapshot::default() };
        }
    }

    /// The token. `query` is the fingerprint of what is watched.
    pub fn encode(&self, query: u64) -> String {
        let steps = self.positions.steps().iter();
        let (lasts, positions) = steps.map(|&(last, position)| (!last.reverse_bits(), position)).unzip();
        let encoded = Encoded {
            cluster: self.cluster,
            collection: self.collection,
            lasts,
            positions,
            snapshot: self.snapshot.clone(),
            followed: self.followed.iter().copied().collect(),
            began: self.began,
        };
        let mut bytes = [vec![VERSION], encoded.encode_to_vec()].concat();
        bytes.extend(xxh3_64_with_seed(&bytes, query).to_be_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Also returns the one of `queries` that the token belongs to. `None` if it is damaged or belongs to none.
    pub fn decode(token: &str, queries: impl IntoIterator<Item = u64>) -> Option<(Self, u64)> {
        let bytes = URL_SAFE_NO_PAD.decode((token.len() <= TOKEN_BYTES_MAX).then_some(token)?).ok()?;
        let (payload, checksum) = bytes.split_last_chunk()?;
        let checksum = u64::from_be_bytes(*checksum);
        let query = queries.into_iter().find(|&query| xxh3_64_with_seed(payload, query) == checksum)?;
        let Encoded { cluster, collection, lasts, positions, snapshot, followed, began } =
            Encoded::decode(payload.strip_prefix(&[VERSION])?).ok()?;
        let steps: Vec<_> = lasts.into_iter().map(|last| !last.reverse_bits()).zip(positions).collect();
        let (positions, followed) = (steps.try_into().ok()?, followed.into_iter().collect());
        Some((Self { cluster, collection, positions, snapshot, followed, began }, query))
    }
}
