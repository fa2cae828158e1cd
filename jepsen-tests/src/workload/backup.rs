//! The writers of `backup`. Each repeats a transaction until it is acknowledged, so that every outcome is known.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::rest::{TRANSACT, items};
use super::{Caller, End};
use crate::checker::backup::{Changes, Document};
use crate::cluster::indexes;
use crate::http::{Answer, Call, Http};

pub const COLLECTION: &str = "backup";
/// Documents of each writer.
const SLOTS: usize = 8;
/// Longer than any fault lasts.
pub(super) const WRITE_LIMIT: Duration = Duration::from_secs(150);

pub(super) async fn prepare(http: &Http) -> Result<()> {
    http.create_collection(COLLECTION, &json!({})).await?;
    indexes::create(http, COLLECTION, "key", &json!({"fields": [{"field": "key"}], "unique": true})).await
}

/// A writer's transaction. Its number decides what it does, so it can be sent again after a restore.
#[derive(Debug, Clone, Copy)]
pub struct Write<'a> {
    pub writer: &'a str,
    pub number: usize,
}

impl Write<'_> {
    /// Each id, and whether it is put or deleted.
    fn targets(self) -> impl Iterator<Item = (String, bool)> {
        let second = match self.number % 3 {
            0 => Some((self.number + 3, true)),
            1 => None,
            _ => Some((self.number - 1, false)),
        };
        let slots = [(self.number, true)].into_iter().chain(second);
        slots.map(move |(slot, put)| (format!("{}.{}", self.writer, slot % SLOTS), put))
    }

    fn expires(self) -> bool {
        self.number.is_multiple_of(7)
    }

    pub fn request(self, http: &Http) -> Call<'_> {
        let op = |(id, put): (String, bool)| {
            let key = self.number.is_multiple_of(5).then(|| format!("{id}-{}", self.number));
            let document = put.then(|| json!({"number": self.number, "key": key}));
            let ttl = (put && self.expires()).then_some("8640000s");
            let mut op =
                json!({"collection": COLLECTION, "id": id, "put": document, "delete": !put, "ttl": ttl});
            op.as_object_mut().into_iter().for_each(|members| members.retain(|_, value| !value.is_null()));
            op
        };
        let body = json!({"ops": self.targets().map(op).collect::<Value>()});
        http.post(TRANSACT, &body).key(&format!("{}-{}", self.writer, self.number))
    }

    /// What it did, according to `answer`.
    ///
    /// # Errors
    /// When an ETag is missing.
    pub fn changes(self, answer: &Answer) -> Result<Changes> {
        let mut items = items(answer).unwrap_or_default().into_iter();
        let change = |(id, put): (String, bool)| {
            let version = items.next().and_then(|item| version(item.get("etag")?.as_str()?));
            let document =
                version.map(|version| Document { number: self.number, version, expires: self.expires() });
            Ok((id, put.then(|| document.with_context(|| format!("no ETag in {answer}"))).transpose()?))
        };
        self.targets().map(change).collect()
    }
}

pub fn version(etag: &str) -> Option<u64> {
    u64::from_str_radix(etag.trim_matches('"'), 16).ok()
}

pub(super) async fn step(caller: &mut Caller) {
    caller.values += 1;
    let (writer, started) = (format!("writer-{}", caller.number), Instant::now());
    let write = Write { writer: &writer, number: caller.values as usize };
    caller.begin("write", &writer, json!(write.number));
    let end = loop {
        match caller.send(None, &[200], |http| write.request(http)).await.map(|answer| write.changes(&answer))
        {
            Ok(Ok(changes)) => break End::Ok(json!(changes)),
            Ok(Err(error)) => break End::Breach(error.to_string()),
            Err(end @ End::Breach(_)) => break end,
            Err(end) if started.elapsed() > WRITE_LIMIT => {
                break End::Breach(format!("never succeeded: {end:?}"));
            }
            Err(_) => tokio::time::sleep(super::counter::PAUSE).await,
        }
    };
    caller.end("write", &writer, json!(write.number), end);
}
