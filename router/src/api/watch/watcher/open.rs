//! Starts or resumes a watcher, and keeps checking that its collection and its rights still exist.

use std::sync::Arc;

use borough_proto::ClusterMap;
use borough_proto::data::positions::HashRange;
use borough_proto::rest::error::ProblemType;
use borough_proto::wire::{ChangeFilter, Images};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::Watcher;
use crate::api::call::{Call, collection};
use crate::changes::cursor::{Cursor, SHARDS_MAX, Snapshot};
use crate::changes::feed::{Feed, Scope};
use crate::changes::{expired, not_recorded, refusal, slices};
use crate::http::path::Target;
use crate::http::refusal::Refusal;
use crate::http::watch_query::{Start, WatchQuery};
use crate::routes::Spec;

/// What is watched.
pub enum Subject {
    Collection(String),
    Partition(String),
}

impl Subject {
    /// For messages.
    pub(super) fn collection_name(&self) -> &str {
        match self {
            Self::Collection(name) => name,
            Self::Partition(_) => "COLLECTION",
        }
    }

    /// Tokens depend on this text, so it must never change.
    fn fingerprint(&self, range: HashRange) -> u64 {
        let text = match self {
            Self::Collection(name) => format!("collection {name} {} {}", range.first, range.last),
            Self::Partition(id) => format!("partition {id}"),
        };
        xxh3_64(text.as_bytes())
    }
}

impl Watcher {
    /// # Errors
    /// 400, 404, 409, 410 or 503.
    pub async fn open(
        call: &Call<'_>,
        subject: Subject,
        query: WatchQuery,
        token: Option<&str>,
    ) -> Result<Self, Refusal> {
        let slot = call.app.watches.admit(call.client)?;
        let (range, collection, partition) = match &subject {
            Subject::Collection(name) => {
                (query.slice.unwrap_or(HashRange::ALL), Some(call.collection(name).await?.id), None)
            }
            Subject::Partition(id) => (HashRange::of_id(id), None, Some(id.clone())),
        };
        let (map, fingerprint) = (call.map().await?, subject.fingerprint(range));
        let cluster = xxh3_64(map.cluster_id().as_bytes());
        let cursor = match token {
            Some(token) => resume(token, &subject, range, cluster)?,
            None => Cursor { cluster, collection, ..Cursor::default() },
        };
        let filter = ChangeFilter { collection: cursor.collection, partition, all: false };
        let images = query.images.map_or(Images::Both, Images::from);
        let mut watcher = Self {
            app: Arc::clone(call.app),
            head: call.head.clone(),
            subject,
            fingerprint,
            feed: Feed { scope: Scope { filter, range, images, principal: None, map }, cursor },
            tails: Vec::new(),
            wake: Arc::default(),
            history: None,
            positioned: call.arrived,
            checked: call.arrived,
            slot,
        };
        if watcher.check().await.and_then(|()| watcher.check_images(query)).is_err() {
            // Another router may have changed the collection just now.
            call.app.catalog.catch_up(call.arrived, call.deadline).await?;
            watcher.check().await.and_then(|()| watcher.check_images(query))?;
        }
        if token.is_none() {
            watcher.start(query.from, call.deadline).await?;
        }
        Ok(watcher)
    }

    async fn start(&mut self, from: Start, deadline: Instant) -> Result<(), Refusal> {
        let Feed { scope, cursor } = &mut self.feed;
        let bounds = self.app.forwarder.change_bounds(scope.range, &scope.filter, deadline).await;
        let bounds = bounds.map_err(|error| refusal(error, self.subject.collection_name()))?;
        if from == Start::Oldest {
            cursor.positions = bounds.oldest.clone();
            if cursor.collection.is_none() {
                cursor.began = bounds.current.lowest(scope.range);
            }
            self.history = Some(bounds);
        } else {
            cursor.positions = bounds.current;
            cursor.snapshot = (from == Start::Documents).then(Snapshot::default);
        }
        scope.collections().for_each(|info| cursor.follow(&info.name));
        self.positioned = Instant::now();
        Ok(())
    }

    /// Moves the start of `from=oldest` past what was trimmed before the first read of `range`, and returns whether it
    /// did. It never skips a change that was made after the watch began.
    pub(super) async fn skip_trimmed(&mut self, range: HashRange, deadline: Instant) -> bool {
        let Feed { scope, cursor } = &mut self.feed;
        let Some(history) = &mut self.history else { return false };
        if !history.oldest.has_reached(&cursor.positions, range) {
            return false;
        }
        let Ok(bounds) = self.app.forwarder.change_bounds(range, &scope.filter, deadline).await else {
            return false;
        };
        let oldest = bounds.oldest.restricted(range);
        let skips =
            history.current.has_reached(&oldest, range) && !history.oldest.has_reached(&oldest, range);
        if skips {
            history.oldest.join(&oldest);
            cursor.positions.join(&oldest);
        }
        skips
    }

    /// Takes the current map, and authorizes the request again.
    pub(super) async fn check(&mut self) -> Result<(), Refusal> {
        let (scope, map) = (&mut self.feed.scope, self.app.forwarder.watch().map());
        let target = Target::parse(self.head.uri.path())?;
        scope.principal = self.app.authorize(&self.head, Some(&Spec::of(&target, &self.head.method))).await?;
        if map.epoch() != scope.map.epoch() {
            // Only the old listeners know how far there was nothing for this watcher.
            for listener in self.tails.drain(..) {
                drop(listener.look(&mut self.feed.cursor.positions));
            }
        }
        (scope.map, self.checked) = (map, Instant::now());
        if let Subject::Collection(name) = &self.subject
            && Some(collection(&scope.map, name)?.id) != scope.filter.collection
        {
            return Err(expired(&format!(
                "collection {name:?} was recreated or restored after this position"
            )));
        }
        if scope.collections().next().is_none() {
            return Err(not_recorded(self.subject.collection_name()));
        }
        check_width(&scope.map, scope.range)
    }

    fn check_images(&self, query: WatchQuery) -> Result<(), Refusal> {
        let (scope, name) = (&self.feed.scope, self.subject.collection_name());
        match query.images.zip(scope.filter.collection.and_then(|id| scope.map.changes_of(id))) {
            Some((wanted, recorded)) if Images::from(wanted) > recorded => {
                let detail = format!(
                    "these images are not recorded; run `borough collection changes {name} {wanted}`"
                );
                Err(Refusal::new(ProblemType::ChangesNotRecorded, detail).field("images"))
            }
            _ => Ok(()),
        }
    }
}

/// The cursor that `token` stands for. The token of a collection's feed also continues any part of its slice. A token
/// does not name its slice, so each slice that contains `range` is tried against its checksum.
fn resume(token: &str, subject: &Subject, range: HashRange, cluster: u64) -> Result<Cursor, Refusal> {
    let (own, of_collection) = (subject.fingerprint(range), matches!(subject, Subject::Collection(_)));
    let wider = slices::around(range).take_while(|_| of_collection).map(|wider| subject.fingerprint(wider));
    let decoded = Cursor::decode(token, std::iter::once(own).chain(wider));
    match decoded.filter(|(cursor, _)| cursor.collection.is_some() == of_collection) {
        Some((mut cursor, query)) if cursor.cluster == cluster => {
            if query != own {
                cursor.narrow(range);
            }
            Ok(cursor)
        }
        Some(_) => Err(expired(
            "the token is from another cluster; if that is unexpected, check the router's address",
        )),
        None => {
            let detail = "the token is damaged or belongs to another feed; use it with the same collection or partition, and with its slice or a part of that slice";
            Err(Refusal::new(ProblemType::BadPageToken, detail).field("pageToken"))
        }
    }
}

fn check_width(map: &ClusterMap, range: HashRange) -> Result<(), Refusal> {
    if slices::fits(map, range) {
        return Ok(());
    }
    let parts = match slices::divide(map, range) {
        Some((numbers, count)) => {
            format!("slice={}/{count} to slice={}/{count}", numbers.start(), numbers.end())
        }
        None => "narrower slices".to_owned(),
    };
    let detail = format!(
        "one watch covers at most {SHARDS_MAX} shards; watch {parts}, and resume each from your last token, if you have one"
    );
    Err(Refusal::new(ProblemType::TooManyShards, detail).field("slice").limit(SHARDS_MAX))
}

#[cfg(test)]
mod tests {
    use borough_proto::data::positions::Positions;

    use super::*;

    #[test]
    fn a_token_continues_any_part_of_its_slice_and_nothing_else() {
        let slice = |number: u32, count| HashRange::slice(number - 1, count).unwrap();
        let users = Subject::Collection("users".to_owned());
        let (third, hash) = (slice(2, 3), slice(5, 9).first + 1);
        let snapshot = Some(Snapshot { collection: 4, hash, id: Some("a".to_owned()), sort: None });
        let positions = Positions::uniform(7).restricted(third);
        let cursor = Cursor { cluster: 1, collection: Some(4), positions, snapshot, ..Cursor::default() };
        // The fingerprint of every release.
        let token = cursor.encode(xxh3_64(b"collection users 6148914691236517205 12297829382473034409"));
        assert_eq!(resume(&token, &users, third, 1).ok().as_ref(), Some(&cursor));

        let from_start = |collection| Some(Snapshot { collection, ..Snapshot::default() });
        for (range, snapshot) in [
            (slice(4, 9), from_start(5)),
            (slice(5, 9), cursor.snapshot.clone()),
            (slice(6, 9), from_start(4)),
            (slice(3, 5), cursor.snapshot.clone()),
        ] {
            let positions = Positions::uniform(7).restricted(range);
            assert_eq!(
                resume(&token, &users, range, 1).ok(),
                Some(Cursor { positions, snapshot, ..cursor.clone() })
            );
        }
        for range in [HashRange::ALL, slice(1, 2), slice(3, 9), slice(2, 4)] {
            assert!(resume(&token, &users, range, 1).is_err(), "{range:?}");
        }
        assert!(resume(&token, &Subject::Collection("posts".to_owned()), slice(5, 9), 1).is_err());
    }
}
