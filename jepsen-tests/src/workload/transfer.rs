//! Transfers between accounts on different shards. Most have an idempotency key, and some of those are sent twice.

use borough_proto::rest::http_api::headers;
use rand::RngExt as _;
use serde_json::{Map, Value, json};

use super::document::{Place, Read};
use super::rest::{TRANSACT, items, rejected};
use super::{Caller, End, Sent, number};
use crate::checker::transactions::transfer::{Account, OPENING_BALANCE, Transfer};
use crate::http::Answer;

/// The key of all calls in the history.
const KEY: &str = "transfer";

pub fn new_account() -> Value {
    json!(Account { balance: OPENING_BALANCE, keyed: 0, plain: 0 })
}

pub async fn step(caller: &mut Caller) {
    match caller.rng.random_range(0..100) {
        0..15 => {
            audit(caller).await;
        }
        15..30 => {
            let account = caller.key();
            read(caller, &account).await;
        }
        30..45 => resend(caller).await,
        _ => transfer(caller).await,
    }
}

async fn transfer(caller: &mut Caller) {
    let (from, to) = (caller.key(), caller.key());
    if from == to {
        return;
    }
    let amount = caller.rng.random_range(1..=OPENING_BALANCE);
    let key = caller.rng.random_bool(0.7).then(|| caller.idempotency_key());
    let counter = if key.is_some() { "keyed" } else { "plain" };
    let updates = caller.picks_update();
    let add = |id: &str, amount: i64| {
        let add = json!({"balance": amount, counter: 1});
        if updates {
            let update = json!({"add": add, "atLeast": {"balance": 0}});
            json!({"collection": "users", "id": id, "update": update, "if": "balance >= 0", "return": true})
        } else {
            json!({"collection": "users", "id": id, "add": add, "atLeast": {"balance": 0}})
        }
    };
    // The first operation's shard coordinates, so either it or the participant may reject an overdraft.
    let (first, second, amount) =
        if caller.rng.random_bool(0.5) { (&from, &to, -amount) } else { (&to, &from, amount) };
    let body = json!({"ops": [add(first, amount), add(second, -amount)]});
    let input = json!(Transfer { accounts: [first.clone(), second.clone()], amount, keyed: key.is_some() });
    caller.begin("transfer", KEY, input.clone());
    let result = send(caller, key, &body).await;
    let end = match &result {
        Ok(answer) if answer.status == 200 => End::Ok(input.clone()),
        Ok(answer) => rejected(answer, "out-of-bounds"),
        Err(end) => end.clone(),
    };
    if caller.end("transfer", KEY, input, end)
        && let Ok(answer) = result
    {
        // The participant may not have learned of the commit yet.
        if caller.rng.random_bool(0.5) {
            read(caller, second).await;
        } else {
            read_in_session(caller, second, &answer).await;
        }
    }
}

/// Sends a transfer and remembers its result. Some keyed ones race with a duplicate.
async fn send(caller: &mut Caller, key: Option<String>, body: &Value) -> Result<Answer, End> {
    let duplicate_key = key.as_deref().filter(|_| caller.rng.random_bool(0.2));
    let http = caller.http();
    let duplicate = async { http.post(TRANSACT, body).key(duplicate_key?).send().await.ok() };
    let original = caller.send(key.as_deref(), &[200, 409], |http| http.post(TRANSACT, body));
    let (result, duplicate) = tokio::join!(original, duplicate);
    let answer = result.map_err(|end| match end {
        End::Fail(error) if duplicate_key.is_some() => End::Info(error),
        end => end,
    })?;
    let answered = outcome(&answer);
    if let Some(other) = duplicate.filter(|other| other.status < 429 && outcome(other) != answered) {
        return Err(End::Breach(format!("one key has two results: {answer} and {other}")));
    }
    if let Some(idempotency_key) = key {
        let (key, etag) = (KEY.to_owned(), String::new());
        caller.remember(Sent { key, etag, document: body.clone(), idempotency_key, answered });
    }
    Ok(answer)
}

fn etags(answer: &Answer) -> Vec<String> {
    let items = items(answer).unwrap_or_default();
    items.iter().filter_map(|item| Some(item.get("etag")?.as_str()?.to_owned())).collect()
}

fn outcome(answer: &Answer) -> String {
    let items = items(answer).unwrap_or_default();
    let returned = items.iter().filter_map(|item| item.get("document")).map(Value::to_string);
    let parts: Vec<_> = etags(answer).into_iter().chain(returned).collect();
    format!("{} {}", answer.status, parts.join(" "))
}

async fn resend(caller: &mut Caller) {
    let Some(sent) = caller.sent_before() else { return };
    caller.begin("resend", KEY, json!(sent.answered));
    let key = Some(sent.idempotency_key.as_str());
    let result = caller.send(key, &[200, 409], |http| http.post(TRANSACT, &sent.document)).await;
    caller.finish("resend", KEY, json!(sent.answered), result.map(|answer| json!(outcome(&answer))));
}

async fn read(caller: &mut Caller, account: &str) {
    caller.begin("read", KEY, Value::Null);
    let found = caller.fetch(Place::user(account), Read::default()).await;
    let accounts = found.and_then(|found| accounts([(account, found.unwrap_or_default().0)]));
    caller.finish("read", KEY, Value::Null, accounts);
}

/// Reads the account that `transfer` wrote last from any replica, and records both versions.
async fn read_in_session(caller: &mut Caller, account: &str, transfer: &Answer) {
    let version = |etag: &str| json!(u64::from_str_radix(etag.trim_matches('"'), 16).ok());
    let written = version(&etags(transfer).pop().unwrap_or_default());
    caller.token = transfer.header(headers::SESSION).map(str::to_owned);
    caller.begin("session-read", KEY, written.clone());
    let how = Read { max_stale: None, in_session: true };
    let found = caller.fetch(Place::user(account), how).await;
    caller.finish("session-read", KEY, written, found.map(|found| version(&found.unwrap_or_default().1)));
}

/// Reads all accounts in one transaction. Returns whether that succeeded.
pub async fn audit(caller: &mut Caller) -> bool {
    let ids = caller.site.keys.clone();
    let places: Vec<_> = ids.iter().map(|id| Place::user(id)).collect();
    caller.begin("audit", KEY, Value::Null);
    let documents = caller.snapshot(&places).await;
    let accounts = documents.and_then(|documents| accounts(ids.iter().map(String::as_str).zip(documents)));
    caller.finish("audit", KEY, Value::Null, accounts)
}

fn accounts<'a>(documents: impl IntoIterator<Item = (&'a str, Value)>) -> Result<Value, End> {
    let entry = |(id, document): (&str, Value)| number(&document, "keyed").map(|_| (id.to_owned(), document));
    documents.into_iter().map(entry).collect::<Result<Map<_, _>, _>>().map(Value::Object)
}
