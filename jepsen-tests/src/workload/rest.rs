//! REST requests shared by the workloads for transactions and indexes.

use std::time::Instant;

use serde_json::{Value, json};

use super::counter::{GIVE_UP, PAUSE};
use super::document::Place;
use super::{Caller, End};
use crate::http::{Answer, Call, Http};

pub const TRANSACT: &str = "/v1:transact";

impl Caller {
    /// Sends a write. With a `key`, retries until the status is one of `outcomes`.
    pub(super) async fn send(
        &mut self,
        key: Option<&str>,
        outcomes: &[u16],
        request: impl Fn(&Http) -> Call<'_>,
    ) -> Result<Answer, End> {
        let started = Instant::now();
        let mut unknown = None;
        loop {
            let http = self.http();
            let answer = key.into_iter().fold(request(&http), Call::key).send().await;
            let end = match self.judge(answer, outcomes) {
                Err(End::Fail(error)) if error == "precondition" => {
                    return Err(End::Breach("409 or 412 for a write that cannot conflict".to_owned()));
                }
                Err(end @ End::Info(_)) => unknown.insert(end).clone(),
                Err(end @ End::Fail(_)) => end,
                result => return result,
            };
            if key.is_none() || started.elapsed() > GIVE_UP {
                return Err(unknown.unwrap_or(end));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Reads documents at one point in time. A missing one is null.
    pub(super) async fn snapshot(&mut self, places: &[Place<'_>]) -> Result<Vec<Value>, End> {
        let get = |at: &Place<'_>| json!({"collection": at.collection, "id": at.id, "get": true});
        let body = json!({"ops": places.iter().map(get).collect::<Value>()});
        let answer = self.send(None, &[200], |http| http.post(TRANSACT, &body)).await?;
        Ok(items(&answer)?.iter().map(|item| item.get("document").cloned().unwrap_or_default()).collect())
    }
}

pub fn body(answer: &Answer) -> Result<Value, End> {
    answer.json().map_err(|error| End::Breach(format!("{error:#}")))
}

pub fn items(answer: &Answer) -> Result<Vec<Value>, End> {
    let items = body(answer)?.get("items").and_then(Value::as_array).cloned();
    items.ok_or_else(|| End::Breach(format!("no items in {answer}")))
}

/// The end of a write that may be rejected only with this problem type.
pub fn rejected(answer: &Answer, problem_type: &str) -> End {
    match answer.problem(answer.status) {
        Ok(problem) if problem.kind.ends_with(problem_type) => End::Fail("precondition".to_owned()),
        _ => End::Breach(format!("expected {problem_type}: {answer}")),
    }
}
