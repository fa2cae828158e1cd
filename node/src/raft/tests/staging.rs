//! Stages what a real sender has sent under writes, and what no sender would send.

use std::collections::BTreeMap;

use borough_node_storage::fault::defect::{Defect, PLANTED};
use borough_node_storage::store::SpaceId;

use super::sending::{LOST, SMALL_OVERLAY_BYTES, Sent, send};
use super::*;
use crate::raft::snapshot::compression::Payload;
use crate::raft::snapshot::staging::{StageError, Staging};

const STAGED: SpaceId = SpaceId { replica: ReplicaId(2), generation: 1 };
/// Less than the values that arrive early, so that tables overlap.
const LITTLE_BYTES: usize = 1 << 20;

/// On this thread alone, where a planted defect applies.
fn run<T>(work: impl Future<Output = T>) -> T {
    crate::base::blocking::run_inline_on_this_thread();
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(work)
}

struct Staged {
    pairs: BTreeMap<Bytes, Bytes>,
    disk_bytes: u64,
}

/// Stages the chunks on fjall, with the break of their connection.
fn stage(sent: &Sent, held_bytes_max: usize) -> Staged {
    let dir = tempfile::tempdir().unwrap();
    run(async {
        let engine = engine(Some(EngineKind::Fjall), dir.path());
        let space = engine.open_space(STAGED).unwrap();
        let empty_bytes = engine.disk_bytes().unwrap();
        let mut staging = Staging::new(Arc::clone(&space), true);
        for chunk in sent.chunks.iter().filter(|chunk| !chunk.end) {
            if chunk.sequence == LOST {
                staging.finish().await.unwrap();
            }
            let payload = Payload { data: chunk.data.clone(), plain_bytes: chunk.plain_bytes };
            staging.add(payload, held_bytes_max).await.unwrap();
        }
        staging.finish().await.unwrap();
        space.flush().unwrap();
        let pairs = dump::<VersionedSpace>(&VersionedSpace::new(space)).into_iter().collect();
        Staged { pairs, disk_bytes: engine.disk_bytes().unwrap().saturating_sub(empty_bytes) }
    })
}

#[test]
fn a_replica_that_is_copied_under_writes_arrives_whole_and_compressed() {
    // With the second, the scan spills.
    for overlay_bytes in [SMALL_OVERLAY_BYTES, 10_000] {
        let sent = send(None, overlay_bytes);
        let plain_bytes: usize = sent.expected.values().map(Bytes::len).sum();
        let sent_bytes: usize = sent.chunks.iter().map(|chunk| chunk.data.len()).sum();
        assert!(sent_bytes < plain_bytes / 4, "{sent_bytes} of {plain_bytes} bytes were sent");
        for held_bytes_max in [LITTLE_BYTES, 32 << 20] {
            let Staged { pairs, disk_bytes } = stage(&sent, held_bytes_max);
            assert!(pairs == sent.expected, "{} of {} pairs", pairs.len(), sent.expected.len());
            assert!(disk_bytes < plain_bytes as u64 / 4, "{disk_bytes} of {plain_bytes} bytes are stored");
        }
    }
}

#[test]
fn a_receiver_that_trusts_the_order_of_keys_is_caught() {
    let sent = send(None, SMALL_OVERLAY_BYTES);
    PLANTED.set(Some(Defect::TrustKeyOrder));
    let staged = stage(&sent, LITTLE_BYTES);
    PLANTED.set(None);
    assert!(staged.pairs != sent.expected);
}

#[test]
fn no_order_of_keys_and_no_key_causes_a_panic() {
    let chunk = |keys: &[&[u8]], value: &'static str| {
        let pairs: Vec<_> =
            keys.iter().map(|key| (Bytes::copy_from_slice(key), Bytes::from(value))).collect();
        Payload::compressed(encode_pairs(&pairs))
    };
    let dir = tempfile::tempdir().unwrap();
    run(async {
        let engine = engine(Some(EngineKind::Fjall), dir.path());
        let space = engine.open_space(STAGED).unwrap();
        let mut staging = Staging::new(Arc::clone(&space), true);
        // Each chunk becomes a table.
        staging.add(chunk(&[b"c", b"a", b"c", b""], "old"), 0).await.unwrap();
        staging.add(chunk(&[b"b", b"a"], "new"), 0).await.unwrap();
        staging.finish().await.unwrap();
        let expected = [("", "old"), ("a", "new"), ("b", "new"), ("c", "old")];
        let expected = expected.map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
        assert_eq!(dump::<VersionedSpace>(&VersionedSpace::new(space)), expected);

        let long_key = vec![0_u8; 1 << 16];
        let empty_pairs = Payload::compressed(vec![0_u8; 9 << 20].into());
        for payload in [chunk(&[long_key.as_slice()], ""), empty_pairs] {
            assert!(matches!(staging.add(payload, 0).await, Err(StageError::Malformed)));
        }
    });
}
