//! A caller's transfers between shards, and its unique emails.
//!
//! Each email is a register that holds the number of its owner. An owner is written once and never changes its email.

use borough_client::{Client, Error};
use futures::TryStreamExt as _;
use jepsen_tests::checker::transactions::transfer::{Account, OPENING_BALANCE, Transfer};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Caller, KEY_AGE_NS, Not, PAUSE, RESEND_MAX, now_ns};
use crate::load::{COLLECTION, MEMBERS};
use crate::system;

/// The key of transfers and audits in the history.
pub const LEDGER: &str = "ledger";
const ACCOUNTS: [&str; 5] = ["account-a", "account-b", "account-c", "account-d", "account-e"];
/// Emails in use at a time.
const EMAILS: u64 = 2;

fn email(number: u64, age: u64) -> String {
    format!("e{number}.{age}")
}

/// A failed read changes nothing.
fn unanswered(error: Error) -> Not {
    Not::Applied(error.to_string())
}

/// Opens the accounts, and waits for the unique index.
pub async fn prepare(client: &Client) {
    let account = Account { balance: OPENING_BALANCE, keyed: 0, plain: 0 };
    for id in ACCOUNTS {
        let open = || client.collection::<Account>(COLLECTION).put(id, &account).idempotency_key(id);
        while open().await.is_err() {
            sleep(PAUSE).await;
        }
    }
    while client.collection::<Value>(MEMBERS).query().equals("email", "").first().await.is_err() {
        sleep(PAUSE).await;
    }
}

impl Caller {
    pub(super) async fn transact(&mut self) {
        let email = email(self.rng.random_range(0..EMAILS), system::now_ns() / KEY_AGE_NS);
        match self.rng.random_range(0..100_u32) {
            0..40 => self.transfer().await,
            40..55 => drop(self.audit().await),
            55..75 => drop(self.sign_up(&email).await),
            _ => self.pass_on(&email).await,
        }
    }

    /// Audits the accounts, finds each email's owners without the index, and shows that no email is blocked.
    pub(super) async fn audit_all(&mut self) {
        while !self.audit().await {
            sleep(PAUSE).await;
        }
        let start = now_ns();
        let members: Vec<Value> = loop {
            match self.client.collection::<Value>(MEMBERS).list().try_collect().await {
                Ok(members) => break members,
                Err(_) => sleep(PAUSE).await,
            }
        };
        for member in members {
            let email = member.get("email").and_then(Value::as_str).unwrap_or_default();
            self.end("read", email, start, Value::Null, Ok(json!(member.get("number"))));
        }
        for age in 0..=system::now_ns() / KEY_AGE_NS {
            for email in (0..EMAILS).map(|number| email(number, age)) {
                while !self.sign_up(&email).await && self.owner(&email).await.is_none() {
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// One with an idempotency key is resent while its outcome is unknown.
    async fn transfer(&mut self) {
        let mut accounts = ACCOUNTS;
        accounts.shuffle(&mut self.rng);
        let [first, second, ..] = accounts;
        let (amount, keyed) =
            (self.rng.random_range(-OPENING_BALANCE..OPENING_BALANCE), self.rng.random_bool(0.7));
        let (start, begun, key) = (now_ns(), Instant::now(), format!("transfer-{}", self.value()));
        let input = json!(Transfer { accounts: [first.to_owned(), second.to_owned()], amount, keyed });
        let (counter, mut unknown) = (if keyed { "keyed" } else { "plain" }, false);
        let end = loop {
            let mut transaction = self.client.transact();
            for (id, amount) in [(first, amount), (second, -amount)] {
                transaction =
                    transaction.add((COLLECTION, id), "balance", amount).at_least(0).and_add(counter, 1);
            }
            if keyed {
                transaction = transaction.idempotency_key(key.clone());
            }
            match transaction.commit().await.map_err(Not::from) {
                Err(Not::Known(_)) if keyed && begun.elapsed() < RESEND_MAX => unknown = true,
                Err(Not::Applied(error)) if unknown && error != "precondition" => {
                    break Err(Not::Known(error));
                }
                end => break end.map(|_| input.clone()),
            }
            sleep(PAUSE).await;
        };
        self.end("transfer", LEDGER, start, input, end);
    }

    async fn audit(&mut self) -> bool {
        let start = now_ns();
        let found = self.client.snapshot::<Value>(ACCOUNTS.map(|id| (COLLECTION, id))).await;
        let end = found.map(|found| {
            let accounts = found.into_iter().map(|account| account.map(|account| account.value));
            ACCOUNTS.into_iter().zip(accounts).collect()
        });
        self.end("audit", LEDGER, start, Value::Null, end.map_err(unanswered))
    }

    async fn sign_up(&mut self, email: &str) -> bool {
        let (start, number) = (now_ns(), json!(self.value()));
        let member = json!({"email": email, "number": number});
        let end = self.client.collection::<Value>(MEMBERS).put(number.to_string(), &member).await;
        self.end("create", email, start, number.clone(), end.map(|_| number).map_err(Not::from))
    }

    async fn owner(&mut self, email: &str) -> Option<u64> {
        let start = now_ns();
        let found = self.client.collection::<Value>(MEMBERS).query().equals("email", email).first().await;
        let end = found.map(|member| json!(member.as_ref().and_then(|member| member.get("number"))));
        let owner = end.as_ref().ok().and_then(Value::as_u64);
        self.end("read", email, start, Value::Null, end.map_err(unanswered));
        owner
    }

    /// Deletes the owner. Half of the time, the same transaction gives the email to a new one.
    async fn pass_on(&mut self, email: &str) {
        let Some(owner) = self.owner(email).await else { return };
        let (start, next) = (now_ns(), self.rng.random_bool(0.5).then(|| self.value()));
        let mut transaction = self.client.transact();
        if let Some(number) = next {
            transaction =
                transaction.put((MEMBERS, number.to_string()), &json!({"email": email, "number": number}));
        }
        let end = transaction.delete((MEMBERS, owner.to_string())).commit().await;
        let change = json!([owner, next]);
        self.end("cas", email, start, change.clone(), end.map(|_| change).map_err(Not::from));
    }
}
