//! Completes the definitions of a cut whose file has only their changes.

use anyhow::{Result, ensure};

use super::Storage;
use crate::chains::chain::cut_file;
use crate::format::{Cut, Damage, decode_json, sha256};

impl Storage {
    /// Gives `cut` all its definitions, unless they are still encrypted. If `previous` is the completed cut before it, no
    /// file is read.
    pub async fn complete(&self, mut cut: Cut, previous: Option<Cut>) -> Result<Cut> {
        let Some(mut base) = cut.base().filter(|_| !cut.is_sealed()).cloned() else { return Ok(cut) };
        let is_previous = |found: &Cut| found.chain == cut.chain && found.number + 1 == cut.number;
        if let Some(previous) = previous.filter(is_previous) {
            cut.build_on(previous);
            return Ok(cut);
        }
        let mut later = Vec::new();
        let mut earlier = loop {
            let file = cut_file(&cut.chain, base.cut);
            let bytes = self.read(&file).await?;
            let mut found: Cut = decode_json(&file, &bytes)?;
            ensure!(
                sha256(&bytes) == base.sha256,
                Damage::new(&file, "damaged: not the backup that later ones build on")
            );
            if found.is_sealed() {
                found = self.decrypt(found).await?;
            }
            let Some(next) = found.base().cloned() else { break found };
            later.push(found.history);
            base = next;
        };
        earlier.replay(&Vec::from_iter(later.into_iter().rev().flatten()));
        cut.build_on(earlier);
        Ok(cut)
    }
}
