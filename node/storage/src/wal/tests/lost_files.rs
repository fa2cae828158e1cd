//! Files that are deleted or replaced under an open log (I17).

use std::fs;

use super::*;
use crate::identity::DataDir;
use crate::keeper::entries;

const SEGMENT_BYTES: u64 = 8192;

fn open_kept(dir: &DataDir) -> (Wal, GroupLog) {
    let options = Options { keeper: Some(Arc::clone(dir.keeper())), ..options(SEGMENT_BYTES) };
    let (wal, _) = Wal::open(&dir.path().join("log"), options).unwrap();
    let log = wal.group(ReplicaId(1)).unwrap();
    (wal, log)
}

#[test]
fn lost_segments_and_spare_files_cost_no_record() {
    let losses: [fn(&Path); 4] = [
        |log| fs::rename(log, log.with_file_name("moved")).unwrap(),
        |log| fs::remove_file(segment::segment_path(log, 1)).unwrap(),
        |log| entries(log).filter(|path| spare::is_spare(path)).for_each(|path| drop(fs::remove_file(path))),
        |log| {
            fs::write(log.join("other"), "other bytes").unwrap();
            fs::rename(log.join("other"), last_segment(log)).unwrap();
        },
    ];
    for lose in losses {
        let temp = tempfile::tempdir().unwrap();
        let (dir, path) = (DataDir::open(temp.path()).unwrap(), temp.path().join("log"));
        let (wal, log) = open_kept(&dir);
        (1..=20).for_each(|index| append(&log, index, 1, vec![1; 1000]));
        lose(&path);
        wal.restore_files();
        (21..=40).for_each(|index| append(&log, index, 1, vec![2; 1000]));
        let written = read_all(&log);
        wal.close();
        let (wal, recovered) = open(&path, SEGMENT_BYTES);
        assert_eq!((recovered.damaged, recovered.records), (Vec::new(), 40));
        assert_eq!(read_all(&wal.group(ReplicaId(1)).unwrap()), written);
    }
}

#[test]
fn nothing_is_acknowledged_until_the_segment_is_back() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, path) = (DataDir::open(temp.path()).unwrap(), temp.path().join("log"));
    let (_wal, log) = open_kept(&dir);
    let (segment, obstacle) = (last_segment(&path), path.join("restoring.tmp"));
    fs::create_dir(&obstacle).unwrap();
    fs::remove_file(&segment).unwrap();
    let (done, answer) = answer();
    log.append(vec![record(1, 1, "payload")], done);
    while dir.keeper().report().is_none_or(|lost| lost.error.is_none()) {
        assert!(answer.is_empty());
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(answer.is_empty());
    fs::remove_dir(&obstacle).unwrap();
    answer.recv().unwrap().unwrap();
    assert!(segment.exists() && !dir.keeper().lacks_files());
}

#[test]
fn recycling_is_no_loss() {
    let temp = tempfile::tempdir().unwrap();
    let dir = DataDir::open(temp.path()).unwrap();
    let (wal, log) = open_kept(&dir);
    for index in 1..=100 {
        append(&log, index, 1, vec![1; 2000]);
        log.purge((1, index), Box::new(drop));
        wal.restore_files();
    }
    wal.close();
    assert_eq!(dir.keeper().report(), None);
}
