//! What a lost cluster or another restore has given out is never taken for this cluster's own.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::Client;
use borough_proto::data::session::Session;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use serde_json::{Value, json};

use super::{Shell, one_node, printed};
use crate::events::subscriptions::{Queue, each};

const WRITES: usize = 30;
const PATH: &str = "/v1/users/a";

/// What one cluster has given out after the cut.
struct Given {
    etags: BTreeSet<String>,
    sessions: [String; 2],
    page: String,
    feed: String,
    leased: Vec<Value>,
}

fn direct(cluster: &Cluster) -> Result<Client> {
    Ok(Client::builder().direct(cluster.seeds()).deadline(Duration::from_secs(60)).build()?)
}

async fn use_cluster(cluster: &Cluster, writes: usize) -> Result<Given> {
    let (http, mut etags, mut session) = (&cluster.http(), BTreeSet::new(), String::new());
    let client = direct(cluster)?.session();
    for n in 0..writes {
        let written = http.put(PATH, &json!({"n": n})).expect(200).await?;
        etags.insert(written.etag()?);
        written.need("borough-session")?.clone_into(&mut session);
    }
    client.collection::<Value>("users").get("a").await?;
    let token = async |path: &str| {
        let page = http.get(path).expect(200).await?.json()?;
        page["nextPageToken"].as_str().map(str::to_owned).context("no token")
    };
    Ok(Given {
        etags,
        sessions: [session, client.token().context("no session")?],
        page: token("/v1/users?pageSize=1").await?,
        feed: token("/v1/tasks:watch").await?,
        leased: Queue::at(http, "tasks").take(1).await?,
    })
}

/// The cluster has given out `own`, and meets the callers of another.
async fn rejects(cluster: &Cluster, own: &Given, other: &Given) -> Result<()> {
    let http = &cluster.http();
    ensure!(own.etags.is_disjoint(&other.etags), "ETags repeat: {:?} and {:?}", own.etags, other.etags);
    let stale = Vec::from_iter(other.etags.iter().cloned()).join(", ");
    http.get(PATH).header("if-none-match", &stale).expect(200).await?;
    http.put(PATH, &json!({})).header("if-match", &stale).expect(412).await?;

    let current = http.document(PATH).await?.context("no document")?;
    let id = cluster.status().await?.cluster_id;
    for token in &other.sessions {
        ensure!(!Session::decode(token)?.may_be_of(&id), "{token} names no cluster");
        let read = http.get(PATH).header("borough-session", token).expect(200).await?;
        check_eq!(read.json()?, current);
        let resumed = direct(cluster)?.resume(token)?;
        resumed.collection::<Value>("users").get("a").await?.context("no document")?;
        for answered in [read.need("borough-session")?.to_owned(), resumed.token().context("no session")?] {
            ensure!(Session::decode(&answered)?.may_be_of(&id), "{answered} is still the other cluster's");
        }
    }

    // A page token is only a place among the keys, so it is refused or means the same place.
    let page = |token: &str| http.get(&format!("/v1/users?pageToken={token}")).send();
    let continued = page(&other.page).await?;
    if continued.status == 200 {
        check_eq!(continued.json()?, page(&own.page).await?.json()?);
    } else {
        ensure!(continued.status == 400 && continued.to_string().contains("bad-page-token"), "{continued}");
    }
    http.get(&format!("/v1/tasks:watch?pageToken={}", other.feed)).expect(410).await?;
    let acknowledge = json!({"subscription": "tasks", "ackIds": each(&other.leased, "/ackId")});
    http.post("/v1/tasks:acknowledge", &acknowledge).expect(400).await?;
    check_eq!(Queue::at(http, "tasks").backlog("events").await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etags_and_tokens_belong_to_one_cluster() -> Result<()> {
    let start = || Box::pin(one_node());
    let (mut lost, restored, promoted, recovered) = tokio::try_join!(start(), start(), start(), start())?;
    let (from, http) = (Shell::new(&lost, "backups"), &lost.http());
    let etag = http.put(PATH, &json!({})).expect(201).await?.etag()?;
    http.put("/v1/users/b", &json!({})).expect(201).await?;
    Queue::new(http, "tasks", json!({})).await?.add("a", 1).await?;
    from.ok("backup run --to @").await?;
    let (salvaged, node) = (Shell::new(&lost, "recovered"), &mut lost.nodes[0]);
    node.kill()?;
    salvaged.ok(&format!("recover --to @ --data-dir {}", node.data_dir.display())).await?;
    node.launch().await?;
    lost.wait_whole(HEAL_LIMIT).await?;

    Shell::new(&restored, &from.backup).ok("restore --from @").await?;
    Shell::new(&recovered, &salvaged.backup).ok("restore --from @").await?;
    let standby = Shell::new(&promoted, &from.backup);
    let line = standby.words("standby run --from @");
    let worker = Process::start("standby", promoted.dir(), &line, &standby.env)?;
    printed(&worker, "installed backup 1 ", 1).await?;
    standby.ok("standby promote --from @").await?;

    // The lost cluster's log is the longest, so the others cannot satisfy its sessions by chance.
    let (clusters, mut given) = ([&restored, &promoted, &recovered], Vec::new());
    let history = Box::pin(use_cluster(&lost, 3 * WRITES)).await?;
    for cluster in clusters {
        check_eq!(cluster.http().get(PATH).expect(200).await?.etag()?, etag);
        given.push(Box::pin(use_cluster(cluster, WRITES)).await?);
    }
    for (number, cluster) in clusters.into_iter().enumerate() {
        for other in [&history, &given[(number + 1) % given.len()]] {
            Box::pin(rejects(cluster, &given[number], other))
                .await
                .with_context(|| format!("cluster {number}"))?;
        }
    }
    Ok(())
}
