//! Key files and encrypted chains.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use borough_proto::data::positions::Positions;
use borough_proto::wire;

use super::Backup;
use crate::chains::chain::head_file;
use crate::format::{Bridge, Cut, Damage, Head};
use crate::keys::Keys;
use crate::{Event, Point, Storage, StorageOptions, Writer, generate_key, verify};

impl Backup {
    /// Opens the location with these files from `keys`, and generates those that are missing.
    pub(super) fn use_keys(&mut self, keys: &Path, names: &[&str]) {
        let key_files: Vec<_> = names.iter().map(|name| keys.join(name)).collect();
        for file in key_files.iter().filter(|file| !file.exists()) {
            generate_key(&file.with_extension("")).unwrap();
        }
        let options = StorageOptions { key_files, ..Default::default() };
        self.storage = Storage::open(self.dir.path().to_str().unwrap(), &options).unwrap();
    }

    async fn refuses(&self, point: Point, cause: &str) {
        let error = self.version_at(point).await.unwrap_err();
        assert!(error.contains(cause), "expected {cause:?} in {error}");
    }
}

#[test]
fn a_new_key_is_private_and_overwrites_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup.key");
    let key = generate_key(&file).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(generate_key(&file).unwrap_err().to_string().contains("backup.key already exists"));
    assert!(Keys::read(std::slice::from_ref(&file)).unwrap().can_decrypt());
    fs::remove_file(&file).unwrap();
    assert!(generate_key(&file).unwrap_err().to_string().contains("backup.key.pub already exists"));
    assert!(!file.exists());
    let public = Keys::read(&[key.public_key_file]).unwrap();
    assert!(!public.can_decrypt());
    assert_eq!(public.fingerprints(), [key.fingerprint]);
}

#[test]
fn key_files_survive_editors_and_are_never_quoted() {
    let dir = tempfile::tempdir().unwrap();
    let files = [dir.path().join("key")];
    let fingerprint = generate_key(&files[0]).unwrap().fingerprint;
    let secret = fs::read_to_string(&files[0]).unwrap().lines().last().unwrap().to_owned();
    let read = |bytes: &[u8]| {
        fs::write(&files[0], bytes).unwrap();
        Keys::read(&files).map(|keys| keys.fingerprints()).map_err(|error| format!("{error:#}"))
    };
    let text = format!("\u{feff}# Zoë's key\r\n\r\n {secret} \r\n{secret}");
    for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        assert_eq!(read(&bytes).unwrap(), [fingerprint.as_str()]);
    }
    let error = read(format!("\n{}", &secret[..secret.len() - 1]).as_bytes()).unwrap_err();
    assert!(error.contains("line 2") && !error.contains(&secret[20..40]), "{error}");
    for empty in ["", "# only a comment\n"] {
        assert!(read(empty.as_bytes()).unwrap_err().contains("holds no key"));
    }
}

#[tokio::test]
async fn each_chain_needs_one_of_its_keys_and_retention_needs_none() {
    let (mut backup, dir) = (Backup::new(), tempfile::tempdir().unwrap());
    let keys = dir.path();
    backup.add_chain(1).await;
    backup.use_keys(keys, &["old.pub"]);
    assert_eq!(backup.damaged().await.len(), 1, "the newest chain is not encrypted");
    backup.add_chain(4).await;
    backup.use_keys(keys, &["new.pub", "spare.pub"]);
    backup.add_chain(7).await;
    assert!(backup.damaged().await.is_empty());
    assert!(verify(&backup.storage, true, &drop).await.is_err());
    backup.refuses(Point::Latest, "no private key").await;

    backup.use_keys(keys, &["spare"]);
    assert_eq!(backup.version_at(Point::Cut(7)).await, Ok(7));
    backup.refuses(Point::Cut(4), "not the given").await;
    backup.refuses(Point::Cut(3), "not encrypted").await;
    for deep in [false, true] {
        let report = verify(&backup.storage, deep, &drop).await.unwrap();
        assert_eq!((report.cuts, report.problems.len(), report.sealed.len()), (9, 0, 1));
        assert!(report.sealed[0].starts_with("000004-"));
    }
    backup.use_keys(keys, &["new", "old"]);
    assert_eq!(backup.version_at(Point::Moment(5000)).await, Ok(5));
    assert!(verify(&backup.storage, true, &drop).await.unwrap().problems.is_empty());
    backup.use_keys(keys, &[]);
    assert_eq!(backup.version_at(Point::Cut(3)).await, Ok(3));
    backup.refuses(Point::Latest, "no private key").await;

    backup.use_keys(keys, &["new"]);
    assert_eq!(backup.prune(Duration::ZERO).await.unwrap(), [7]);
}

#[tokio::test]
async fn a_changed_swapped_or_missing_file_is_refused_even_with_new_checksums() {
    let (mut backup, keys) = (Backup::new(), tempfile::tempdir().unwrap());
    backup.use_keys(keys.path(), &["key"]);
    let (other, chain) = (backup.add_chain(1).await, backup.add_chain(4).await);
    let (storage, root) = (&backup.storage, backup.dir.path());
    let foreign = other.cut(storage, 1).await.unwrap().0;
    let (good, next) = (chain.cut(storage, 4).await.unwrap().0, chain.cut(storage, 5).await.unwrap().0);
    assert!(good.collections.is_empty());
    good.authenticate(&storage.keys).unwrap();
    for bad in [Cut { positions: Positions::uniform(9), ..good.clone() }, Cut { mac: None, ..good.clone() }] {
        assert!(bad.authenticate(&storage.keys).unwrap_err().is::<Damage>());
    }

    let name = &good.changes[0].name;
    let bytes = fs::read(root.join(name)).unwrap();
    let mut flipped = bytes.clone();
    *flipped.last_mut().unwrap() ^= 1;
    let [of_chain, of_cut] = [&foreign, &next].map(|cut| fs::read(root.join(&cut.changes[0].name)).unwrap());
    for bad in [Some(flipped), Some(of_chain), Some(of_cut), Some(bytes[..100].to_vec()), None] {
        bad.map_or_else(|| fs::remove_file(root.join(name)), |bad| fs::write(root.join(name), bad)).unwrap();
        backup.refuses(Point::Cut(4), name).await;
    }
    fs::write(root.join(name), bytes).unwrap();

    for (bad, cause) in [
        (Cut { changes: Vec::new(), ..good.clone() }, "changed since"),
        (Cut { changes: next.changes.clone(), ..good.clone() }, "changed since"),
        (Cut { time_ms: 1, ..good.clone() }, "changed since"),
        (Cut { chain: good.chain.clone(), number: 4, ..foreign }, "changed since"),
        (Cut { sealed: Some(String::new()), ..good.clone() }, "does not decrypt"),
        (Cut { sealed: None, ..good.clone() }, "not encrypted"),
    ] {
        storage.write_json(&chain.cut_file(4), &bad).await.unwrap();
        backup.refuses(Point::Latest, cause).await;
    }
    storage.write_json(&chain.cut_file(4), &good).await.unwrap();

    let bridge = Some(Bridge { chain: other.name, cut: 3, changes: next.changes });
    let head = Head { bridge, ..chain.head.clone().unwrap() };
    storage.write_json(&head_file(&chain.name), &head).await.unwrap();
    assert_eq!(backup.damaged().await, [head_file(&chain.name)]);
}

#[tokio::test]
async fn a_recovery_encrypts_its_report_and_releases_see_another_cluster() {
    let (mut backup, keys) = (Backup::new(), tempfile::tempdir().unwrap());
    backup.use_keys(keys.path(), &["key"]);
    let storage = &backup.storage;
    let mut writer = Writer::begin(storage, "cluster").await.unwrap();
    let taken = wire::Cut {
        positions: Some((&Positions::uniform(1)).into()),
        definitions: Some(wire::ClusterMap::default()),
        ..Default::default()
    };
    let cut = writer.finish(taken, b"users/ada".to_vec()).await.unwrap();
    assert_eq!(storage.size("recovery.json").await.unwrap(), None);
    let report = storage.read("recovery.json.age").await.unwrap();
    assert_eq!(storage.keys.decrypt("report", &report).unwrap(), b"users/ada");

    let head = storage.read(&head_file(&cut.chain)).await.unwrap();
    let head: serde_json::Value = serde_json::from_slice(&head).unwrap();
    assert_eq!(head["format"], 4);
    assert_eq!(head["content"]["cluster"], "cluster");
    let file = storage.read(&format!("{}/cuts/000001.json", cut.chain)).await.unwrap();
    assert!(file.starts_with(br#"{"format":4,"#));
}

#[tokio::test]
async fn retention_names_the_old_chains_that_it_keeps() {
    let backup = Backup::new();
    let chains = [backup.add_chain(1).await, backup.add_chain(4).await, backup.add_chain(7).await];
    let mark = crate::format::encode_json(crate::format::VERSION, &serde_json::json!({"cut": 6})).unwrap();
    backup.storage.write("standbys/a.json", mark).await.unwrap();
    let restore = format!("{}/restores/a", chains[0].name);
    backup.storage.write(&restore, Vec::new()).await.unwrap();
    let (sender, warnings) = std::sync::mpsc::channel();
    let observer = |event: Event| {
        if let Event::Warning(text) = event {
            sender.send(text).unwrap();
        }
    };
    for (chain, user, left) in [(&chains[0], "a restore", &[1, 4, 7][..]), (&chains[1], "a standby", &[4, 7])]
    {
        crate::chains::retention::prune(&backup.storage, Duration::ZERO, crate::now_ms(), &observer)
            .await
            .unwrap();
        assert!(warnings.try_recv().unwrap().starts_with(&format!("kept chain {} for {user}", chain.name)));
        assert_eq!(backup.prune(Duration::ZERO).await.unwrap(), left);
        backup.storage.delete(&restore).await.unwrap();
    }
}

#[test]
fn a_worker_builds_only_on_a_head_as_it_was_written() {
    let (mut backup, dir) = (Backup::new(), tempfile::tempdir().unwrap());
    backup.use_keys(dir.path(), &["key.pub"]);
    let keys = &backup.storage.keys;
    let mut good = Head { ranges: vec![(0, 4), (5, u64::MAX)], ..Head::default() };
    good.authenticate(&Keys::default(), "a").unwrap();
    good.mac = good.expected_mac(keys, "a");
    Head { last_cut: Some(1), ..good.clone() }.authenticate(keys, "a").unwrap();
    assert!(good.authenticate(keys, "b").is_err());
    let bridge = Some(Bridge { chain: "b".into(), cut: 1, changes: Vec::new() });
    for bad in [
        Head { start: Positions::uniform(9), ..good.clone() },
        Head { ranges: vec![(0, 4)], ..good.clone() },
        Head { subscriptions: true, ..good.clone() },
        Head { bridge, ..good.clone() },
        Head { mac: None, ..good },
    ] {
        assert!(bad.authenticate(keys, "a").unwrap_err().is::<Damage>(), "{bad:?}");
    }
}
