//! Deleting one document with a cascade that exceeds a step.

use anyhow::{Context as _, Result, ensure};
use borough_client::http_api::{OnDelete, ReferenceDefinition};
use borough_client::{Client, Error};
use jepsen_tests::check_eq;
use serde_json::{Value, json};

pub async fn run(client: &Client, way: &str) -> Result<()> {
    let (name, admin) = (&format!("stepwise-{way}"), client.admin());
    admin.put_collection(name, &serde_json::from_value(json!({"sortKey": true}))?).await?;
    let index = json!({"fields": [{"field": "name"}], "unique": true, "where": "tag = null"});
    admin.put_index(name, "untagged", &serde_json::from_value(index)?).await?;
    let fields = [("parent", OnDelete::Cascade), ("pin", OnDelete::Restrict), ("tag", OnDelete::Unset)];
    for (field, action) in fields {
        admin.create_reference(name, field, &ReferenceDefinition::new(field, name).on_delete(action)).await?;
    }
    for (field, _) in fields {
        admin.wait_for_reference(name, field).await?;
    }
    admin.wait_for_index(name, "untagged").await?;
    let items = client.sorted::<Value>(name);
    let etag = items.put("p", "root", &json!({})).await?.etag;
    for hundred in 0..11 {
        let mut batch = items.batch_write();
        for number in 0..100 {
            batch = batch.put(("p", format!("{hundred}-{number}").as_str()), &json!({"parent": "root"}));
        }
        batch.await?;
    }
    let delete = || items.delete("p", "root");
    let plain = delete().await.err().context("too large")?;
    ensure!(plain.to_string().contains(":deleteInSteps"), "{plain}");

    let other = items.put("p", "pinned", &json!({"pin": "9-99"})).await?.etag;
    let outdated = delete().if_match(other).in_steps().await;
    ensure!(matches!(outdated, Err(Error::PreconditionFailed { .. })), "{outdated:?}");
    let early = delete().in_steps().await.err().context("restricted")?;
    ensure!(matches!(early, Error::Conflict(_)) && early.to_string().contains("/p/pinned"), "{early}");

    // The unset would give `tagged` the unique name of `pinned`.
    items.put("p", "pinned", &json!({"name": "a"})).await?;
    items.put("p", "tagged", &json!({"name": "a", "tag": "root"})).await?;
    let late = delete().if_match(etag).in_steps().await.err().context("taken")?;
    ensure!(matches!(late, Error::PartlyDeleted { deleted: 1000, unset: 0, .. }), "{late:?}");
    ensure!(late.problem().is_some_and(|problem| problem.detail.contains("/p/tagged")), "{late:?}");

    items.put("p", "pinned", &json!({})).await?;
    for (key, expected) in [("first", (101, 1)), ("first", (101, 1)), ("second", (0, 0))] {
        let total = delete().in_steps().idempotency_key(key).await?;
        check_eq!((total.deleted, total.unset), expected);
    }
    check_eq!(items.delete_all("p").await?, 2);
    Ok(())
}
