//! Compresses and writes several data files at once, while the next ones are read.
//!
//! One core compresses more slowly than a node sends. Two rules keep the parallel work safe:
//!
//! - Files are reported in their order, so the progress that the caller saves never skips a file that is not stored.
//! - A file takes permits by its size before it is compressed, which bounds the worker's memory (I8).

use anyhow::Result;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use crate::Storage;
use crate::format::DataFile;
use crate::format::data::Builder;

/// Even with one core, one file is compressed while another is written.
const FILES_MIN: usize = 2;
/// This many cores compress as fast as a node sends. It also bounds the worker's memory (I8).
const FILES_MAX: usize = 4;

/// The hash and the cursor at which a read of pages continues. It is a tuple because progress files store and
/// authenticate it as a JSON array.
pub(super) type Resume = (u64, Vec<u8>);

/// The content of one file. Only the last of a stream may be empty.
pub(super) struct Filled {
    pub records: Builder,
    pub next: Option<Resume>,
}

/// A [`Filled`] that is stored, like all before it.
pub(super) struct Stored {
    pub file: Option<DataFile>,
    pub next: Option<Resume>,
}

/// All streams of a worker share one.
pub(super) struct Pipeline<'a> {
    storage: &'a Storage,
    files_max: usize,
    /// A permit for each file of the usual size that is in progress.
    room: Semaphore,
}

impl<'a> Pipeline<'a> {
    pub fn new(storage: &'a Storage) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let files_max = cores.clamp(FILES_MIN, FILES_MAX);
        Self { storage, files_max, room: Semaphore::new(files_max) }
    }

    /// Stores the files under `stem`, numbered from `first`, and yields them in order. It takes no further file while one
    /// waits for room.
    pub fn store<'s>(
        &'s self,
        stem: &'s str,
        first: usize,
        files: BoxStream<'s, Result<Filled>>,
    ) -> BoxStream<'s, Result<Stored>> {
        let storage: &'s Storage = self.storage;
        let room = &self.room;
        let files_max = self.files_max;
        let admitted = files.zip(stream::iter(first..)).then(move |(filled, number)| async move {
            let Filled { records, next } = filled?;
            // A file that asked for more permits than exist would wait for ever.
            let weight = u32::try_from(records.weight().min(files_max))?;
            let permits = room.acquire_many(weight).await?;
            let storing = async move {
                let file = storage.write_file(stem, number, records).await?;
                drop(permits);
                anyhow::Ok(Stored { file, next })
            };
            anyhow::Ok(storing.boxed())
        });
        admitted.try_buffered(files_max).boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use borough_proto::wire::CopyRecord;

    use super::*;

    fn filled(number: usize, bytes: usize) -> Result<Filled> {
        let record = CopyRecord { id: number.to_string(), body: vec![0; bytes].into(), ..Default::default() };
        let mut records = Builder::default();
        records.extend(&[record])?;
        Ok(Filled { records, next: Some((number as u64, Vec::new())) })
    }

    #[tokio::test]
    async fn files_are_listed_in_order_although_the_first_takes_longest() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::directory(dir.path()).unwrap();
        let pipeline = Pipeline::new(&storage);
        let files = (3..9).map(|number| filled(number, if number == 3 { 1 << 20 } else { 1 }));
        let empty = Filled { records: Builder::default(), next: None };
        let files = stream::iter(files.chain([Ok(empty)])).boxed();
        let mut stored: Vec<_> = pipeline.store("pages", 3, files).try_collect().await.unwrap();
        assert!(matches!(stored.pop(), Some(Stored { file: None, next: None })));
        assert_eq!(stored.len(), 6);
        for (Stored { file, next }, number) in stored.into_iter().zip(3_u64..) {
            let file = file.unwrap();
            assert!(file.name.starts_with(&format!("pages.{number}.")), "{}", file.name);
            assert_eq!(storage.read_records(&file).await.unwrap()[0].id, number.to_string());
            assert_eq!(next.unwrap().0, number);
        }
    }

    #[tokio::test]
    async fn large_files_take_the_room_of_several() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::directory(dir.path()).unwrap();
        // Of the large files, one is in progress and one waits for room.
        for (bytes, expected) in [(1, 3), (16 << 20, 2)] {
            let pipeline = Pipeline { storage: &storage, files_max: 3, room: Semaphore::new(3) };
            let taken = AtomicUsize::new(0);
            let files = stream::repeat_with(|| filled(taken.fetch_add(1, Relaxed), bytes)).boxed();
            drop(pipeline.store("pages", 0, files).next().now_or_never());
            assert_eq!(taken.load(Relaxed), expected, "{bytes} bytes");
        }
    }
}
