//! A program written against the client crate of release 0.6. It must work unchanged with every later release.
use std::time::Duration;

use borough_client::http_api::{
    Aggregation, CollectionOptions, IndexDefinition, IndexField, OnDelete, Reference, ReferenceDefinition,
    SubscriptionOptions, WhenIdle,
};
use borough_client::{Client, Error, Expand, Outcome, ProblemKind, Search};
use futures::TryStreamExt as _;
use serde::Deserialize;
use serde_json::{Value, json};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const USERS: &str = "compat-users";
const ORGS: &str = "compat-orgs";
const TAGS: &str = "compat-tags";
const TICKETS: &str = "compat-tickets";
const INVOICES: &str = "compat-invoices";

#[derive(Deserialize)]
struct Named {
    name: String,
}

#[tokio::main]
async fn main() -> Result {
    let client = Client::builder()
        .router(std::env::var("BOROUGH_ROUTER")?)
        .deadline(Duration::from_secs(30))
        .build()?;
    for (name, sort_key) in [(USERS, false), (ORGS, false), (TAGS, true), (TICKETS, true), (INVOICES, true)] {
        client.admin().put_collection(name, &CollectionOptions { sort_key, ..Default::default() }).await?;
    }
    write(&client).await?;
    define(&client).await?;
    expand(&client).await?;
    search(&client).await?;
    enforce(&client).await?;
    subscribe(&client).await?;
    println!("passes");
    Ok(())
}

async fn sort_keys(search: Search<Value>) -> Result<Vec<String>> {
    Ok(search.stream().map_ok(|doc| doc.sort.unwrap_or_default()).try_collect().await?)
}

fn conflict<T>(result: borough_client::Result<T>) -> Option<ProblemKind> {
    let error = result.err()?;
    assert!(matches!(error, Error::Conflict(_)) && error.outcome() == Outcome::NotApplied, "{error}");
    ProblemKind::of(error.problem()?)
}

async fn write(client: &Client) -> Result {
    client.collection::<Value>(USERS).put("ada", &json!({"name": "Ada", "age": 36})).await?;
    client.collection::<Value>(ORGS).put("acme", &json!({"name": "Acme"})).await?;
    for tag in ["bug", "ui"] {
        client.sorted::<Value>(TAGS).put("acme", tag, &json!({"name": tag})).await?;
    }
    let tickets = client.sorted::<Value>(TICKETS);
    let first =
        json!({"subject": "Slow page", "body": "after the cafe login", "author": "bob", "tags": ["bug"]});
    tickets.put("acme", "1", &first).await?;
    tickets
        .put("acme", "2", &json!({"subject": "Café login", "author": "ada", "tags": ["ui", "bug"]}))
        .await?;
    client.sorted::<Value>(INVOICES).put("acme", "a", &json!({"ticket": "1"})).await?;
    Ok(())
}

async fn define(client: &Client) -> Result {
    let admin = client.admin();
    for (collection, name, definition) in [
        (TICKETS, "org", ReferenceDefinition::new("id", ORGS).on_delete(OnDelete::Cascade)),
        (TICKETS, "tags", ReferenceDefinition::new("tags", TAGS).on_delete(OnDelete::Unset)),
        (TICKETS, "author", ReferenceDefinition::new("author", USERS)),
        (INVOICES, "ticket", ReferenceDefinition::new("ticket", TICKETS).on_delete(OnDelete::Restrict)),
    ] {
        assert_eq!(admin.create_reference(collection, name, &definition).await?.definition(), definition);
        admin.wait_for_reference(collection, name).await?;
    }
    let references: Vec<Reference> = admin.references(TICKETS).await?;
    let states: Vec<_> = references.iter().map(|it| (it.name.as_str(), it.state.as_str())).collect();
    assert_eq!(states, [("org", "enforced"), ("tags", "enforced"), ("author", "declared")]);
    assert!(!admin.reference(INVOICES, "ticket").await?.is_checking());

    let text = IndexDefinition::new([IndexField::words("subject"), IndexField::words("body")]);
    admin.put_index(TICKETS, "text", &text).await?;
    admin.wait_for_index(TICKETS, "text").await?;
    Ok(())
}

async fn expand(client: &Client) -> Result {
    let tickets = client.sorted::<Value>(TICKETS);
    let get = tickets.get("acme", "2").expand("author", Expand::only(["name"])).expand("tags", Expand::all());
    let ticket = get.await?.ok_or("no ticket")?;
    assert_eq!(ticket.expanded::<Value>("author")?, Some(json!({"name": "Ada"})));
    let tags = ticket.expanded::<Vec<Option<Named>>>("tags")?.ok_or("no tags")?;
    assert_eq!(tags.into_iter().flatten().map(|tag| tag.name).collect::<Vec<_>>(), ["ui", "bug"]);
    assert!(matches!(ticket.expanded::<Named>("org"), Err(Error::Invalid(_))));

    let page =
        tickets.search_partition("acme").sort_keys("1".."2").expand("author", Expand::all()).page().await?;
    assert!(page.items.len() == 1 && page.items[0].expanded::<Named>("author")?.is_none());
    assert_eq!(page.items[0].expanded_json(), Some(r#"{"author":null}"#));
    Ok(())
}

async fn search(client: &Client) -> Result {
    let tickets = client.sorted::<Value>(TICKETS);
    let matching = |text: &str| tickets.search().matches(["subject", "body"], text);
    assert_eq!(sort_keys(matching("cafe log").order_by_descending("MATCH")).await?, ["2", "1"]);
    let page = matching("SLOW").explain().page().await?;
    assert_eq!(page.items.len(), 1);
    assert_eq!(page.plan.ok_or("no plan")?.index.as_deref(), Some("text"));

    let groups =
        tickets.search_partition("acme").aggregate(&[".tags[]"], &[("n", Aggregation::count())]).await?;
    let counts: Vec<_> = groups.iter().map(|it| (it.group[".tags[]"].get(), it.values["n"].get())).collect();
    assert_eq!(counts, [(r#""bug""#, "2"), (r#""ui""#, "1")]);
    Ok(())
}

async fn enforce(client: &Client) -> Result {
    let (orgs, tickets) = (client.collection::<Value>(ORGS), client.sorted::<Value>(TICKETS));
    let orphan = tickets.put("acme", "3", &json!({"tags": ["gone"]})).await;
    assert_eq!(conflict(orphan), Some(ProblemKind::MISSING_REFERENCE));
    assert_eq!(conflict(orgs.delete("acme").await), Some(ProblemKind::STILL_REFERENCED));

    client.sorted::<Value>(TAGS).delete("acme", "bug").await?;
    assert_eq!(tickets.get("acme", "2").await?.ok_or("no ticket")?.value["tags"], json!(["ui"]));

    assert!(client.admin().delete_reference(INVOICES, "ticket").await?);
    orgs.delete("acme").await?;
    assert!(sort_keys(tickets.search_partition("acme")).await?.is_empty());
    Ok(())
}

async fn subscribe(client: &Client) -> Result {
    let mut options = SubscriptionOptions::new(TICKETS);
    options.when_idle = Some(Some(WhenIdle::Keep));
    let status = client.admin().put_subscription("compat-audit", &options).await?;
    assert_eq!(status.when_idle, Some(WhenIdle::Keep));
    Ok(())
}
