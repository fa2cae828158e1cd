//! The cuts and the head of an encrypted chain.
//!
//! A worker has no private key, so the positions and the lists of files stay readable. The definitions are encrypted
//! together with a checksum of all that, which ties the data files and the previous cut to the key.
//!
//! A worker's next cut vouches for the positions, ranges and bridge that it builds on, so it first checks their MAC.
//!
//! The storage still shows the cluster's id, hash ranges, log positions, the times of cuts, the sizes and
//! record counts of files, and the keys' fingerprints. Because age does not authenticate the sender, whoever
//! has a public key can forge a chain. Only the pin of a cut reveals such a forgery.

use std::collections::BTreeMap;
use std::mem::take;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use borough_proto::data::positions::Positions;
use serde::{Deserialize, Serialize};

use super::{Change, Collection, Cut, Damage, Head, Restores, Subscription, sha256};
use crate::chains::chain::{cut_file, head_file};
use crate::keys::Keys;

pub(crate) const NOT_ENCRYPTED: &str =
    "not encrypted, although a key was given; if you trust it, leave out --key-file and BOROUGH_KEY_FILE";
const UNAUTHENTIC: &str = "changed since it was written, or not written with these keys";

#[derive(Serialize, Deserialize)]
struct Sealed {
    /// Of the readable part.
    sha256: String,
    collections: Vec<Collection>,
    restoring: Vec<String>,
    subscriptions: Option<Vec<Subscription>>,
    /// It is here because the readable part's checksum does not cover it.
    times_ahead: Option<Positions>,
    /// It is here for the same reason. The cut keeps a readable copy for listings.
    #[serde(default)]
    restores: Restores,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    history: Vec<Change>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    missing: BTreeMap<u64, u64>,
}

impl Head {
    pub fn expected_mac(&self, keys: &Keys, chain: &str) -> Option<String> {
        // No `..`: a new field must be covered here. Cuts vouch for themselves, and a deleted chain is not continued.
        let Self {
            cluster,
            started_ms,
            start,
            ranges,
            subscriptions,
            bridge,
            gap,
            bridge_has_times: _,
            keys: _,
            last_cut: _,
            deleted: _,
            mac: _,
        } = self;
        let covered = serde_json::json!([chain, cluster, started_ms, start, ranges, subscriptions, bridge]);
        // Stored MACs of chains without a gap do not include the field.
        let covered = if gap.is_some() { serde_json::json!([covered, gap]) } else { covered };
        keys.mac(covered.to_string().as_bytes())
    }

    pub fn authenticate(&self, keys: &Keys, chain: &str) -> Result<()> {
        ensure!(self.mac == self.expected_mac(keys, chain), Damage::new(&head_file(chain), UNAUTHENTIC));
        Ok(())
    }
}

impl Cut {
    /// Whether its definitions are still encrypted, and therefore missing.
    pub(crate) fn is_sealed(&self) -> bool {
        self.sealed.is_some()
    }

    fn readable_checksum(&self) -> Result<String> {
        // No `..`: a new field must be either encrypted or covered here.
        let Self {
            chain,
            number,
            time_ms,
            previous,
            after,
            positions,
            pages,
            changes,
            keys,
            bridge,
            lineage,
            history: _,
            missing: _,
            collections: _,
            restoring: _,
            subscriptions: _,
            times_ahead: _,
            has_times: _,
            restores: _,
            sealed: _,
            mac: _,
        } = self;
        let readable = (chain, number, time_ms, previous, after, positions, pages, changes, keys, bridge);
        Ok(sha256(&match lineage {
            Some(lineage) => serde_json::to_vec(&(readable, lineage))?,
            None => serde_json::to_vec(&readable)?,
        }))
    }

    pub(crate) fn seal(mut self, keys: &Keys) -> Result<Self> {
        self.keys = keys.fingerprints();
        let checksum = self.readable_checksum()?;
        self.mac = keys.mac(checksum.as_bytes());
        let sealed = Sealed {
            sha256: checksum,
            collections: take(&mut self.collections),
            restoring: take(&mut self.restoring),
            // Leaves an empty list, by which a worker knows that the chain includes subscriptions.
            subscriptions: self.subscriptions.as_mut().map(take),
            times_ahead: self.times_ahead.take(),
            restores: self.restores.clone(),
            history: take(&mut self.history),
            missing: take(&mut self.missing),
        };
        self.sealed = Some(STANDARD.encode(keys.encrypt(&serde_json::to_vec(&sealed)?)?));
        Ok(self)
    }

    pub(crate) fn authenticate(&self, keys: &Keys) -> Result<()> {
        let is_authentic = self.mac == keys.mac(self.readable_checksum()?.as_bytes());
        ensure!(is_authentic, Damage::new(&cut_file(&self.chain, self.number), UNAUTHENTIC));
        Ok(())
    }

    /// With any key, an unencrypted cut is [`Damage`]: whoever can write to the storage could have made it.
    pub(crate) fn unseal(mut self, keys: &Keys) -> Result<Self> {
        let file = cut_file(&self.chain, self.number);
        let Some(text) = self.sealed.take() else {
            ensure!(keys.is_empty(), Damage::new(&file, NOT_ENCRYPTED));
            return Ok(self);
        };
        keys.require(&self.chain, &self.keys)?;
        let altered = || Damage::new(&file, "damaged: changed since it was encrypted");
        let plain = keys.decrypt(&file, &STANDARD.decode(text).map_err(|_| altered())?)?;
        let sealed: Sealed = serde_json::from_slice(&plain).map_err(|_| altered())?;
        let checksum = self.readable_checksum()?;
        ensure!(sealed.sha256 == checksum, altered());
        let Sealed { collections, restoring, subscriptions, times_ahead, restores, history, missing, .. } =
            sealed;
        Ok(Self { collections, restoring, subscriptions, times_ahead, restores, history, missing, ..self })
    }
}
