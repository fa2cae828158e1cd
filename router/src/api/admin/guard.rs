//! Gives a change of the catalog its request's idempotency key and condition.
//!
//! The router tests the condition on its map, and the catalog applies the change only if it still has that map. The
//! map lacks the state of an operation, so the catalog tests that itself. Below data format 8 it has no guards: keys are
//! ignored, and two requests that race through different routers can both pass a condition.

use std::time::Duration;

use borough_proto::cluster::format::Feature;
use borough_proto::rest::error::ProblemType;
use borough_proto::{ClusterMap, wire};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::api::call::Call;
use crate::http::headers;
use crate::http::refusal::Refusal;

/// No map has this epoch, so a change that asks for it can only be answered as a repetition.
const NO_EPOCH: u64 = 0;

pub(super) type Condition<'a> = Box<dyn Fn(&ClusterMap) -> Result<(), Refusal> + Send + Sync + 'a>;

pub(super) struct Guard<'a> {
    /// For the request's next change.
    key: Option<u64>,
    /// The key comes from the caller, so an earlier request may have used it.
    pub may_repeat: bool,
    /// Until the request's first change.
    condition: Option<Condition<'a>>,
}

impl<'a> Guard<'a> {
    /// A key stands for one method, target and `body`. With any others, it is a different key.
    ///
    /// # Errors
    /// That of `condition`, unless the request repeats one that was applied. 400 for a malformed key; 503.
    pub async fn new(
        call: &Call<'_>,
        body: &[u8],
        condition: Option<Condition<'a>>,
    ) -> Result<Self, Refusal> {
        let given = headers::idempotency_key(&call.head.headers)?.map(|key| {
            let (key, target) = (call.caller.idempotency_key(key), call.head.uri.path_and_query());
            let parts =
                [key.as_str(), call.head.method.as_str(), target.map_or("", |target| target.as_str())];
            parts
                .map(str::as_bytes)
                .into_iter()
                .chain([body])
                .fold(0, |seed, part| xxh3_64_with_seed(part, seed))
        });
        if condition.is_some() {
            call.app.catalog.catch_up(call.arrived, call.deadline).await?;
        }
        let map = call.app.forwarder.watch().map();
        // Without a key, this router's own retry would find the condition false after the change.
        let key = given.or_else(|| condition.as_ref().map(|_| rand::random()));
        let key = key.filter(|_| map.has(Feature::CatalogGuards));
        let guard = Self { key, may_repeat: given.is_some() && key.is_some(), condition };
        if let Some(Err(refusal)) = guard.condition.as_ref().map(|condition| condition(&map))
            && !guard.was_applied(call).await?
        {
            return Err(refusal);
        }
        Ok(guard)
    }

    /// For a condition that does not depend on the map, and that the caller has the catalog test again.
    pub fn at_any_epoch(self) -> Self {
        Self { condition: None, ..self }
    }

    /// Whether an earlier request with this key has made the next change.
    ///
    /// # Errors
    /// 503, 504.
    pub async fn was_applied(&self, call: &Call<'_>) -> Result<bool, Refusal> {
        let Some(key) = self.key.filter(|_| self.may_repeat) else { return Ok(false) };
        let guard = Some(wire::Guard { key, epoch: Some(NO_EPOCH), ..Default::default() });
        match call.app.cluster.change_definitions(wire::CatalogBatch::default(), guard, call.deadline).await {
            Err(refusal) if refusal.status() == 412 => Ok(false),
            reply => reply.map(|reply| reply.refused.is_empty()),
        }
    }

    /// Makes the request's next change with `send`, which fails with 412 if the catalog has another epoch.
    ///
    /// # Errors
    /// Those of the condition and of `send`; 503 if the map keeps changing until the deadline.
    pub async fn send<T, F: Future<Output = Result<T, Refusal>>>(
        &mut self,
        call: &Call<'_>,
        send: impl Fn(Option<wire::Guard>) -> F,
    ) -> Result<T, Refusal> {
        let Some(key) = self.key else { return send(None).await };
        self.key = Some(key.wrapping_add(1));
        let Some(condition) = self.condition.take() else {
            return send(Some(wire::Guard { key, ..Default::default() })).await;
        };
        let watch = call.app.forwarder.watch();
        loop {
            let map = watch.map();
            let holds = condition(&map);
            let epoch = Some(if holds.is_ok() { map.epoch() } else { NO_EPOCH });
            match send(Some(wire::Guard { key, epoch, ..Default::default() })).await {
                Err(refusal) if refusal.status() == 412 => holds?,
                result => return result,
            }
            if !watch.reached(map.epoch() + 1, call.deadline).await {
                let detail = "timed out testing the condition, because the cluster map has changed meanwhile";
                return Err(
                    Refusal::new(ProblemType::Unavailable, detail).retry_after(Duration::from_secs(1))
                );
            }
        }
    }
}

/// The condition of the parameter `expect`: that `subject` is still as `read` spells it.
pub(super) fn expecting<'a>(
    expected: Option<String>,
    subject: &'a str,
    read: impl Fn(&ClusterMap) -> String + Send + Sync + 'a,
) -> Option<Condition<'a>> {
    let expected = expected?;
    Some(Box::new(move |map| match read(map) {
        found if found == expected => Ok(()),
        found => {
            let detail = format!("{subject} is {found}, but the request expects {expected:?}");
            Err(Refusal::new(ProblemType::PreconditionFailed, detail).field("expect"))
        }
    }))
}
