//! Reads and writes files in the backup format. Compression and checksums run on blocking threads.

use anyhow::Result;
use borough_proto::wire::CopyRecord;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use super::Storage;
use crate::format::data::Builder;
use crate::format::{Content, DataFile, decode_json, encode_json_as};

impl Storage {
    pub(crate) async fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        Ok(decode_json(name, &self.read(name).await?)?)
    }

    pub(crate) async fn write_json(&self, name: &str, content: &impl Content) -> Result<()> {
        self.write(name, encode_json_as(content.format(), content)?).await
    }

    pub(crate) async fn read_records(&self, file: &DataFile) -> Result<Vec<CopyRecord>> {
        let (bytes, file) = (self.read(&file.name).await?, file.clone());
        Ok(spawn_blocking(move || file.decode(&bytes)).await??)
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
        if !records.is_empty() {
            let stem = format!("{stem}.{}", files.len());
            let (file, bytes) = spawn_blocking(move || records.finish(&stem)).await??;
            self.write(&file.name, bytes).await?;
            files.push(file);
        }
        Ok(())
    }
}
