//! Generated values come back from every kind of read as they were written, and no write changes one silently.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_client::http_api::CollectionOptions;
use borough_client::{Client, Edit, Error, Json};
use futures::TryStreamExt as _;
use jepsen_tests::check_eq;
use proptest::collection::vec;
use proptest::num::f64::{NEGATIVE, NORMAL, POSITIVE};
use proptest::prelude::{Strategy, any};
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Model {
    text: String,
    wide: (i128, u64),
    bytes: Vec<u8>,
    floats: Vec<f64>,
}

fn models() -> Result<Vec<Model>> {
    let floats = vec(POSITIVE | NEGATIVE | NORMAL, 0..16);
    let model = (any::<String>(), any::<(i128, u64)>(), vec(any::<u8>(), 0..16), floats)
        .prop_map(|(text, wide, bytes, floats)| Model { text, wide, bytes, floats });
    let tree = vec(model, 10..11).new_tree(&mut TestRunner::deterministic());
    Ok(tree.map_err(|reason| anyhow!("{reason}"))?.current())
}

pub async fn run(client: &Client, way: &str) -> Result<()> {
    let name = format!("values-{way}");
    client.admin().put_collection(&name, &CollectionOptions { sort_key: true, ..Default::default() }).await?;
    Box::pin(round_trips(client, &name)).await?;
    Box::pin(refusals(client, &name)).await?;
    Box::pin(moves(client, &name)).await
}

async fn round_trips(client: &Client, name: &str) -> Result<()> {
    let (items, models) = (client.sorted::<Model>(name), models()?);
    for (number, model) in models.iter().enumerate() {
        let sort = number.to_string();
        items.put("a", &sort, model).await?;
        let read = items.get("a", &sort).await?.context("no item")?;
        check_eq!(&read.value, model);
        let edit = Edit::new().add("visits", 1).merge(&json!({"seen": true}));
        let updated = items.update("a", &sort, edit).await?;
        check_eq!(&updated.value, model);
    }
    let listed: Vec<Model> = items.partition("a").try_collect().await?;
    check_eq!(listed, models);
    Ok(())
}

async fn refusals(client: &Client, name: &str) -> Result<()> {
    let items = client.sorted::<BTreeMap<String, f64>>(name);
    let nan = BTreeMap::from([("price".to_owned(), f64::NAN)]);
    let errors = [
        items.put("b", "1", &nan).await.err(),
        items.patch("b", "1", &nan).await.err(),
        items.update("b", "1", Edit::new().merge(&nan)).await.err(),
        items.batch_write().put(("b", "1"), &nan).await.err(),
    ];
    for error in errors {
        let names_it =
            matches!(&error, Some(Error::Encode { source, .. }) if source.to_string().starts_with("price: "));
        ensure!(names_it, "{error:?}");
    }
    Ok(())
}

async fn moves(client: &Client, name: &str) -> Result<()> {
    let items = client.sorted::<Json>(name);
    let body: Json = serde_json::from_str(r#"{"price":1.50}"#)?;
    items.put("ada", "1", &body).await?;
    let stored = items.get("ada", "1").stored().await?.context("no item")?;
    check_eq!(stored.value.get(), body.get());
    items.put("bob", "2", &stored.value).await?;
    let moved = items.get("bob", "2").await?.context("no item")?;
    check_eq!(moved.value.get(), r#"{"id":"bob","sort":"2","price":1.50}"#);
    Ok(())
}
