//! The load under which nodes are lost for good. No document is written twice, so that each difference at the end
//! belongs to one entry of the ledger.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use borough_client::{Client, Error, Outcome, Written};
use futures::TryStreamExt as _;
use futures::future::join_all;
use jepsen_tests::record::Kind;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::load::{self, Load, PAUSE};
use crate::{system, trace};

pub mod check;

/// Has a unique index on `name`.
const ENTRIES: &str = "entries";
const WRITERS: u64 = 8;
/// The others give up early, and so go on to other shards while one has no quorum.
const PATIENT_WRITERS: u64 = 2;
/// Entries that every replica has before the faults. Each gives its name away once, which can lead to a duplicate.
const STOCK: u64 = 100;
/// Requests at once, when many are due.
const TOGETHER: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    pub id: String,
    /// The number of the entry that wrote it.
    pub entry: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// One transaction, whose first document is in its coordinator's shard.
#[derive(Debug)]
pub struct Entry {
    pub parts: Vec<Document>,
    /// Those of the parts, if it was acknowledged.
    pub versions: Vec<u64>,
    pub start_ns: u64,
    pub end_ns: u64,
    pub end: Kind,
}

#[derive(Debug, Default)]
pub struct Ledger {
    pub entries: Mutex<Vec<Entry>>,
    /// No new entries.
    pub is_closed: AtomicBool,
    numbers: AtomicU64,
    given_away: AtomicU64,
}

fn stock_item(number: u64) -> Document {
    let id = format!("stock-{number}");
    Document { name: Some(id.clone()), id, entry: 0 }
}

pub fn stock() -> impl Iterator<Item = Document> {
    (0..STOCK).map(stock_item)
}

async fn commit(client: &Client, parts: &[Document]) -> Result<Vec<Written>, Error> {
    let mut transaction = client.transact();
    for part in parts {
        transaction = transaction.put((ENTRIES, part.id.as_str()), part);
        // If the cluster applied a resent entry a second time, this would show.
        if part.id.starts_with(&format!("{}-", part.entry)) {
            transaction = transaction.if_absent();
        }
    }
    transaction.commit().await
}

/// Creates the collection, with its index and the stock.
pub async fn open(client: Client) {
    load::create_unique(ENTRIES, "byName", "name").await;
    let entries = client.collection::<Document>(ENTRIES);
    while entries.query().equals("name", "").first().await.is_err() {
        sleep(PAUSE).await;
    }
    for parts in Vec::from_iter(stock()).chunks(TOGETHER) {
        while commit(&client, parts).await.is_err() {
            sleep(PAUSE).await;
        }
    }
}

impl Ledger {
    /// Writes entries until the ledger is closed.
    pub async fn run(self: Arc<Self>, load: Load) -> anyhow::Result<()> {
        let (patient, impatient) =
            (load::client(load, load::DEADLINE)?, load::client(load, load::IMPATIENT)?);
        let writers = (0..WRITERS).map(|writer| {
            let client = if writer < PATIENT_WRITERS { &patient } else { &impatient };
            self.write(client, StdRng::seed_from_u64(load.seed ^ (writer << 32)))
        });
        join_all(writers).await;
        Ok(())
    }

    async fn write(&self, client: &Client, mut rng: StdRng) {
        while !self.is_closed.load(Ordering::Relaxed) {
            let (parts, start_ns) = (self.draw(&mut rng), system::now_ns());
            let (end, versions) = match commit(client, &parts).await {
                Ok(written) => (Kind::Ok, written.iter().filter_map(|part| part.etag.version()).collect()),
                Err(error) if error.outcome() == Outcome::NotApplied => (Kind::Fail, Vec::new()),
                Err(_) => (Kind::Info, Vec::new()),
            };
            let entry = Entry { parts, versions, start_ns, end_ns: system::now_ns(), end };
            trace::event(format_args!("{entry:?}"));
            self.entries.lock().push(entry);
            sleep(Duration::from_millis(rng.random_range(0..60))).await;
        }
    }

    fn draw(&self, rng: &mut StdRng) -> Vec<Document> {
        let entry = self.numbers.fetch_add(1, Ordering::Relaxed) + 1;
        let part = |place: u32| {
            let id = format!("{entry}-{place}");
            Document { name: rng.random_bool(0.2).then(|| id.clone()), id, entry }
        };
        let mut parts: Vec<_> = (0..=(entry % 3) as u32).map(part).collect();
        let given_away = self.given_away.load(Ordering::Relaxed);
        match (parts.first_mut(), rng.random_range(0..100_u32)) {
            (Some(heir), 0..15) if given_away < STOCK => {
                let Document { id, name, .. } = stock_item(self.given_away.fetch_add(1, Ordering::Relaxed));
                heir.name = name;
                parts.insert(rng.random_range(0..=1), Document { id, entry, name: None });
            }
            // It must be refused, also where the owner's claim was lost.
            (Some(rival), 15..20) => rival.name = stock_item(rng.random_range(0..given_away.max(1))).name,
            _ => {}
        }
        parts
    }
}

/// All documents, by id.
pub async fn read(client: Client) -> BTreeMap<String, Document> {
    loop {
        match client.collection::<Document>(ENTRIES).list().try_collect::<Vec<_>>().await {
            Ok(all) => return all.into_iter().map(|document| (document.id.clone(), document)).collect(),
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Takes the names of these documents away, as an operator would to get rid of duplicates.
pub async fn clear_names(client: Client, documents: Vec<Document>) {
    for document in documents {
        let parts = [Document { name: None, entry: 0, ..document }];
        while commit(&client, &parts).await.is_err() {
            sleep(PAUSE).await;
        }
    }
}

/// Tries to give each name to a new document. Returns the names that were free.
pub async fn claim(client: Client, names: Vec<String>) -> Vec<String> {
    let is_free = async |name: &String| {
        let parts = [Document { id: format!("claim-{name}"), entry: 0, name: Some(name.clone()) }];
        loop {
            match commit(&client, &parts).await {
                Ok(_) => return Some(name.clone()),
                Err(Error::Taken { .. }) => return None,
                Err(_) => sleep(PAUSE).await,
            }
        }
    };
    let mut free = Vec::new();
    for names in names.chunks(TOGETHER) {
        free.extend(join_all(names.iter().map(&is_free)).await.into_iter().flatten());
    }
    free
}
