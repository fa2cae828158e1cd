//! The shop's calls. They use the collections `shop-customers` and `shop-products`, and can be repeated.

use anyhow::{Context as _, Result, bail, ensure};
use borough_client::http_api::{CollectionOptions, IndexDefinition, IndexField};
use borough_client::{Client, Error};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};

const CUSTOMERS: &str = "shop-customers";
const PRODUCTS: &str = "shop-products";

#[derive(Serialize, Deserialize)]
struct Customer {
    email: String,
    balance: i64,
}

#[derive(Serialize, Deserialize)]
struct Product {
    id: String,
    price: i64,
    stock: i64,
}

pub async fn run(client: &Client) -> Result<()> {
    create_schema(client).await?;
    let customers = client.collection::<Customer>(CUSTOMERS);
    let products = client.collection::<Product>(PRODUCTS);

    customers.put("ada", &Customer { email: "ada@example.com".into(), balance: 100 }).await?;
    match customers.create(&Customer { email: "ADA@example.com".into(), balance: 0 }).await {
        Err(Error::Taken { field, .. }) => println!("second sign-up refused: the {field} is taken"),
        other => bail!("unexpected result: {other:?}"),
    }

    for (id, price) in [("pen", 2), ("mug", 12), ("lamp", 30)] {
        products.put(id, &Product { id: id.into(), price, stock: 1 }).await?;
    }
    let mut offers = products.query().range("price", 10..50).descending().stream();
    while let Some(product) = offers.try_next().await? {
        // The second attempt finds no stock, so it charges nothing.
        for _ in 0..2 {
            buy(client, "ada", &product).await?;
        }
    }

    let ada =
        customers.query().equals("email", "ada@example.com").first().await?.context("no such customer")?;
    ensure!(ada.balance == 100 - 30 - 12);
    println!(
        "{} left; {} products cost less than 20",
        ada.balance,
        products.query().range("price", ..20).count().await?
    );
    Ok(())
}

async fn create_schema(client: &Client) -> Result<()> {
    let admin = client.admin();
    for (collection, name, definition) in [
        (CUSTOMERS, "byEmail", IndexDefinition::new([IndexField::string("email").ignore_case()]).unique()),
        (PRODUCTS, "byPrice", IndexDefinition::new([IndexField::number("price")])),
    ] {
        admin.put_collection(collection, &CollectionOptions::default()).await?;
        admin.put_index(collection, name, &definition).await?;
        admin.wait_for_index(collection, name).await?;
    }
    Ok(())
}

async fn buy(client: &Client, customer: &str, product: &Product) -> Result<()> {
    let checkout = client
        .transact()
        .add((PRODUCTS, &product.id), "stock", -1)
        .at_least(0)
        .add((CUSTOMERS, customer), "balance", -product.price)
        .at_least(0);
    match checkout.commit().await {
        Ok(_) => println!("bought a {}", product.id),
        Err(Error::OutOfBounds { field, .. }) => println!("no {}: not enough {field}", product.id),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
