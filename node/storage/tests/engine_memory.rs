//! What the engine keeps in memory, in a process of its own: others would show in its figures.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use borough_node_storage::store::{Batch, Engine, SledEngine, Space, SpaceId};
use borough_proto::ReplicaId;
use bytes::Bytes;

const SPACES: u64 = 4;
const VALUES: u32 = 40_000;
const VALUE_BYTES: usize = 400;
const BATCH: u32 = 100;
/// Of each space.
const CACHE_BYTES: u64 = 4 << 20;
/// The bytes of all values: four times the bounds of the caches, as this is the whole process with what databases and the
/// allocator take beside pages. So it shows that pages are let go of, not how near to the bound.
const KEPT_MAX: u64 = SPACES * VALUES as u64 * VALUE_BYTES as u64;

fn resident_bytes() -> Result<u64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).ok_or("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024)
}

fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn open(dir: &Path) -> Result<Vec<Arc<dyn Space>>, Box<dyn Error>> {
    // Without its share, each space would get the whole cache.
    let engine = SledEngine::open(dir, 64 * CACHE_BYTES, 1)?;
    engine.share_cache((1..=SPACES).map(|replica| (ReplicaId(replica), 1.0 / 64.0)).collect());
    let space = |replica| engine.open_space(SpaceId { replica: ReplicaId(replica), generation: 0 });
    Ok((1..=SPACES).map(space).collect::<Result<_, _>>()?)
}

/// In many databases, none of which is used so much that sled alone would look for pages to let go of.
#[test]
fn sled_lets_go_of_what_was_written_and_read() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let begin = resident_bytes()?;
    let check = |what: &str| -> Result<(), Box<dyn Error>> {
        let kept = resident_bytes()?.saturating_sub(begin);
        println!("{what}: {kept} bytes kept");
        if kept > KEPT_MAX {
            Err(format!("{what}: {kept} bytes kept, {KEPT_MAX} are allowed").into())
        } else {
            Ok(())
        }
    };
    let spaces = open(dir.path())?;
    for space in &spaces {
        for first in (0..VALUES).step_by(BATCH as usize) {
            let change = |number: u32| (key(number), Some(Bytes::from(vec![number as u8; VALUE_BYTES])));
            space.apply(Batch { changes: (first..first + BATCH).map(change).collect() })?;
        }
    }
    check("after writes")?;
    drop(spaces);
    let spaces = open(dir.path())?;
    for space in &spaces {
        // In no order, each value once.
        for number in (0..VALUES).map(|number| number * 1_009 % VALUES) {
            let value = space.get(&key(number))?.ok_or("a value is missing")?;
            assert_eq!(value, vec![number as u8; VALUE_BYTES], "value {number}");
        }
    }
    check("after reads")
}
