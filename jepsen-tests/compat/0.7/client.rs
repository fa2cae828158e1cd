//! A program for the client crate of release 0.7. It may change only by an upgrade step of the changelog.
use std::sync::Mutex;
use std::time::Duration;

use borough_client::http_api::{
    Aggregation, CollectionOptions, CollectionPatch, IndexDefinition, IndexField, OnDelete, ReadKey,
    Reference, ReferenceDefinition, SubscriptionOptions, WhenIdle,
};
use borough_client::{
    Client, Condition, Edit, Error, Expand, Job, Level, Outcome, ProblemKind, Search, Severity, Subscription,
};
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const POSTS: &str = "compat-posts";
const NOTES: &str = "compat-notes";
const JOBS: &str = "compat-jobs";
const FAILED: &str = "compat-failed";
const USERS: &str = "compat-users";
const ORGS: &str = "compat-orgs";
const TAGS: &str = "compat-tags";
const TICKETS: &str = "compat-tickets";
const INVOICES: &str = "compat-invoices";

#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Post {
    author: String,
    likes: i64,
    tags: Vec<String>,
}

fn post(author: &str, likes: i64, tag: &str) -> Post {
    Post { author: author.into(), likes, tags: vec![tag.into()] }
}

#[tokio::main]
async fn main() -> Result {
    let client = Client::builder()
        .router(std::env::var("BOROUGH_ROUTER")?)
        .deadline(Duration::from_secs(30))
        .build()?;
    let admin = client.admin();
    let sorted = CollectionOptions { sort_key: true, default_ttl: None, require_preconditions: false };
    for name in [POSTS, JOBS] {
        admin.put_collection(name, &CollectionOptions::default()).await?;
    }
    for name in [NOTES, FAILED] {
        admin.put_collection(name, &sorted).await?;
    }
    for (name, sort_key) in [(USERS, false), (ORGS, false), (TAGS, true), (TICKETS, true), (INVOICES, true)] {
        client.admin().put_collection(name, &CollectionOptions { sort_key, ..Default::default() }).await?;
    }
    queries(&client).await?;
    updates(&client).await?;
    quotas(&client).await?;
    jobs(&client).await?;
    tenants(&client).await?;
    define(&client).await?;
    expand(&client).await?;
    search(&client).await?;
    enforce(&client).await?;
    subscribe(&client).await?;
    health(&client).await?;
    println!("passes");
    Ok(())
}

async fn queries(client: &Client) -> Result {
    let by_author = [IndexField::string("author"), IndexField::number("likes").descending()];
    for (name, definition) in [
        ("byAuthor", IndexDefinition::new(by_author).global()),
        ("byTag", IndexDefinition::new([IndexField::string("tags").array()])),
    ] {
        client.admin().put_index(POSTS, name, &definition).await?;
        client.admin().wait_for_index(POSTS, name).await?;
    }
    let posts = client.collection::<Post>(POSTS);
    let batch = posts.batch_write().put("a", &post("ada", 1, "math")).put("b", &post("bob", 2, "math"));
    assert!(batch.put("c", &post("ada", 3, "art")).await?.iter().all(|written| written.is_ok()));

    let feed = || posts.search().one_of("author", ["ada", "bob"]).order_by_descending("likes");
    let page = feed().page_size(2).total_size().explain().page().await?;
    assert_eq!(page.items.iter().map(|doc| doc.id.as_str()).collect::<Vec<_>>(), ["c", "b"]);
    assert_eq!(page.total_size, Some(3));
    assert_eq!(page.plan.and_then(|plan| plan.index).as_deref(), Some("byAuthor"));
    let rest = feed().page_size(2).page_token(page.next.ok_or("no second page")?).page().await?;
    assert_eq!(rest.items[0].value, post("ada", 1, "math"));
    assert_eq!(feed().skip(1).first().await?.ok_or("no post")?.id, "b");

    let tagged = posts.search().contains("tags", "math").differs("author", "bob").fields::<Value>(["likes"]);
    let found: Vec<_> = tagged.stream().map_ok(|doc| doc.into_value()).try_collect().await?;
    assert_eq!(found, [json!({"likes": 1})]);
    let scanned = posts.search().filter("likes=2 OR likes=3").range("likes", 3..).scan().first().await?;
    assert_eq!(scanned.ok_or("no post")?.id, "c");

    let keys = [ReadKey::new(POSTS, "b").fields(["author"]), ReadKey::new(NOTES, "nobody").sort("1")];
    let read = client.batch_get::<Value>(keys).await?;
    assert!(matches!(&read[..], [Ok(Some(doc)), Ok(None)] if doc.value == json!({"author": "bob"})));
    Ok(())
}

async fn updates(client: &Client) -> Result {
    let posts = client.collection::<Post>(POSTS);
    let edit = || Edit::new().add("likes", 10).add_to_set("tags", ["rust"]).remove("tags", ["math"]);
    for _ in 0..2 {
        let updated = posts.update("a", edit()).idempotency_key("compat-like").await?;
        assert_eq!(updated.value, post("ada", 11, "rust"));
    }
    let refused = posts.update("a", edit().only_if(r#"author = "bob""#)).await;
    assert!(matches!(refused, Err(Error::PreconditionFailed { .. })));
    let upsert = Edit::new().merge(&json!({"author": "eve"})).append("tags", ["new"]);
    let created = posts.update("d", upsert.or_create(&json!({"likes": 0}))).await?;
    assert_eq!(created.value, post("eve", 0, "new"));

    let written = client
        .transact()
        .update((POSTS, "b"), Edit::new().add("likes", 1))
        .only_if("likes = 2")
        .returning()
        .patch((POSTS, "nobody"), &json!({"likes": 1}))
        .if_exists()
        .commit()
        .await?;
    assert_eq!(written[0].document::<Post>()?, Some(post("bob", 3, "math")));
    assert!(posts.get("nobody").await?.is_none());
    Ok(())
}

async fn quotas(client: &Client) -> Result {
    let (admin, notes) = (client.admin(), client.sorted::<Value>(NOTES));
    admin.set_max_bytes(NOTES, Some(1 << 20)).await?;
    assert_eq!(admin.set_max_partition_bytes(NOTES, Some(30)).await?.max_bytes, Some(1 << 20));
    let note = json!({"text": "hello"});
    notes.put("ann", "1", &note).await?;
    let refused = notes.put("ann", "2", &note).await.err().ok_or("the quota did not apply")?;
    assert!(matches!(refused, Error::QuotaExceeded(_)) && refused.outcome() == Outcome::NotApplied);
    let size = notes.partition_size("ann").await?;
    assert_eq!((size.bytes, size.max_bytes, notes.size().await?.bytes), (20, Some(30), 20));

    let mut patch = CollectionPatch::default();
    patch.max_partition_bytes = Some(None);
    assert_eq!(admin.patch_collection(NOTES, &patch).await?.max_partition_bytes, None);
    notes.put("ann", "2", &note).await?;
    let last = notes.search_partition("ann").order_by_descending("sort").first().await?;
    assert_eq!(last.ok_or("no note")?.sort.as_deref(), Some("2"));
    assert_eq!(notes.delete_all("ann").await?, 2);
    let step = client.partition("d").delete_all().step().await?;
    assert_eq!((step.deleted, step.done), (1, true));
    Ok(())
}

async fn jobs(client: &Client) -> Result {
    let admin = client.admin();
    let mut options = SubscriptionOptions::new(JOBS);
    options.not_before = Some(Some("runAt".into()));
    options.consumers = Some(Some(vec!["compat-worker".into()]));
    options.dead_letters = Some(FAILED.into());
    options.max_attempts = Some(2);
    let status = admin.put_subscription(JOBS, &options).await?;
    assert_eq!(
        (status.not_before, status.consumers),
        (options.not_before.flatten(), options.consumers.flatten())
    );
    let jobs = client.collection::<Value>(JOBS);
    jobs.put("later", &json!({"runAt": "2999-01-01T00:00:00Z"})).await?;
    jobs.put("due", &json!({"runAt": "2020-01-01T00:00:00Z"})).await?;

    let subscription = client.subscription(JOBS).lease(Duration::from_secs(600));
    for attempt in [1, 2] {
        let job = next(&subscription).await?;
        assert_eq!((job.id.as_str(), job.attempt), ("due", attempt));
        assert!(subscription.retry_after(&[job.ack_id], Duration::from_millis(10)).await?[0].is_ok());
    }
    // A pull moves a job that has used its attempts to the dead letters.
    while client.sorted::<Value>(FAILED).search_partition("due").first().await?.is_none() {
        assert!(subscription.pull(1, Duration::from_millis(100)).await?.is_empty());
    }
    assert_eq!(admin.redrive_subscription(JOBS).await?.queued, 1);

    let (attempts, done) = (Mutex::new(Vec::new()), tokio::sync::Notify::new());
    let handler = |job: Job| {
        attempts.lock().unwrap().push(job.attempt);
        let result = if job.attempt == 1 {
            job.retry_after(Duration::from_millis(10));
            Err("not yet")
        } else {
            done.notify_one();
            Ok(())
        };
        async move { result }
    };
    subscription.run_until(1, done.notified(), handler).await?;
    assert_eq!(*attempts.lock().unwrap(), [1, 2]);
    Ok(())
}

async fn next(subscription: &Subscription) -> Result<Job> {
    loop {
        if let Some(job) = subscription.pull(1, Duration::from_secs(5)).await?.pop() {
            return Ok(job);
        }
    }
}

async fn sort_keys(search: Search<Value>) -> Result<Vec<String>> {
    Ok(search.stream().map_ok(|doc| doc.sort.unwrap_or_default()).try_collect().await?)
}

fn conflict<T>(result: borough_client::Result<T>) -> Option<ProblemKind> {
    let error = result.err()?;
    assert!(matches!(error, Error::Conflict(_)) && error.outcome() == Outcome::NotApplied, "{error}");
    ProblemKind::of(error.problem()?)
}

async fn tenants(client: &Client) -> Result {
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
    assert_eq!(orgs.delete("acme").in_steps().await?.deleted, 3);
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

async fn health(client: &Client) -> Result {
    let admin = client.admin();
    let upgrade = admin.upgrade_cluster().await?;
    assert!(upgrade.format >= 7 && upgrade.format == upgrade.previous_format);
    assert_eq!(admin.describe_cluster().await?.base.nodes.len(), 3);
    // A busy machine can raise conditions, so only their order is certain.
    let conditions: Vec<Condition> = admin.conditions().await?;
    assert!(conditions.is_sorted_by_key(|condition| condition.severity != Severity::Error));
    let report = admin.findings().await?;
    assert_eq!(report.ok, report.findings.iter().all(|finding| finding.level != Level::Error));
    assert!(!admin.events().await?.items.is_empty());
    Ok(())
}
