//! Reads and writes files in the backup format. Compression, encryption and checksums run on blocking threads.

use std::sync::Arc;

use anyhow::Result;
use borough_proto::wire::CopyRecord;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use super::Storage;
use crate::CutSummary;
use crate::chains::chain::cut_file;
use crate::format::data::Builder;
use crate::format::{Cut, DataFile, Head, PREVIOUS_VERSION, decode_json, encode_json, sha256};
use crate::keys::SUFFIX;

impl Storage {
    pub(crate) async fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        Ok(decode_json(name, &self.read(name).await?)?)
    }

    pub(crate) async fn write_json(&self, name: &str, content: &impl Serialize) -> Result<()> {
        self.write(name, encode_json(PREVIOUS_VERSION, content)?).await
    }

    /// Writes a cut of the chain with this `head`.
    pub(crate) async fn write_cut(&self, cut: &Cut, head: &Head) -> Result<CutSummary> {
        let file = cut_file(&cut.chain, cut.number);
        if self.keys.is_empty() {
            return self.write(&file, encode_json(cut.format(), &cut.stored())?).await.map(|()| cut.into());
        }
        let (plain, keys) = (Cut { bridge: head.bridge_checksum(), ..cut.stored() }, Arc::clone(&self.keys));
        let sealed = spawn_blocking(move || plain.seal(&keys)).await??;
        let bytes = encode_json(cut.format(), &sealed)?;
        let pin = Some(sha256(&bytes));
        self.write(&file, bytes).await?;
        Ok(CutSummary { keys: sealed.keys, pin, ..CutSummary::from(cut) })
    }

    /// Decrypts the definitions of a cut, and checks the rest of it against them. Fails without its private key, and
    /// for an unencrypted cut if the storage was opened with any key.
    pub async fn unseal(&self, cut: Cut) -> Result<Cut> {
        self.complete(self.decrypt(cut).await?, None).await
    }

    /// Like [`Self::unseal`], but the result may still need [`Self::complete`].
    pub async fn decrypt(&self, cut: Cut) -> Result<Cut> {
        if !cut.is_sealed() {
            return cut.unseal(&self.keys);
        }
        let keys = Arc::clone(&self.keys);
        spawn_blocking(move || cut.unseal(&keys)).await?
    }

    /// Writes a file that may name documents. With keys it is encrypted, and its name says so.
    pub(crate) async fn write_private(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        if self.keys.is_empty() {
            return self.write(name, bytes).await;
        }
        let keys = Arc::clone(&self.keys);
        let bytes = spawn_blocking(move || keys.encrypt(&bytes)).await??;
        self.write(&format!("{name}{SUFFIX}"), bytes).await
    }

    pub(crate) async fn read_records(&self, file: &DataFile) -> Result<Vec<CopyRecord>> {
        let (bytes, file, keys) = (self.read(&file.name).await?, file.clone(), Arc::clone(&self.keys));
        Ok(spawn_blocking(move || file.decode(&bytes, &keys)).await??)
    }

    pub(crate) async fn check_checksum(&self, file: &DataFile) -> Result<()> {
        let (bytes, file) = (self.read(&file.name).await?, file.clone());
        Ok(spawn_blocking(move || file.check(&bytes)).await??)
    }

    /// Writes the records, if there are any, as the next of `files`.
    pub(crate) async fn write_records(
        &self,
        stem: &str,
        records: Builder,
        files: &mut Vec<DataFile>,
    ) -> Result<()> {
        let file = self.write_file(stem, files.len(), records).await?;
        files.extend(file);
        Ok(())
    }

    /// Writes the records, if there are any, as the file with this `number`.
    pub(crate) async fn write_file(
        &self,
        stem: &str,
        number: usize,
        records: Builder,
    ) -> Result<Option<DataFile>> {
        if records.is_empty() {
            return Ok(None);
        }
        let (stem, keys) = (format!("{stem}.{number}"), Arc::clone(&self.keys));
        let (file, bytes) = spawn_blocking(move || records.finish(&stem, &keys)).await??;
        self.write(&file.name, bytes).await?;
        Ok(Some(file))
    }
}
