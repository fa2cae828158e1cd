//! A program written against the client crate of release 0.5. It must work unchanged with every later release.
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use borough_client::http_api::{
    AggregateReply, Aggregation, CollectionOptions, IndexDefinition, IndexField, RepairTime, TimeRepairPlan,
};
use borough_client::{Client, Edit, Error, Outcome, Search};
use futures::TryStreamExt as _;
use serde_json::{Value, json};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const PEOPLE: &str = "compat-people";
const CARTS: &str = "compat-carts";
const TRIPS: &str = "compat-trips";

#[tokio::main]
async fn main() -> Result {
    let client = Client::builder()
        .router(std::env::var("BOROUGH_ROUTER")?)
        .deadline(Duration::from_secs(30))
        .build()?;
    for name in [PEOPLE, CARTS, TRIPS] {
        client.admin().put_collection(name, &CollectionOptions::default()).await?;
    }
    mistakes(&client).await?;
    many(&client).await?;
    paths(&client).await?;
    spellings(&client).await?;
    operations(&client).await?;
    println!("passes");
    Ok(())
}

async fn ids(search: Search<Value>) -> Result<Vec<String>> {
    Ok(search.stream().map_ok(|doc| doc.id).try_collect().await?)
}

async fn mistakes(client: &Client) -> Result {
    let people = client.collection::<Value>(PEOPLE);
    people.put("ada", &json!({"age": 36, "credit": 0, "tip": 2})).await?;
    people.put("bob", &json!({"age": 17, "credit": 5, "tip": "3"})).await?;
    let scan = || people.search().scan();

    let page = scan().equals("age", "36").page().await?;
    assert!(page.items.is_empty() && !page.warnings.is_empty());
    assert!(matches!(scan().equals("age", "36").strict(true).page().await, Err(Error::Invalid(_))));
    let page = scan().equals("age", 36).strict(true).explain().page().await?;
    assert!(page.items.len() == 1 && page.warnings.is_empty());
    assert!(!page.plan.ok_or("no plan")?.stricter_than_if);

    let select = [("tips", Aggregation::sum("tip"))];
    let groups = scan().aggregate(&[], &select).await?;
    assert_eq!(groups[0].values["tips"].get(), "2");
    assert_eq!(groups[0].skipped["tips"], Some(1));
    let reply: AggregateReply = scan().equals("age", "36").aggregate_with_warnings(&[], &select).await?;
    assert!(!reply.warnings.is_empty());
    Ok(())
}

async fn many(client: &Client) -> Result {
    let rules = BTreeMap::from([("solvent".to_owned(), "credit >= 0".to_owned())]);
    client.admin().set_rules(PEOPLE, &rules).await?;
    let people = client.collection::<Value>(PEOPLE);
    let scan = || people.search().scan();

    let charge = scan().equals("age", 36).update_many(Edit::new().add("credit", -1));
    let error = charge.await.err().ok_or("the rule did not apply")?;
    assert_eq!(error.outcome(), Outcome::NotApplied);
    let key = error.stopped_at().ok_or("no key")?;
    assert_eq!((key.id(), key.sort()), ("ada", None));
    assert_eq!(key.to_string(), "ada");

    assert!(matches!(scan().differs("_id", "ada").delete_many().await, Err(Error::Invalid(_))));
    assert_eq!(scan().differs("_id", "ada").strict(false).delete_many().await?, 2);
    Ok(())
}

async fn paths(client: &Client) -> Result {
    let carts = client.collection::<Value>(CARTS);
    carts.put("a", &json!({"items": [{"qty": 1}]})).await?;
    let misread = carts.update("a", Edit::new().add("items[0].qty", 1)).await;
    assert!(matches!(misread, Err(Error::Invalid(_))));
    carts.update("a", Edit::new().add(".items[0].qty", 1)).await?;
    assert_eq!(carts.get("a").await?.ok_or("no cart")?.value["items"], json!([{"qty": 2}]));
    Ok(())
}

async fn spellings(client: &Client) -> Result {
    let by_time = IndexDefinition::new([IndexField::timestamp("at")]);
    client.admin().put_index(TRIPS, "byTime", &by_time).await?;
    client.admin().wait_for_index(TRIPS, "byTime").await?;
    let trips = client.collection::<Value>(TRIPS);
    trips.put("1", &json!({"id": 1, "to": "İzmir", "at": "2020-01-01 03:00:00 +0300 +03"})).await?;

    let new_year = UNIX_EPOCH + Duration::from_secs(1_577_836_800);
    assert_eq!(ids(trips.search().time_equals("at", new_year)).await?, ["1"]);
    assert_eq!(ids(trips.search().scan().equals("id", "1").ilike("to", "izmir")).await?, ["1"]);
    Ok(())
}

async fn operations(client: &Client) -> Result {
    let admin = client.admin();
    let status = admin.describe_cluster().await?;
    assert!(status.survives.is_some() && status.split_bytes.is_some());
    assert!(status.index_builds.values().any(|name| name == "compat-trips/byTime"));

    let plan: TimeRepairPlan = admin.time_repair_plan().await?;
    assert!(plan.time_ms > 0 && plan.ahead_ms == 0 && plan.shards.is_empty() && plan.operation.is_none());
    let mut repair = RepairTime::default();
    repair.ttl_max_ms = 0;
    assert!(matches!(admin.repair_time(&repair).await, Err(Error::Conflict(_))));

    assert!(matches!(admin.remove(3).await, Err(Error::Conflict(_))));
    assert!(admin.force_remove(3).await?.is_some());
    Ok(())
}
