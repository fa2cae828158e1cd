//! Queues three emails. One is sent at once, one on its second attempt, and one ends as a dead letter.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::http_api::{CollectionOptions, SubscriptionOptions};
use borough_client::{Client, Job};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Email {
    to: String,
}

pub async fn run(client: &Client) -> Result<()> {
    let admin = client.admin();
    // An event carries its document, so the documents themselves can expire.
    admin
        .put_collection(
            "emails",
            &CollectionOptions { default_ttl: Some("3600s".into()), ..Default::default() },
        )
        .await?;
    admin.put_collection("emails-dead", &CollectionOptions { sort_key: true, ..Default::default() }).await?;
    let mut options = SubscriptionOptions::new("emails");
    options.types = vec!["created".into()];
    options.max_attempts = Some(3);
    options.dead_letters = Some("emails-dead".into());
    admin.put_subscription("sender", &options).await?;

    for to in ["sales@example.com", "busy@example.com", "not an address"] {
        client.collection::<Email>("emails").create(&Email { to: to.into() }).await?;
    }

    // A real worker calls `run`, or stops on a signal. Any number of them can share the subscription.
    let drained = async {
        while admin
            .subscription("sender")
            .await
            .is_ok_and(|status| status.backlog.is_some_and(|left| left.events > 0))
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    client.subscription("sender").run_until(50, drained, send).await?;
    println!("done; `borough list emails-dead` shows what failed");
    Ok(())
}

async fn send(job: Job) -> Result<()> {
    let Email { to } = job.document()?.context("the event has no document")?;
    println!("attempt {}: {to}", job.attempt);
    ensure!(to.contains('@'), "invalid address");
    ensure!(!to.starts_with("busy") || job.attempt > 1, "the mailbox is busy");
    Ok(())
}
