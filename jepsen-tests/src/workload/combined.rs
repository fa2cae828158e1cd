//! Every feature on the same documents: keyed transactions, counters, TTLs, unique values, an index build, a change
//! feed and two subscriptions. The runner adds backups, a split, a merge, a move and a restore.

mod audit;
mod readers;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use super::backup::WRITE_LIMIT;
use super::{Caller, Site};
use crate::checker::combined::{BUSY, IDLE, SOURCE, Write};
use crate::cluster::indexes;
use crate::http::Http;
use crate::wait::until;
pub use audit::{audit_restored, audit_source};

/// Longer than a write's deadline.
pub(super) const ANSWER_LIMIT: Duration = Duration::from_secs(35);
pub const COLLECTION: &str = "combined";
/// Two documents share a value in this unique index, which keeps its build unfinished until the audit deletes one.
const BLOCKED_INDEX: &str = "serial";
const TWINS: [&str; 2] = ["twin.1", "twin.2"];

/// What the callers share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// Of the change feed. Any caller may continue it.
    token: tokio::sync::Mutex<String>,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The acknowledged writes of each writer.
    writes: BTreeMap<String, Vec<Write>>,
    /// Documents with a short TTL whose expiry no event has shown yet.
    unexpired: BTreeSet<String>,
}

impl Shared {
    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) async fn prepare(http: &Http) -> Result<Shared> {
    http.create_collection(COLLECTION, &json!({"changes": {"images": "both"}})).await?;
    let index = |field: &str, unique: bool| json!({"fields": [{"field": field}], "unique": unique});
    indexes::create(http, COLLECTION, "key", &index("key", true)).await?;
    indexes::create(http, COLLECTION, "owner", &index("owner", false)).await?;
    for id in TWINS {
        http.put(&path(id), &json!({"number": 0, "serial": "twin"})).expect(201).await?;
    }
    http.put(&indexes::path(COLLECTION, BLOCKED_INDEX), &index("serial", true)).expect(202).await?;
    for name in [BUSY, IDLE] {
        let options = json!({"collection": COLLECTION, "retryDelay": "0s"});
        http.put(&format!("/admin/v1/subscriptions/{name}"), &options).expect(201).await?;
    }
    let page = http.get(&format!("/v1/{COLLECTION}:watch")).expect(200).await?.json()?;
    let token = page.get("nextPageToken").and_then(Value::as_str).context("no token")?;
    Ok(Shared { token: token.to_owned().into(), ..Shared::default() })
}

/// A slow machine may need longer for that than the run's length. If it never happens, the checker says what is missing.
pub async fn wait_for_every_kind_of_write(site: &Site) {
    let has_all = |own: &Vec<Write>| own.len() >= writer::SCRIPTED_WRITES;
    let waited = until(WRITE_LIMIT, "every kind of write", || async {
        ensure!(
            site.combined.progress().writes.values().filter(|own| has_all(own)).count() as u64
                == site.callers
        );
        Ok(())
    });
    drop(waited.await);
}

fn path(id: &str) -> String {
    format!("/v1/{COLLECTION}/{id}")
}

pub(super) async fn step(caller: &mut Caller) {
    let (site, writer) = (caller.site.clone(), format!("writer-{}", caller.number));
    let earlier =
        site.combined.progress().writes.get(&writer).and_then(|own| own.choose(&mut caller.rng)).cloned();
    let Some(earlier) = earlier else { return writer::write(caller, &writer).await };
    match caller.rng.random_range(0..100) {
        0..50 => writer::write(caller, &writer).await,
        50..58 => writer::resend(caller, &earlier).await,
        58..65 => readers::query(caller, &writer).await,
        65..70 => readers::look_up(caller, &writer).await,
        70..75 => writer::steal(caller, &writer).await,
        75..85 => {
            readers::follow(caller).await;
        }
        _ => {
            // A worker that dies leaves leases for splits, merges and backups to carry.
            let dies = caller.rng.random_bool(0.2);
            let work = readers::Work { cluster: SOURCE, subscription: BUSY, max: 50, lease: "1s", dies };
            readers::work(caller, work).await;
        }
    }
}
