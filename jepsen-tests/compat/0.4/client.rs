//! A program written against the client crate of release 0.4. It must work unchanged with every later release.
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use borough_client::http_api::{
    Aggregation, CollectionOptions, IndexDefinition, IndexField, StorageEngine, SubscriptionOptions,
    TokenRequest,
};
use borough_client::{
    Case, Client, Edit, Error, Job, Outcome, Search, Step, Subscription, Transaction, ValueType, WriteMany,
    path,
};
use futures::TryStreamExt as _;
use serde_json::{Value, json};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const ACCOUNTS: &str = "compat-accounts";
const ORDERS: &str = "compat-orders";
const DRAFTS: &str = "compat-drafts";
const JOBS: &str = "compat-jobs";
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::main]
async fn main() -> Result {
    let client = Client::builder()
        .router(std::env::var("BOROUGH_ROUTER")?)
        .deadline(Duration::from_secs(30))
        .cache_bytes(1 << 20)
        .cache_entries(100)
        .follow_leader(true)
        .build()?;
    for name in [ACCOUNTS, ORDERS, DRAFTS, JOBS] {
        client.admin().put_collection(name, &CollectionOptions::default()).await?;
    }
    rules(&client).await?;
    transactions(&client).await?;
    queries(&client).await?;
    documents(&client).await?;
    jobs(&client).await?;
    operations(&client).await?;
    println!("passes");
    Ok(())
}

async fn index(client: &Client, collection: &str, name: &str, definition: IndexDefinition) -> Result {
    client.admin().put_index(collection, name, &definition).await?;
    client.admin().wait_for_index(collection, name).await?;
    Ok(())
}

async fn ids(search: Search<Value>) -> Result<Vec<String>> {
    Ok(search.stream().map_ok(|doc| doc.id).try_collect().await?)
}

async fn rules(client: &Client) -> Result {
    let rules = BTreeMap::from([("solvent".to_owned(), "credit >= 0".to_owned())]);
    assert_eq!(client.admin().set_rules(ACCOUNTS, &rules).await?.rules, rules);
    let by_name = IndexDefinition::new([IndexField::string("name")]).unique().only_where("closed = null");
    index(client, ACCOUNTS, "byName", by_name).await?;

    let accounts = client.collection::<Value>(ACCOUNTS);
    accounts.put("old", &json!({"name": "Ada", "credit": 0, "closed": true})).await?;
    accounts.put("ada", &json!({"name": "Ada", "credit": 100})).await?;
    let taken = accounts.put("eve", &json!({"name": "Ada", "credit": 0})).await;
    assert!(matches!(taken, Err(Error::Taken { .. })));
    let refused =
        accounts.patch("ada", &json!({"credit": -1})).await.err().ok_or("the rule did not apply")?;
    assert!(matches!(&refused, Error::RuleViolation { rule, .. } if rule == "solvent"));
    assert_eq!(refused.outcome(), Outcome::NotApplied);
    Ok(())
}

async fn transactions(client: &Client) -> Result {
    let open = |tx: Transaction| async move {
        let ada = tx.get::<Value>((ACCOUNTS, "ada")).await?;
        if ada.is_none() || tx.get::<Value>((ACCOUNTS, "bob")).await?.is_some() {
            return Ok(false);
        }
        tx.update((ACCOUNTS, "ada"), Edit::new().add("credit", -10))?;
        tx.put((ACCOUNTS, "bob"), &json!({"name": "Bob", "credit": 10}))?;
        tx.ttl((ACCOUNTS, "bob"), HOUR)?;
        tx.delete((ACCOUNTS, "old"))?;
        Ok::<_, Error>(true)
    };
    assert!(client.transaction(open).await?);
    assert!(!client.transaction(open).await?);
    let accounts = client.collection::<Value>(ACCOUNTS);
    assert_eq!(accounts.get("ada").await?.ok_or("no account")?.value["credit"], 90);
    assert!(accounts.get("bob").await?.ok_or("no account")?.expires.is_some());
    assert!(accounts.get("old").await?.is_none());

    let large =
        (0..101).fold(client.transact(), |all, n| all.put((DRAFTS, n.to_string().as_str()), &json!({})));
    assert_eq!(large.commit().await?.len(), 101);
    Ok(())
}

async fn queries(client: &Client) -> Result {
    let sku = path(["items".into(), Step::Each, "sku".into()]);
    index(client, ORDERS, "byTime", IndexDefinition::new([IndexField::timestamp("at")])).await?;
    index(client, ORDERS, "bySku", IndexDefinition::new([IndexField::string(&sku).array()])).await?;
    let orders = client.collection::<Value>(ORDERS);
    for (id, at, shop, total, item) in [
        ("a", "2020-01-01T09:00:00+02:00", "North", 30, "pen"),
        ("b", "2020-01-01 08:00Z", "North", 10, "ink"),
        ("c", "2019-12-31", "South 100%", 20, "pen"),
    ] {
        orders.put(id, &json!({"at": at, "shop": shop, "total": total, "items": [{"sku": item}]})).await?;
    }

    let new_year = UNIX_EPOCH + Duration::from_secs(1_577_836_800);
    assert_eq!(ids(orders.search().time_range("at", new_year..).order_by("at")).await?, ["a", "b"]);
    assert_eq!(ids(orders.search().time_equals("at", new_year + 8 * HOUR)).await?, ["b"]);
    assert_eq!(ids(orders.search().contains(&sku, "ink")).await?, ["b"]);
    let scan = || orders.search().scan().order_by("total");
    assert_eq!(ids(scan().like("shop", "N_r%").ilike("shop", "NORTH")).await?, ["b", "a"]);
    assert_eq!(ids(scan().contains_text("shop", "%", Case::Sensitive)).await?, ["c"]);
    let south =
        scan().starts_with("shop", "south", Case::Insensitive).ends_with("shop", "0%", Case::Sensitive);
    assert_eq!(ids(south).await?, ["c"]);
    let plan = scan().is_type("at", ValueType::Timestamp).explain().page().await?.plan.ok_or("no plan")?;
    assert!(plan.scanned && plan.sorted);

    let select = [("n", Aggregation::count()), ("sum", Aggregation::sum("total"))];
    let groups = orders.search().scan().aggregate(&["shop"], &select).await?;
    let groups: Vec<_> =
        groups.iter().map(|item| [&item.group["shop"], &item.values["n"], &item.values["sum"]]).collect();
    assert_eq!(json!(groups), json!([["North", 2, 40], ["South 100%", 1, 20]]));

    let pens: WriteMany = orders.search().contains(&sku, "pen").update_many(Edit::new().add("total", 1));
    assert_eq!(pens.await?, 2);
    assert_eq!(orders.search().time_range("at", ..new_year).delete_many().await?, 1);
    assert_eq!(ids(scan().range("total", 21..)).await?, ["a"]);
    Ok(())
}

async fn documents(client: &Client) -> Result {
    let drafts = client.collection::<Value>(DRAFTS);
    drafts.put("a", &json!({"style": {"bold": true}})).ttl(HOUR).await?;
    let edit = Edit::new().set("style", &json!({"size": null})).add(&path(["hits", "example.org"]), 1);
    drafts.update("a", edit).no_ttl().await?;
    let stored = drafts.get("a").stored().await?.ok_or("no draft")?;
    assert_eq!(stored.value, json!({"style": {"size": null}, "hits": {"example.org": 1}}));
    assert_eq!(stored.expires, None);

    // The cache keeps no copy of a document that this client has changed.
    for n in [1, 2] {
        drafts.put("cached", &json!({"n": n})).await?;
        let read = || drafts.get("cached").max_stale(HOUR);
        assert_eq!(read().await?.ok_or("no draft")?.value["n"], n);
        assert_eq!(read().await?.ok_or("no draft")?.cache_hit, Some(true));
    }
    assert_eq!(client.partition("cached").delete_all().erase().await?, 1);
    assert!(drafts.get("cached").await?.is_none());
    Ok(())
}

async fn jobs(client: &Client) -> Result {
    client.admin().put_subscription(JOBS, &SubscriptionOptions::new(JOBS)).await?;
    client.collection::<Value>(JOBS).put("mail", &json!({})).await?;
    let subscription = client.subscription(JOBS).lease(HOUR);
    let job = next(&subscription).await?;
    assert!(subscription.release_unstarted(&[job.ack_id]).await?[0].is_ok());
    assert_eq!(next(&subscription).await?.attempt, job.attempt);
    Ok(())
}

async fn next(subscription: &Subscription) -> Result<Job> {
    loop {
        if let Some(job) = subscription.pull(1, Duration::from_secs(5)).await?.pop() {
            return Ok(job);
        }
    }
}

async fn operations(client: &Client) -> Result {
    let admin = client.admin();
    admin.create_token(&TokenRequest::new("compat-monitor", ["monitor"])).await?;
    let tokens = admin.tokens().await?;
    assert!(tokens.iter().any(|token| token.name == "compat-monitor" && token.grant.rights == ["monitor"]));
    let status = admin.describe_cluster().await?;
    assert!(!status.started_small && status.standby.is_none() && status.erased_through.is_none());
    assert_eq!(admin.set_engine(StorageEngine::Fjall).await?.kind, "engine");
    assert_eq!(admin.purge().await?.kind, "purge");
    Ok(())
}
