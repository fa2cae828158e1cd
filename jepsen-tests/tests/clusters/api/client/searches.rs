//! Searches without an index, aggregates, writes to many documents and transactions as functions.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use borough_client::http_api::{Aggregation, CollectionOptions, OnDelete, ReferenceDefinition};
use borough_client::{Case, Client, Collection, Edit, Error, Outcome, Transaction, ValueType, path};
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

pub async fn run(client: &Client, way: &str) -> Result<()> {
    let name = format!("searched-{way}");
    client.admin().put_collection(&name, &CollectionOptions::default()).await?;
    let docs = client.collection::<Value>(&name);
    for (n, text) in ["50% off", "50 OFF", "A_b"].into_iter().enumerate() {
        let document = json!({"n": n, "text": text, "at": format!("1970-01-01T01:00:0{n}+01:00")});
        docs.put(n.to_string(), &document).ttl(Duration::from_secs(3600)).await?;
    }
    let (all, second) = (docs.search().scan(), UNIX_EPOCH + Duration::from_secs(1));
    for (search, expected) in [
        (all.clone().contains_text("text", "%", Case::Sensitive), "0"),
        (all.clone().ends_with("text", " off", Case::Insensitive), "10"),
        (all.clone().starts_with("text", "A_", Case::Sensitive).like("text", "___"), "2"),
        (all.clone().time_range("at", second..).is_type("at", ValueType::Timestamp), "21"),
        (all.clone().time_equals("at", second).ilike("text", "%off"), "1"),
    ] {
        let page = Box::pin(search.order_by_descending("n").page()).await?;
        check_eq!(String::from_iter(page.items.iter().map(|found| found.id.as_str())), expected);
    }
    let select = [("n", Aggregation::sum("n")), ("t", Aggregation::avg("text"))];
    let expected = json!([{"group": {}, "values": {"n": 3, "t": null}, "skipped": {"t": 3}}]);
    check_eq!(serde_json::to_value(all.clone().aggregate(&[], &select).await?)?, expected);
    let last = all.clone().order_by_descending("n").group_limit(1).aggregate(&["n"], &[]).await?;
    check_eq!(serde_json::to_value(last)?, json!([{"group": {"n": 2}, "values": {}}]));
    let amounts = [("sum", Aggregation::sum("id"))];
    let refused = all.clone().aggregate(&[], &amounts).await.err().context("text was summed")?;
    ensure!(refused.to_string().contains("id IS NUMBER"), "{refused}");

    Box::pin(mistakes(&docs)).await?;
    let edit = Edit::new().set(&path(["hits", "a.b"]), &Value::Null);
    check_eq!(all.clone().range("n", 1..).update_many(edit).no_ttl().await?, 2);
    let changed = docs.get("1").await?.context("no document")?;
    check_eq!((changed.value.get("hits"), changed.expires), (Some(&json!({"a.b": null})), None));

    let runs = (0..3).map(|_| Box::pin(client.transaction(|tx| increment(tx, &name))));
    let mut seen = try_join_all(runs).await?;
    seen.sort_unstable();
    check_eq!(seen, [2, 3, 4]);

    docs.put("price", &json!({"n": 9})).await?;
    check_eq!(Box::pin(client.transaction(|tx| pay(tx, &docs, &name))).await?, 0);
    docs.delete("price").await?;

    let rules = BTreeMap::from([("small".to_owned(), "n < 6".to_owned())]);
    client.admin().set_rules(&name, &rules).await?;
    until(HEAL_LIMIT, "the shard's leader knows the rule", || async {
        let put = docs.put("2", &json!({"n": 6})).await;
        ensure!(matches!(&put, Err(Error::RuleViolation { rule, .. }) if rule == "small"), "{put:?}");
        Ok(())
    })
    .await?;
    let partly = all.clone().update_many(Edit::new().add("n", 1)).await.err().context("no rule applied")?;
    ensure!(matches!(partly, Error::Incomplete { count: 2, .. }), "{partly:?}");
    check_eq!(partly.outcome(), Outcome::Unknown);
    let refused = all.clone().equals("n", 5).update_many(Edit::new().add("n", 1)).await.err();
    let refused = refused.context("no rule applied")?;
    ensure!(matches!(refused, Error::RuleViolation { .. }), "{refused:?}");
    for error in [partly, refused] {
        check_eq!(error.stopped_at().map(|key| key.id()), Some("2"), "{error}");
    }

    ensure!(
        matches!(docs.search().delete_many().await, Err(Error::Invalid(_))),
        "deleted without a condition"
    );
    let skipping = all.clone().skip(1).delete_many().await;
    ensure!(matches!(skipping, Err(Error::Invalid(_))), "{skipping:?}");
    check_eq!(all.delete_many().await?, 3);
    Box::pin(costly_and_copied(client, &format!("{name}-items"))).await
}

/// The three documents have a number `n`, and keep their fields.
async fn mistakes(docs: &Collection<Value>) -> Result<()> {
    let (all, unset) =
        (docs.search().scan(), || Edit::new().merge(&json!({"plan": {"name": null}, "old": null})));
    let (misspelled, quoted) = (all.clone().differs("stauts", "paid"), all.clone().filter(r#"n > "0""#));
    for (result, advice) in [
        (misspelled.clone().delete_many().await.map(drop), "stauts"),
        (misspelled.clone().update_many(unset()).await.map(drop), "stauts"),
        (all.clone().filter("plan.nme = null").update_many(unset()).await.map(drop), "plan.nme"),
        (quoted.clone().delete_many().await.map(drop), "without quotes"),
        (Box::pin(quoted.page()).await.map(drop), "without quotes"),
        (docs.query().filter(r#"id = "1" AND n = "1""#).count().await.map(drop), "write the value as 1"),
    ] {
        ensure!(
            matches!(&result, Err(error @ Error::Invalid(_)) if error.to_string().contains(advice)),
            "{result:?}"
        );
    }
    check_eq!(all.clone().filter("plan.name = null AND old != 1").update_many(unset()).await?, 3);
    check_eq!(misspelled.strict(false).update_many(Edit::new().merge(&json!({"plan": null}))).await?, 3);
    Ok(())
}

async fn costly_and_copied(client: &Client, name: &str) -> Result<()> {
    let options = CollectionOptions { sort_key: true, ..CollectionOptions::default() };
    client.admin().put_collection(name, &options).await?;
    let items = client.sorted::<Value>(name);
    // Commas count as elements, so a request's budget of work covers only two of these updates.
    let (commas, edit) =
        (json!({"list": [",".repeat(200_000)]}), || Edit::new().remove("list", [1]).add("n", 1));
    let sorts = ["1a", "1b", "1c", "1d"];
    for sort in sorts {
        items.put("a", sort, &commas).await?;
    }
    check_eq!(items.search_partition("a").update_many(edit()).await?, 4);
    for _repeat in 0..2 {
        let batch =
            sorts.into_iter().fold(items.batch_write(), |batch, sort| batch.update(("a", sort), edit()));
        for result in batch.idempotency_key(name).await? {
            result?;
        }
    }
    let read = items.get("a", "1d").await?.context("no item")?.value;
    check_eq!(read.get("n"), Some(&json!(2)));

    items.put("a", "2d", &read).await?;
    let old = items.search_partition("a").starts_with("sort", "1", Case::Sensitive);
    let refused = old.clone().delete_many().await;
    ensure!(matches!(refused, Err(Error::Invalid(_))), "{refused:?}");
    check_eq!(old.strict(false).delete_many().await?, 5);
    Box::pin(moved_before_a_cascade(client, name)).await
}

async fn moved_before_a_cascade(client: &Client, name: &str) -> Result<()> {
    let parent = ReferenceDefinition::new("parent", name).on_delete(OnDelete::Cascade);
    client.admin().create_reference(name, "parent", &parent).await?;
    client.admin().wait_for_reference(name, "parent").await?;
    let items = client.sorted::<Value>(name);
    items.put("b", "old", &json!({})).await?;
    items.put("b", "child", &json!({"parent": "old"})).await?;
    let moving = client.transaction(|tx| async move {
        tx.get::<Value>((name, "b", "old")).await?;
        tx.put((name, "b", "new"), &json!({}))?;
        tx.patch((name, "b", "child"), &json!({"parent": "new"}))?;
        tx.delete((name, "b", "old"))
    });
    Box::pin(moving).await?;
    let child = items.get("b", "child").await?.context("the cascade took the child")?;
    check_eq!(child.value.get("parent"), Some(&json!("new")));
    Ok(())
}

/// The first run's write is out of bounds, but only because the price that it has read is outdated.
async fn pay(tx: Transaction, docs: &borough_client::Collection<Value>, name: &str) -> Result<i64, Error> {
    tx.get::<Value>((name, "2")).await?;
    let found = tx.get::<Value>((name, "price")).await?;
    let price = found.and_then(|found| found.value.get("n")?.as_i64()).unwrap_or(0);
    tx.update((name, "2"), Edit::new().add("n", -price).at_least(0))?;
    if price > 0 {
        docs.put("price", &json!({"n": 0})).await?;
    }
    Ok(price)
}

async fn increment(tx: Transaction, collection: &str) -> Result<u64, Error> {
    let found = tx.get::<Value>((collection, "2")).await?;
    let n = found.and_then(|found| found.value.get("n")?.as_u64()).unwrap_or(0);
    tx.patch((collection, "2"), &json!({"n": n + 1}))?;
    Ok(n)
}
