//! Verification, choice of cuts and retention, on chains in a real directory.

mod encryption;

use std::fs;
use std::io::Write as _;
use std::time::Duration;

use borough_proto::data::positions::Positions;
use borough_proto::wire::{self, CopyRecord};
use tempfile::TempDir;

use crate::chains::by_time::last_until;
use crate::chains::chain::head_file;
use crate::chains::retention;
use crate::format::data::{Builder, decompress};
use crate::format::{
    Collection, Cut, FILE_BYTES_MAX, Head, Subscription, VERSION, decode_json, encode_json, sha256,
};
use crate::{Chain, Point, Storage, read_documents, verify};

struct Backup {
    dir: TempDir,
    storage: Storage,
}

impl Backup {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { storage: Storage::directory(dir.path()).unwrap(), dir }
    }

    /// Three cuts. Cut N is taken at second N and has one document, at version N.
    async fn add_chain(&self, first: u64) -> Chain {
        self.add_chain_at(first, [0, 1, 2].map(|offset| (first + offset) * 1000)).await
    }

    async fn add_chain_at(&self, first: u64, times_ms: [u64; 3]) -> Chain {
        let head = Head { last_cut: Some(first + 2), ..Head::new("", self.storage.keys.fingerprints()) };
        let chain = Chain { name: Chain::new_name(first), cuts: first..first + 3, head: Ok(head.clone()) };
        let mut previous = None;
        for (number, time_ms) in chain.cuts.clone().zip(times_ms) {
            let mut cut = Cut {
                chain: chain.name.clone(),
                number,
                time_ms,
                previous,
                after: Positions::uniform(number - 1),
                positions: Positions::uniform(number),
                collections: vec![Collection::new(
                    &wire::CollectionInfo::default(),
                    &wire::ClusterMap::default(),
                )],
                ..Cut::default()
            };
            let mut records = Builder::default();
            records.extend(&[CopyRecord { id: "a".into(), version: number, ..Default::default() }]).unwrap();
            let stem = format!("{}/changes/{number}", chain.name);
            self.storage.write_records(&stem, records, &mut cut.changes).await.unwrap();
            self.storage.write_cut(&cut, &head).await.unwrap();
            previous = Some(sha256(&self.storage.read(&chain.cut_file(number)).await.unwrap()));
        }
        self.storage.write_json(&head_file(&chain.name), &head).await.unwrap();
        chain
    }

    async fn damaged(&self) -> Vec<String> {
        let report = verify(&self.storage, false, &drop).await.unwrap();
        report.problems.into_iter().map(|damage| damage.file).collect()
    }

    async fn version_at(&self, point: Point) -> Result<u64, String> {
        let documents = read_documents(&self.storage, point).await.map_err(|error| format!("{error:#}"))?;
        Ok(documents.values().next().unwrap().version)
    }

    async fn cut_until(&self, time_ms: u64) -> Result<Option<u64>, String> {
        let chains = Chain::list(&self.storage).await.unwrap();
        last_until(&self.storage, &chains, time_ms, crate::now_ms()).await.map_err(|error| error.to_string())
    }

    async fn prune(&self, keep: Duration) -> anyhow::Result<Vec<u64>> {
        self.prune_at(keep, crate::now_ms()).await
    }

    async fn prune_at(&self, keep: Duration, now_ms: u64) -> anyhow::Result<Vec<u64>> {
        retention::prune(&self.storage, keep, now_ms, &drop).await?;
        Ok(Chain::all(&self.storage).await?.iter().map(|chain| chain.cuts.start).collect())
    }
}

#[tokio::test]
async fn any_missing_truncated_or_altered_file_is_named_and_refused() {
    let backup = Backup::new();
    backup.add_chain(1).await;
    let files = backup.storage.list("").await.unwrap();
    assert_eq!(files.len(), 7);
    for file in files {
        let path = backup.dir.path().join(&file.name);
        let good = fs::read(&path).unwrap();
        let mut flipped = good.clone();
        flipped[good.len() / 2] ^= 1;
        let longer = [&good[..], b"\n"].concat();
        for bad in [None, Some(&good[..0]), Some(&good[..good.len() - 1]), Some(&flipped), Some(&longer)] {
            bad.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
            assert_eq!(backup.damaged().await, [file.name.as_str()]);
            assert!(backup.version_at(Point::Latest).await.unwrap_err().contains(&file.name));
        }
        fs::write(&path, good).unwrap();
    }
    assert!(backup.damaged().await.is_empty());
}

#[tokio::test]
async fn a_chain_that_is_deleted_during_a_verification_is_no_damage() {
    for is_finished in [false, true] {
        let backup = Backup::new();
        let (old, new, root) = (backup.add_chain(1).await, backup.add_chain(4).await, backup.dir.path());
        let deleting = std::sync::Once::new();
        // The first event comes after the old chain's cuts are read, and before its data files are.
        let delete = |_| {
            deleting.call_once(|| {
                let (head, mark) =
                    (root.join(head_file(&old.name)), Head { deleted: true, ..Head::default() });
                fs::write(&head, encode_json(VERSION, &mark).unwrap()).unwrap();
                fs::remove_dir_all(root.join(&old.name)).unwrap();
                if is_finished {
                    fs::remove_file(head).unwrap();
                }
            });
        };
        let report = verify(&backup.storage, false, &delete).await.unwrap();
        assert!(deleting.is_completed() && report.problems.is_empty(), "{report:?}");
        assert!(!new.is_gone(&backup.storage).await.unwrap());
    }
}

/// Verifies, and removes the chain once its cuts are read. The files in `arriving` move to the location before that.
async fn verify_while_removing(backup: &Backup, chain: &Chain, arriving: &Backup) -> crate::Report {
    let (root, removing) = (backup.dir.path(), std::sync::Once::new());
    let remove = |_| {
        removing.call_once(|| {
            for entry in fs::read_dir(arriving.dir.path()).unwrap().map(Result::unwrap) {
                fs::rename(entry.path(), root.join(entry.file_name())).unwrap();
            }
            fs::remove_dir_all(root.join(&chain.name)).unwrap();
            fs::remove_file(root.join(head_file(&chain.name))).unwrap();
        });
    };
    verify(&backup.storage, false, &remove).await.unwrap()
}

#[tokio::test]
async fn the_newest_chain_vanishing_during_a_verification_is_damage() {
    // A job that finds the location empty begins again with cut 1.
    for begins_again in [false, true] {
        let (backup, arriving) = (Backup::new(), Backup::new());
        let only = backup.add_chain(1).await;
        if begins_again {
            arriving.add_chain(1).await;
        }
        assert_eq!(verify_while_removing(&backup, &only, &arriving).await.problems.len(), 3);
    }
}

#[tokio::test]
async fn a_deletion_during_a_verification_hides_no_lost_chain() {
    let backup = Backup::new();
    let chains = [backup.add_chain(1).await, backup.add_chain(4).await, backup.add_chain(7).await];
    let remove = |_| {
        for Chain { name, .. } in [&chains[0], &chains[2]] {
            drop(fs::remove_dir_all(backup.dir.path().join(name)));
            drop(fs::remove_file(backup.dir.path().join(head_file(name))));
        }
    };
    let report = verify(&backup.storage, false, &remove).await.unwrap();
    let damaged = Vec::from_iter(report.problems.into_iter().map(|damage| damage.file));
    assert_eq!(damaged, [7, 8, 9].map(|number| chains[2].cut_file(number)));
}

#[tokio::test]
async fn a_chain_that_replaces_another_during_a_verification_is_verified() {
    for has_begun in [false, true] {
        let (backup, arriving) = (Backup::new(), Backup::new());
        let (old, new) = (backup.add_chain(1).await, arriving.add_chain(4).await);
        if has_begun {
            backup.storage.write_json(&head_file(&new.name), &Head::default()).await.unwrap();
        }
        fs::remove_file(arriving.dir.path().join(new.cut_file(6))).unwrap();
        let report = verify_while_removing(&backup, &old, &arriving).await;
        let damaged = Vec::from_iter(report.problems.into_iter().map(|damage| damage.file));
        assert_eq!((report.cuts, damaged), (3, vec![new.cut_file(6)]));
    }
}

#[tokio::test]
async fn a_chain_that_is_deleted_as_a_restore_starts_leaves_no_damage() {
    let backup = Backup::new();
    let (old, new, storage) = (backup.add_chain(1).await, backup.add_chain(4).await, &backup.storage);
    retention::delete(storage, &old.name).await.unwrap();
    let listed = Chain::load_all(storage, vec![(1, old.name.clone()), (4, new.name.clone())]).await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|chain| &chain.name)), [&new.name]);
    for chain in [&old.name, &new.name] {
        let mark = format!("{chain}/restores/x");
        storage.write(&mark, Vec::new()).await.unwrap();
        retention::release(storage, chain, &mark).await.unwrap();
    }
    assert!(backup.damaged().await.is_empty());
    assert_eq!(backup.version_at(Point::Latest).await, Ok(6));
}

#[tokio::test]
async fn a_lost_folder_and_a_misplaced_cut_are_found_and_earlier_cuts_stay_usable() {
    let backup = Backup::new();
    let (old, new, root) = (backup.add_chain(1).await, backup.add_chain(4).await, backup.dir.path());
    fs::copy(root.join(old.cut_file(2)), root.join(old.cut_file(3))).unwrap();
    fs::remove_dir_all(root.join(&new.name)).unwrap();
    assert_eq!(backup.damaged().await, [old.cut_file(3), new.cut_file(4), new.cut_file(5), new.cut_file(6)]);
    assert_eq!(backup.version_at(Point::Cut(2)).await, Ok(2));
    let other = Cut { time_ms: 7, ..old.cut(&backup.storage, 1).await.unwrap().0 };
    backup.storage.write_json(&old.cut_file(1), &other).await.unwrap();
    assert!(backup.version_at(Point::Cut(2)).await.unwrap_err().contains("does not continue"));
}

#[tokio::test]
async fn a_time_selects_the_last_cut_at_or_before_it_even_if_the_head_lags() {
    let backup = Backup::new();
    backup.add_chain(1).await;
    for name in [backup.add_chain(4).await.name, Chain::new_name(7)] {
        backup.storage.write_json(&head_file(&name), &Head::default()).await.unwrap();
    }
    for number in 1..=6 {
        assert_eq!(backup.version_at(Point::Cut(number)).await, Ok(number));
        assert_eq!(backup.version_at(Point::Moment(number * 1000)).await, Ok(number));
        assert_eq!(backup.cut_until(number * 1000 + 999).await, Ok(Some(number)));
    }
    assert_eq!(backup.version_at(Point::Latest).await, Ok(6));
    assert_eq!(backup.cut_until(999).await, Ok(None));
    assert!(backup.version_at(Point::Cut(7)).await.unwrap_err().contains("has no backup 7"));
}

#[tokio::test]
async fn only_old_unused_chains_are_deleted_and_only_if_the_newest_is_intact() {
    let backup = Backup::new();
    let chains = [backup.add_chain(1).await, backup.add_chain(4).await, backup.add_chain(7).await];
    let mark = format!("{}/restores/x", chains[1].name);
    for file in [&mark, "2026-01-01/notes"] {
        backup.storage.write(file, Vec::new()).await.unwrap();
    }
    assert_eq!(backup.prune(Duration::MAX).await.unwrap(), [1, 4, 7]);
    let oldest = format!("{}/restores/x", chains[0].name);
    backup.storage.write(&oldest, Vec::new()).await.unwrap();
    assert_eq!(backup.prune(Duration::ZERO).await.unwrap(), [1, 4, 7]);
    backup.storage.delete(&oldest).await.unwrap();
    assert_eq!(backup.prune(Duration::ZERO).await.unwrap(), [4, 7]);
    for file in [mark, chains[2].cut_file(8)] {
        backup.storage.delete(&file).await.unwrap();
    }
    assert!(backup.prune(Duration::ZERO).await.unwrap_err().to_string().contains("000008.json: missing"));
    assert_eq!(backup.version_at(Point::Cut(6)).await, Ok(6));
    assert!(backup.dir.path().join("2026-01-01/notes").exists());
}

#[tokio::test]
async fn an_unfinished_full_backup_neither_keeps_old_chains_nor_counts_as_the_newest() {
    let backup = dated(&[[1, 2, 3], [4, 5, 6]]).await;
    backup.storage.write_json(&head_file(&Chain::new_name(7)), &Head::default()).await.unwrap();
    assert_eq!(backup.prune_at(Duration::ZERO, 7 * DAY_MS).await.unwrap(), [4, 7]);
}

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Chains whose cuts are dated on these days.
async fn dated(chains: &[[u64; 3]]) -> Backup {
    let backup = Backup::new();
    for (first, days) in (1..).step_by(3).zip(chains) {
        backup.add_chain_at(first, days.map(|day| day * DAY_MS)).await;
    }
    backup
}

#[tokio::test]
async fn a_time_is_found_across_cuts_from_the_future() {
    let backup = dated(&[[1, 2, 90_000], [90_001, 5, 6], [7, 8, 9], [10, 11, 90_000]]).await;
    for (day, cut) in [(1, 1), (5, 5), (6, 6), (8, 8), (10, 10)] {
        assert_eq!(backup.cut_until(day * DAY_MS).await, Ok(Some(cut)));
    }
    for (day, cut) in [(3, 3), (20, 12)] {
        let refusal = backup.version_at(Point::Moment(day * DAY_MS)).await.unwrap_err();
        assert!(
            refusal.contains("--cut") && refusal.contains(&format!("backup {cut} is dated")),
            "{refusal}"
        );
        assert_eq!(backup.version_at(Point::Cut(cut)).await, Ok(cut));
    }
}

#[tokio::test]
async fn a_chain_is_kept_for_the_moments_that_its_bridge_leads_to() {
    let backup = dated(&[[1, 2, 3], [20, 21, 22]]).await;
    let newest = Chain::newest(&backup.storage).await.unwrap().unwrap();
    let bridge = Some(crate::format::Bridge { chain: String::new(), cut: 3, changes: Vec::new() });
    backup
        .storage
        .write_json(&head_file(&newest.name), &Head { bridge, ..newest.head.unwrap() })
        .await
        .unwrap();
    let keep = Duration::from_millis(10 * DAY_MS);
    assert_eq!(backup.prune_at(keep, 30 * DAY_MS).await.unwrap(), [1, 4]);
    assert_eq!(backup.prune_at(keep, 30 * DAY_MS + 1).await.unwrap(), [4]);
}

#[tokio::test]
async fn wrong_dates_neither_keep_old_chains_nor_delete_young_ones() {
    // The chains, the day on which those older than 10 days are deleted, and the first cuts of those that stay.
    type Case = (&'static [[u64; 3]], u64, &'static [u64]);
    let cases: [Case; 9] = [
        // Monthly backups.
        (&[[1, 1, 1], [32, 32, 32]], 32, &[4]),
        (&[[1, 2, 900], [900, 5, 6], [7, 8, 14]], 14, &[1, 4, 7]),
        (&[[1, 2, 900], [900, 5, 6], [7, 8, 16]], 16, &[4, 7]),
        (&[[1, 2, 900], [900, 900, 900]], 100, &[1, 4]),
        // A clock was behind.
        (&[[21, 22, 23], [1, 1, 1], [24, 25, 26]], 26, &[1, 4, 7]),
        // All clocks have jumped, or the backups have paused.
        (&[[1, 2, 3], [12, 13, 14], [900, 900, 900]], 900, &[4, 7]),
        (&[[12, 13, 14], [900, 900, 900], [900, 900, 900]], 900, &[1, 4, 7]),
        (&[[12, 13, 14], [900, 900, 901]], 901, &[4]),
        // The storage has been full since the jump.
        (&[[1, 2, 3], [12, 13, 14], [15, 16, 17]], 900, &[4, 7]),
    ];
    for (chains, day, kept) in cases {
        let found = dated(chains).await.prune_at(Duration::from_millis(10 * DAY_MS), day * DAY_MS).await;
        assert_eq!(found.unwrap(), kept, "{chains:?} on day {day}");
    }
}

#[tokio::test]
async fn documents_had_expired_only_by_the_time_of_their_own_shard() {
    let (now_ms, keys) = (crate::now_ms(), tempfile::tempdir().unwrap());
    let (soon_ms, ahead_ms) = (now_ms + DAY_MS, now_ms + 365 * DAY_MS);
    let ahead = Positions::from_iter([(wire::HashRange::of_id("ahead"), ahead_ms)]);
    // The last is a cut of release 0.4.
    for (time_ms, times_ahead, encrypted, kept) in [
        (now_ms, Some(&ahead), false, &["right"][..]),
        (now_ms, Some(&ahead), true, &["right"]),
        (ahead_ms, None, false, &["ahead", "right"]),
    ] {
        let mut backup = Backup::new();
        if encrypted {
            backup.use_keys(keys.path(), &["key"]);
        }
        let mut writer = crate::Writer::begin(&backup.storage, "cluster").await.unwrap();
        let records = [("ahead", soon_ms), ("right", soon_ms), ("expired", now_ms)]
            .map(|(id, at)| CopyRecord { id: id.into(), expires_ms: Some(at), ..Default::default() });
        writer.add(&records).await.unwrap();
        let collections = vec![wire::CollectionInfo::default()];
        let taken = wire::Cut {
            positions: Some((&Positions::uniform(1)).into()),
            definitions: Some(wire::ClusterMap { collections, ..Default::default() }),
            time_ms,
            times_ahead: times_ahead.map(Into::into),
            ..Default::default()
        };
        writer.finish(taken, Vec::new()).await.unwrap();
        let documents = read_documents(&backup.storage, Point::Latest).await.unwrap();
        assert_eq!(Vec::from_iter(documents.keys().map(|key| key.1.as_str())), kept);
    }
}

#[tokio::test]
async fn cleaning_deletes_only_unlisted_files_of_an_intact_chain() {
    let backup = Backup::new();
    let (chain, storage) = (backup.add_chain(1).await, &backup.storage);
    let changes = format!("{}/changes", chain.name);
    storage.write(&format!("{changes}/leftover.gz"), vec![1]).await.unwrap();
    retention::check_and_clean(storage, &chain).await.unwrap();
    assert!(backup.damaged().await.is_empty());
    storage.delete(&chain.cut_file(2)).await.unwrap();
    assert!(retention::check_and_clean(storage, &chain).await.is_err());
    assert_eq!(storage.list(&changes).await.unwrap().len(), 3);
}

#[test]
fn every_bit_of_a_json_file_is_checked_and_a_newer_format_is_named() {
    let good = encode_json(VERSION, &Cut::default()).unwrap();
    assert_eq!(decode_json("f", &good), Ok(Cut::default()));
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(decode_json::<Cut>("f", &bad).is_err(), "bit {bit}");
    }
    assert!(decode_json::<Cut>("f", br#"{"format":6}"#).unwrap_err().problem.contains("upgrade"));
}

#[test]
fn a_cut_keeps_the_meaning_of_rules_and_indexes() {
    let rules =
        wire::Rules { names: vec!["r".into()], conditions: vec!["a = 1".into()], defined_in: vec![5] };
    let info = wire::CollectionInfo { rules: Some(rules), ..Default::default() };
    let index = wire::IndexInfo { defined_in: 5, literal_paths: true, ..Default::default() };
    let map = wire::ClusterMap { indexes: vec![index.clone()], ..Default::default() };
    let json = serde_json::to_string(&Collection::new(&info, &map)).unwrap();
    let read: Collection = serde_json::from_str(&json).unwrap();
    assert_eq!((read.info(), read.indexes[0].info(0), read.data_format()), (info, index, 7));
}

#[test]
fn a_cut_keeps_the_folding_of_an_index_and_names_only_the_new_one() {
    for (folds_unicode, format) in [(false, 7), (true, 8)] {
        let field =
            wire::IndexField { path: "a".into(), ignore_case: true, folds_unicode, ..Default::default() };
        let index = wire::IndexInfo { fields: vec![field], ..Default::default() };
        let map = wire::ClusterMap { indexes: vec![index.clone()], ..Default::default() };
        let json = serde_json::to_string(&Collection::new(&wire::CollectionInfo::default(), &map)).unwrap();
        let read: Collection = serde_json::from_str(&json).unwrap();
        assert_eq!((read.indexes[0].info(0), read.data_format()), (index, format));
        assert_eq!(json.contains("folding"), folds_unicode);
    }
}

#[test]
fn a_cut_keeps_references_apart_from_indexes() {
    use borough_proto::rest::http_api::{OnDelete, ReferenceDefinition};

    let source = wire::CollectionInfo { id: 1, name: "comments".into(), ..Default::default() };
    let target = wire::CollectionInfo { id: 2, name: "tickets".into(), sort_key: true, ..Default::default() };
    let definition = ReferenceDefinition::new("ticket", "tickets").on_delete(OnDelete::Unset);
    let indexes = vec![wire::IndexInfo::of_reference("ticket", &definition, &source, &target)];
    let map = wire::ClusterMap { collections: vec![source.clone(), target], indexes, ..Default::default() };
    let json = serde_json::to_string(&Collection::new(&source, &map)).unwrap();
    let read: Collection = serde_json::from_str(&json).unwrap();
    assert_eq!(Vec::from_iter(read.definitions()), map.indexes);
    assert_eq!((read.indexes.len(), &read.references[0].definition, read.data_format()), (0, &definition, 7));
}

#[test]
fn a_cut_keeps_rules_and_the_conditions_of_indexes() {
    let rules =
        wire::Rules { names: vec!["r".into()], conditions: vec!["a = 1".into()], defined_in: Vec::new() };
    for (rules, condition) in [(None, ""), (Some(rules), ""), (None, "a = 1")] {
        let info = wire::CollectionInfo { rules, ..Default::default() };
        let indexes = vec![wire::IndexInfo { condition: condition.into(), ..Default::default() }];
        let collection = Collection::new(&info, &wire::ClusterMap { indexes, ..Default::default() });
        assert_eq!(collection.info(), info);
        assert_eq!(collection.indexes[0].info(0).condition, condition);
    }
}

#[tokio::test]
async fn files_are_written_in_the_format_of_the_previous_release() {
    let storage = &Backup::new().storage;
    let info =
        wire::SubscriptionInfo { id: 7, name: "mailer".into(), retry_delay_ms: 5, ..Default::default() };
    let subscription = Subscription::new(&info, &wire::ClusterMap::default(), 3);
    for subscriptions in [None, Some(vec![subscription])] {
        let head = Head { subscriptions: subscriptions.is_some(), ..Head::default() };
        let cut = Cut { subscriptions, ..Cut::default() };
        storage.write_json("head", &head).await.unwrap();
        storage.write_json("cut", &cut).await.unwrap();
        assert_eq!(storage.read_json::<Cut>("cut").await.unwrap(), cut);
        for file in ["head", "cut"] {
            let json: serde_json::Value = serde_json::from_slice(&storage.read(file).await.unwrap()).unwrap();
            assert_eq!(json["format"], 4);
            assert_eq!(json["content"].get("subscriptions").is_some(), head.subscriptions);
        }
    }
}

#[test]
fn decompression_stops_at_the_size_limit() {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&vec![0; FILE_BYTES_MAX as usize + 1]).unwrap();
    assert!(decompress(&gzip.finish().unwrap()).unwrap_err().to_string().contains("more than 80 MiB"));
}

#[tokio::test]
async fn a_new_or_empty_location_is_recognized() {
    let backup = Backup::new();
    let options = crate::StorageOptions { create: true, ..Default::default() };
    let open = || Storage::open(backup.dir.path().join("disk/backups").to_str().unwrap(), &options).unwrap();
    assert!(open().was_created());
    assert!(!open().was_created() && !open().has_chains().await.unwrap());
    backup.add_chain(1).await;
    assert!(backup.storage.has_chains().await.unwrap());
}

/// The idempotency record of a transaction can hold 60 MiB of patched documents.
#[tokio::test]
async fn a_file_that_ends_with_the_largest_record_is_readable() {
    let record =
        |mib: usize| CopyRecord { id: "a".into(), body: vec![0; mib << 20].into(), ..Default::default() };
    let (backup, mut records, mut files) = (Backup::new(), Builder::default(), Vec::new());
    for mib in [7, 60] {
        assert!(!records.is_full());
        records.extend(&[record(mib)]).unwrap();
    }
    backup.storage.write_records("pages", records, &mut files).await.unwrap();
    let read = backup.storage.read_records(&files[0]).await.unwrap();
    assert_eq!(read.iter().map(|record| record.body.len() >> 20).collect::<Vec<_>>(), [7, 60]);
}
