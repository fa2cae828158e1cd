//! Session tokens: which log index of which shards a caller has seen.
//!
//! A token is opaque to callers: base64url of a version byte and varint pairs, in shard order. It is bounded;
//! one that would grow past the bound turns into "everything", which only a linearizable read satisfies.
//!
//! A token orders reads within each shard, not across shards. If Ada gives up a unique email address and Bob
//! takes it, a lookup on followers can still find Ada for a caller that has not seen her change.
//!
//! The last pair says which cluster it is of. A cluster that was there before may have come to indexes that this one won't reach for
//! long: who waited for them would not be answered.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::encoding::{decode_varint, encode_varint};

use crate::cluster::cluster_map::ClusterMap;
use crate::cluster::id::ShardId;
use crate::cluster::key::hash_id;

const VERSION: u8 = 1;
const VERSION_EVERYTHING: u8 = 2;
/// Most pairs in a token; about 8 bytes each.
pub const SHARDS_MAX: usize = 256;
/// Stands for the cluster where shards stand, so that earlier builds read it too, and pass it on. No shard has this id.
const CLUSTER: ShardId = ShardId(u32::MAX);
/// Longest token accepted, in characters.
pub const TOKEN_CHARS_MAX: usize = 8192;

/// What a caller has seen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Session {
    seen: BTreeMap<ShardId, u64>,
    everything: bool,
}

/// A token that this build did not make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid session token")]
pub struct BadToken;

impl Session {
    /// Of a caller that has seen nothing of `cluster` yet.
    pub fn of(cluster: &str) -> Self {
        let mut session = Self::default();
        session.observe(CLUSTER, mark(cluster));
        session
    }

    /// Whether what was seen may have been seen in `cluster`: tokens of earlier builds do not say where.
    pub fn may_be_of(&self, cluster: &str) -> bool {
        self.seen.get(&CLUSTER).is_none_or(|&own| own == mark(cluster))
    }

    /// Raises what was seen of `shard` to `index`.
    pub fn observe(&mut self, shard: ShardId, index: u64) {
        if self.everything {
            return;
        }
        let seen = self.seen.entry(shard).or_default();
        *seen = index.max(*seen);
        // The cluster's name takes the place of a shard.
        if self.seen.len() > SHARDS_MAX && self.seen.remove(&CLUSTER).is_none() {
            self.seen.clear();
            self.everything = true;
        }
    }

    /// Raises what was seen to everything that `other` has seen too. If that was in another cluster, what was seen before it is
    /// forgotten.
    pub fn merge(&mut self, other: &Self) {
        if let (Some(own), Some(others)) = (self.seen.get(&CLUSTER), other.seen.get(&CLUSTER))
            && own != others
        {
            self.seen.clear();
        }
        if other.everything {
            self.seen.clear();
            self.everything = true;
        }
        for (shard, index) in &other.seen {
            self.observe(*shard, *index);
        }
    }

    /// The index of `shard` that a read must include; `None` asks for a linearizable read.
    pub fn min_index(&self, shard: ShardId) -> Option<u64> {
        if self.everything { None } else { Some(self.seen.get(&shard).copied().unwrap_or(0)) }
    }

    /// [`Self::min_index`] for a reader with `map`. A replica of a shard that was split or merged may not know that yet,
    /// and would hide what the session has seen in the successors.
    pub fn min_index_in(&self, map: &ClusterMap, shard: ShardId) -> Option<u64> {
        let newest = self.seen.range(..CLUSTER).next_back();
        // Splits may end in any order, so a shard that the map is still filling need not be the newest.
        let mut filling = map.wire().all_targets().chain(map.wire().successors());
        let map_is_behind = newest.is_some_and(|(&seen, _)| seen > map.newest_shard())
            || filling.any(|info| self.seen.contains_key(&ShardId(info.id)));
        self.min_index(shard).filter(|_| !map_is_behind && !map.is_gone(shard) && !self.predates(map, shard))
    }

    /// Whether all that it has seen of the hashes of `shard` is from before a revival, and may be lost.
    fn predates(&self, map: &ClusterMap, shard: ShardId) -> bool {
        let mut seen = map.wire().revived().iter().filter(|old| self.seen.contains_key(&ShardId(old.id)));
        seen.any(|old| map.shard(shard).is_some_and(|new| old.first <= new.last && new.first <= old.last))
            && !self.seen.contains_key(&shard)
    }

    /// The shards of `map` that may hold what was seen. A token does not say where the documents of a split or merged
    /// shard went, so then these are all of them.
    pub fn shards_in(&self, map: &ClusterMap) -> Vec<ShardId> {
        let named = self.seen.range(..CLUSTER).count();
        let all = || map.shards().iter().map(|shard| ShardId(shard.id));
        let current: Vec<_> = all().filter(|shard| self.seen.contains_key(shard)).collect();
        if self.everything || current.len() < named { all().collect() } else { current }
    }

    /// The token for `Borough-Session`.
    pub fn encode(&self) -> String {
        let mut bytes = vec![if self.everything { VERSION_EVERYTHING } else { VERSION }];
        for (shard, index) in &self.seen {
            encode_varint(u64::from(shard.get()), &mut bytes);
            encode_varint(*index, &mut bytes);
        }
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Reads a token.
    ///
    /// # Errors
    /// [`BadToken`] for anything that [`Session::encode`] does not make.
    pub fn decode(token: &str) -> Result<Self, BadToken> {
        if token.len() > TOKEN_CHARS_MAX {
            return Err(BadToken);
        }
        let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| BadToken)?;
        let (version, mut rest) = bytes.split_first().ok_or(BadToken)?;
        match *version {
            VERSION_EVERYTHING if rest.is_empty() => Ok(Self { seen: BTreeMap::new(), everything: true }),
            VERSION => {
                let mut session = Self::default();
                while !rest.is_empty() {
                    let shard = decode_varint(&mut rest)
                        .ok()
                        .and_then(|shard| u32::try_from(shard).ok())
                        .ok_or(BadToken)?;
                    let index = decode_varint(&mut rest).map_err(|_| BadToken)?;
                    session.observe(ShardId(shard), index);
                }
                // Numbers padded, shards doubled or out of order: the same session, and no token of ours.
                if session.encode() == token { Ok(session) } else { Err(BadToken) }
            }
            _ => Err(BadToken),
        }
    }
}

/// Half of a hash: it is in each answer.
fn mark(cluster: &str) -> u64 {
    hash_id(cluster) >> 32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tokens_round_trip(seen in proptest::collection::btree_map(any::<u32>(), any::<u64>(), 0..40)) {
            let mut session = Session::default();
            for (shard, index) in &seen {
                session.observe(ShardId(*shard), *index);
            }
            prop_assert_eq!(Session::decode(&session.encode()), Ok(session));
        }

        #[test]
        fn a_merge_has_seen_what_both_have(
            one in proptest::collection::btree_map(0..20_u32, any::<u64>(), 0..20),
            other in proptest::collection::btree_map(0..20_u32, any::<u64>(), 0..20),
        ) {
            let session = |seen: &BTreeMap<u32, u64>| {
                let mut session = Session::default();
                seen.iter().for_each(|(shard, index)| session.observe(ShardId(*shard), *index));
                session
            };
            let (left, right) = (session(&one), session(&other));
            let mut merged = left.clone();
            merged.merge(&right);
            for shard in (0..20).map(ShardId) {
                prop_assert_eq!(merged.min_index(shard), left.min_index(shard).max(right.min_index(shard)));
            }
            let mut turned = right;
            turned.merge(&left);
            prop_assert_eq!(turned, merged);
        }

        #[test]
        fn foreign_tokens_never_panic(token in ".{0,80}") {
            let _ = Session::decode(&token);
        }
    }

    #[test]
    fn a_session_has_one_token() {
        let token = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        assert!(Session::decode(&token(&[1, 3, 7, 4, 1])).is_ok());
        // A padded number, a shard twice, shards out of order, more shards than a token names.
        let many: Vec<u8> = [1].into_iter().chain((0..=SHARDS_MAX).flat_map(|_| [5, 5])).collect();
        for bytes in [&[1, 3, 0x87, 0][..], &[1, 3, 7, 3, 8], &[1, 4, 1, 3, 7], &many] {
            assert_eq!(Session::decode(&token(bytes)), Err(BadToken), "{bytes:?}");
        }
    }

    #[test]
    fn what_was_seen_in_another_cluster_is_forgotten() {
        let (mut old, mut new, mut unnamed) = (Session::of("old"), Session::of("new"), Session::default());
        old.observe(ShardId(0), 900);
        old.observe(ShardId(1), 900);
        new.observe(ShardId(0), 7);
        unnamed.observe(ShardId(2), 5);
        assert!(old.may_be_of("old") && !old.may_be_of("new") && unnamed.may_be_of("new"));
        assert_eq!(Session::decode(&old.encode()), Ok(old.clone()));
        old.merge(&unnamed);
        assert_eq!(old.min_index(ShardId(0)), Some(900));
        old.merge(&new);
        assert_eq!(old, new);
        unnamed.merge(&new);
        assert_eq!((unnamed.min_index(ShardId(2)), unnamed.may_be_of("old")), (Some(5), false));
    }

    #[test]
    fn a_token_names_as_many_shards_as_it_may_whatever_else_is_in_it() {
        let mut session = Session::of("here");
        for shard in 0..SHARDS_MAX as u32 {
            session.observe(ShardId(shard), 3);
        }
        assert_eq!(session.min_index(ShardId(0)), Some(3));
        assert_eq!(Session::decode(&session.encode()), Ok(session));
    }

    #[test]
    fn a_token_from_before_a_revival_needs_the_leader_until_it_has_seen_the_successor() {
        let shard = |id, first, last| crate::wire::ShardInfo { id, first, last, ..Default::default() };
        let map = ClusterMap::try_from(crate::wire::ClusterMap {
            shards: vec![shard(2, 0, 9), shard(1, 10, u64::MAX)],
            resharding: Some(crate::wire::Resharding { revived: vec![shard(0, 0, 9)], ..Default::default() }),
            ..Default::default()
        })
        .unwrap();
        let mut session = Session::default();
        session.observe(ShardId(0), 900);
        assert_eq!([2, 1].map(|id| session.min_index_in(&map, ShardId(id))), [None, Some(0)]);
        session.observe(ShardId(2), 7);
        assert_eq!(session.min_index_in(&map, ShardId(2)), Some(7));
    }

    #[test]
    fn a_full_token_asks_for_everything() {
        let mut session = Session::default();
        for shard in 0..=SHARDS_MAX as u32 {
            session.observe(ShardId(shard), 1);
        }
        assert_eq!(session.min_index(ShardId(0)), None);
        let mut merged = Session::default();
        merged.observe(ShardId(0), 1);
        merged.merge(&session);
        assert_eq!(merged, session);
        session.merge(&Session::default());
        assert_eq!(merged, session);
        assert_eq!(Session::decode(&session.encode()), Ok(session));
    }
}
