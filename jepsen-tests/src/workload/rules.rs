//! Patches, counters, transactions and imports try to break a rule and a partial unique index.

use rand::RngExt as _;
use serde_json::{Value, json};

use super::document::Place;
use super::rest::{TRANSACT, body, items};
use super::{Caller, End, number};
use crate::checker::transactions::rules::{RULE_VIOLATION, UNIQUE_VIOLATION};
use crate::cluster::indexes;
use crate::http::{Answer, Http};

/// Also the key of all calls in the history.
const COLLECTION: &str = "rules";
const OUTCOMES: &[u16] = &[200, 409, 422];

pub async fn prepare(http: &Http, ids: &[String]) -> anyhow::Result<()> {
    http.create_collection(COLLECTION, &json!({"rules": {"solvent": "balance >= 0"}})).await?;
    let index = json!({"fields": [{"field": "email"}], "unique": true, "where": "deletedAt = null"});
    indexes::create(http, COLLECTION, "email", &index).await?;
    for id in ids {
        http.put(&format!("/v1/{COLLECTION}/{id}"), &json!({"value": 0, "balance": 0})).expect(201).await?;
    }
    Ok(())
}

pub async fn step(caller: &mut Caller) {
    if caller.rng.random_bool(0.2) {
        audit(caller).await;
    } else {
        write(caller).await;
    }
}

async fn write(caller: &mut Caller) {
    let (id, other, value) = (caller.key(), caller.key(), caller.value());
    let amount: i64 = caller.rng.random_range(-4..=4);
    let email = format!("user{}", caller.rng.random_range(0..4_u8));
    let live = caller.rng.random_bool(0.6);
    let deleted_at = (!live).then_some(value);
    let document = json!({"value": value, "balance": amount, "email": email, "deletedAt": deleted_at});
    let (is_patch, path, request, input) = match caller.rng.random_range(0..4_u8) {
        0 => (
            true,
            format!("/v1/{COLLECTION}/{id}"),
            document,
            json!({"patch": id, "balance": amount, "live": live}),
        ),
        1 => {
            let request = json!({"add": {"balance": amount}});
            (false, format!("/v1/{COLLECTION}/{id}:add"), request, json!({"add": id, "amount": amount}))
        }
        2 if id != other => {
            // A patch of one field moves the document into or out of the index.
            let request = json!({"ops": [
                {"collection": COLLECTION, "id": id, "patch": {"deletedAt": deleted_at}},
                {"collection": COLLECTION, "id": other, "add": {"balance": amount}},
            ]});
            (
                false,
                TRANSACT.to_owned(),
                request,
                json!({"transact": [id, other], "amount": amount, "live": live}),
            )
        }
        // What `borough import` sends for a full export.
        _ => {
            let request = json!({"writes": [{"restore": {"record": {"id": id, "document": document}}}]});
            let input = json!({"import": id, "balance": amount, "live": live});
            (false, format!("/v1/{COLLECTION}:batchWrite"), request, input)
        }
    };
    caller.begin("write", COLLECTION, input.clone());
    let answer =
        caller
            .send(None, OUTCOMES, |http| {
                if is_patch { http.patch(&path, &request) } else { http.post(&path, &request) }
            })
            .await;
    let result = answer.and_then(|answer| outcome(&answer, path.ends_with(":batchWrite")));
    caller.finish("write", COLLECTION, input.clone(), result.map(|()| input));
}

/// A refusal fails with its problem type. A batch reports that in its item.
fn outcome(answer: &Answer, is_batch: bool) -> Result<(), End> {
    let problem = match answer.status {
        200 if is_batch => items(answer)?.first().and_then(|item| item.get("problem")).cloned(),
        200 => None,
        _ => Some(body(answer)?),
    };
    let Some(problem) = problem else { return Ok(()) };
    let kind = problem.get("type").and_then(Value::as_str).unwrap_or_default();
    let refusal = [RULE_VIOLATION, UNIQUE_VIOLATION].into_iter().find(|name| kind.ends_with(name));
    Err(match (refusal, problem.get("status").and_then(Value::as_u64)) {
        (Some(name), _) => End::Fail(name.to_owned()),
        (None, Some(404 | 429 | 500..)) => End::Info(answer.to_string()),
        (None, _) => End::Breach(answer.to_string()),
    })
}

/// Reads all documents in one transaction. Returns whether that succeeded.
pub async fn audit(caller: &mut Caller) -> bool {
    let ids = caller.site.keys.clone();
    let places: Vec<_> = ids.iter().map(|id| Place { collection: COLLECTION, id, sort: None }).collect();
    caller.begin("audit", COLLECTION, Value::Null);
    let whole = |document: Value| number(&document, "value").map(|_| document);
    let documents = caller.snapshot(&places).await;
    let documents = documents.and_then(|found| found.into_iter().map(whole).collect::<Result<Value, End>>());
    caller.finish("audit", COLLECTION, Value::Null, documents)
}
