//! `borough cluster check`: verifies that the replicas of each shard hold the same data.
//!
//! Hashes are comparable only at the same applied index. Every shard is hashed as it stands. If that is inconclusive,
//! as under writes, it is hashed again at a marker in its log. Shards that still could not be compared are then retried in
//! turn until one shared deadline. Their replicas may be replaced meanwhile, so those are looked up again.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use borough_client::Admin;
use borough_launch::plain_http::Http;
use borough_proto::cluster::replicas::{ContentHash, ReplicaList, Role};
use borough_proto::rest::http_api::{ClusterStatus, NodeStatus};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::cli::CheckArgs;
use crate::commands::client;
use crate::exit::print;
use crate::terminal::{self, new_table};

mod indexes;

/// For a node to tell where its replicas stand.
const LIST_LIMIT: Duration = Duration::from_secs(5);
/// For a node to read one whole replica, which allows 16 GiB at 5 MB/s. Probes notice a dead node much sooner.
const HASH_LIMIT: Duration = Duration::from_secs(3600);
/// Between two questions about a replica that stood elsewhere than its peers, or a node that was busy.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// Interval between liveness probes while a node is hashing, and between searches for replicas that have moved.
const PROBE_EVERY: Duration = Duration::from_secs(1);

const REACH_ADMIN_PORTS: &str = "this command must reach the admin port of every node; start stopped nodes, \
    check admin-listen, or run it where those addresses are reachable, such as in a router's container";

/// The voters of each shard; `None` is the catalog.
type Shards = BTreeMap<Option<u32>, Vec<Replica>>;

/// A replica that is to be compared.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Replica {
    node: u64,
    id: u64,
    admin: String,
}

/// What was found of a shard (`None`: the catalog).
#[derive(Debug)]
struct Found {
    shard: Option<u32>,
    verdict: Verdict,
    /// The last hash of each node that told one.
    hashes: BTreeMap<u64, ContentHash>,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Same,
    Different,
    /// There is only one voter.
    Alone,
    /// And why.
    NotCompared(String),
}

/// Compares all replicas and prints what was found.
///
/// # Errors
/// When replicas differ, or some could not be compared.
pub async fn check(args: CheckArgs) -> Result<()> {
    if args.indexes {
        return indexes::check(&args).await;
    }
    let (found, silent) = survey(&args).await?;
    print(&table(&found))?;
    conclude(&found, &silent)
}

/// Returns the verdict for each shard, and the errors of nodes that could not be checked.
async fn survey(args: &CheckArgs) -> Result<(Vec<Found>, Vec<String>)> {
    let router = client(&args.target)?.admin();
    let status = router.status().await?;
    let http = Http::new();
    let (shards, silent) = replicas(&http, &status).await?;
    let mut hasher = Hasher { router, http, unresponsive: BTreeMap::new() };
    let mut found = Vec::new();
    for (&shard, replicas) in &shards {
        found.push(hasher.compare(shard, replicas).await);
    }
    // At the deadline, each shard keeps its last verdict.
    let _expired = timeout(Duration::from_secs(args.wait_seconds), hasher.retry(shards, &mut found)).await;
    Ok((found, silent))
}

impl Found {
    fn is_pending(&self) -> bool {
        matches!(self.verdict, Verdict::NotCompared(_))
    }
}

/// The voters of each shard, and what was said of nodes that did not answer.
async fn replicas(http: &Http, status: &ClusterStatus) -> Result<(Shards, Vec<String>)> {
    let nodes = status.nodes.iter().filter(|node| node.state != "removed");
    let asked = join_all(nodes.map(|node| async move { (node.id, list(http, node).await) })).await;
    // Shards that no node told of must not pass for checked.
    let mut shards: BTreeMap<_, Vec<Replica>> =
        status.shards.iter().map(|shard| (Some(shard.id), Vec::new())).collect();
    let mut silent = Vec::new();
    for (node, answer) in asked {
        match answer {
            Ok((admin, list)) => {
                let voters = list.replicas.iter().filter(|replica| replica.role == Role::Voter);
                for replica in voters {
                    let replica_of = Replica { node, id: replica.replica, admin: admin.clone() };
                    shards.entry(replica.shard).or_default().push(replica_of);
                }
            }
            Err(error) => silent.push(format!("node {node}: {error:#}")),
        }
    }
    ensure!(!shards.is_empty(), "no node reported any replicas: {}", silent.join("; "));
    Ok((shards, silent))
}

async fn list(http: &Http, node: &NodeStatus) -> Result<(String, ReplicaList)> {
    let admin = admin_address(node)?;
    let list = ask(http, &admin, "", LIST_LIMIT)
        .await
        .with_context(|| format!("cannot reach its admin port {admin}"))?;
    // Nodes on different machines may all report the same loopback address.
    ensure!(list.node == node.id, "{admin} leads to node {}; check admin-listen", list.node);
    Ok((admin, list))
}

/// Where a node's admin pages are: a node that listens on all addresses is reached at the one it advertises.
fn admin_address(node: &NodeStatus) -> Result<String> {
    let (host, port) = node.admin_addr.rsplit_once(':').context("its admin address is not known")?;
    if !matches!(host, "0.0.0.0" | "[::]") {
        return Ok(node.admin_addr.clone());
    }
    let (host, _) =
        node.addr.rsplit_once(':').with_context(|| format!("{} is not a valid address", node.addr))?;
    Ok(format!("{host}:{port}"))
}

async fn ask(http: &Http, admin: &str, query: &str, limit: Duration) -> Result<ReplicaList> {
    let body = http.get(&format!("http://{admin}/debug/replicas{query}"), limit).await?;
    serde_json::from_slice(&body).with_context(|| format!("{admin} is not a node's admin address"))
}

/// Returns once the node stops responding. Reading a large replica takes minutes, so this tells slow from hung.
async fn unresponsive(http: &Http, admin: &str) -> Unresponsive {
    loop {
        sleep(PROBE_EVERY).await;
        if let Err(error) = ask(http, admin, "", LIST_LIMIT).await {
            return Unresponsive(format!("{error:#}"));
        }
    }
}

/// Collects hashes from the nodes.
struct Hasher {
    router: Admin,
    http: Http,
    /// Nodes that stopped responding, with the error. They are skipped for the rest of a pass.
    unresponsive: BTreeMap<u64, Unresponsive>,
}

#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
struct Unresponsive(String);

impl Hasher {
    /// Repeats inconclusive comparisons until none is left.
    async fn retry(&mut self, mut shards: Shards, found: &mut Vec<Found>) {
        let mut followed: Option<Instant> = None;
        while found
            .iter()
            .any(|one| one.is_pending() && shards.get(&one.shard).is_some_and(|all| !all.is_empty()))
        {
            sleep(ASK_AGAIN).await;
            if followed.is_none_or(|at| at.elapsed() >= PROBE_EVERY) {
                // A failure is ignored, because the known replicas may be enough even while there is no meta leader.
                let _failed = Box::pin(self.follow(&mut shards, found)).await;
                followed = Some(Instant::now());
            }
            self.unresponsive.clear();
            for one in found.iter_mut().filter(|one| one.is_pending()) {
                *one = self.compare(one.shard, shards.get(&one.shard).map_or(&[], Vec::as_slice)).await;
            }
        }
    }

    /// Looks up the present voters of the shards that are not compared yet, and replaces a shard that was split or
    /// merged with its successors. A replica is dropped only once it has a replacement, so that losing one does not
    /// make the check easier to pass.
    async fn follow(&self, shards: &mut Shards, found: &mut Vec<Found>) -> Result<()> {
        let status = timeout(LIST_LIMIT, self.router.status()).await??;
        let (now, silent) = replicas(&self.http, &status).await?;
        let factor = status.replication_factor as usize;
        let is_whole =
            |new: &[Replica], had: usize| new.len() >= had || (silent.is_empty() && new.len() >= factor);
        let mut replaced_voters = None;
        for one in found.iter().filter(|one| one.is_pending()) {
            let Some(voters) = shards.get_mut(&one.shard) else { continue };
            match now.get(&one.shard) {
                Some(new) if is_whole(new, voters.len()) => voters.clone_from(new),
                None if one.shard.is_some() => replaced_voters = replaced_voters.max(Some(voters.len())),
                _ => {}
            }
        }
        let new: Shards = now.clone().into_iter().filter(|(shard, _)| !shards.contains_key(shard)).collect();
        if replaced_voters.is_some_and(|had| !new.is_empty() && new.values().all(|new| is_whole(new, had))) {
            found.retain(|one| !one.is_pending() || one.shard.is_none() || now.contains_key(&one.shard));
            found.extend(new.keys().map(|&shard| Found {
                shard,
                verdict: Verdict::NotCompared("it was made during the check".to_owned()),
                hashes: BTreeMap::new(),
            }));
            shards.extend(new);
        }
        Ok(())
    }

    async fn compare(&mut self, shard: Option<u32>, replicas: &[Replica]) -> Found {
        let mut hashes = BTreeMap::new();
        let verdict = match replicas {
            [] => Verdict::NotCompared("no node with a replica was reached".to_owned()),
            [_] => Verdict::Alone,
            [..] => {
                let mut verdict = judge(self.hashes(replicas, "hash=true").await, &mut hashes);
                if matches!(verdict, Verdict::NotCompared(_))
                    && replicas.iter().all(|replica| !self.unresponsive.contains_key(&replica.node))
                    && let Some(index) = self.mark(replicas).await
                {
                    verdict = judge(self.hashes(replicas, &format!("marker={index}")).await, &mut hashes);
                }
                verdict
            }
        };
        Found { shard, verdict, hashes }
    }

    /// Has the leader append a marker, and returns its index. That needs `admin`, a quorum and disk space.
    async fn mark(&self, replicas: &[Replica]) -> Option<u64> {
        timeout(LIST_LIMIT, Box::pin(self.router.mark(replicas.first()?.id))).await.ok()?.ok()
    }

    /// The answer of each replica's node to the query `which`.
    async fn hashes(&mut self, replicas: &[Replica], which: &str) -> Vec<(u64, Result<ContentHash>)> {
        let answers = join_all(replicas.iter().map(|replica| self.hash(replica, which))).await;
        let answers: Vec<_> = replicas.iter().map(|replica| replica.node).zip(answers).collect();
        self.unresponsive.extend(answers.iter().filter_map(|(node, answer)| {
            Some((*node, answer.as_ref().err()?.downcast_ref::<Unresponsive>()?.clone()))
        }));
        answers
    }

    async fn hash(&self, replica: &Replica, which: &str) -> Result<ContentHash> {
        let Replica { node, id, admin } = replica;
        if let Some(error) = self.unresponsive.get(node) {
            return Err(error.clone().into());
        }
        let query = format!("?{which}&replica={id}");
        let list = tokio::select! {
            list = ask(&self.http, admin, &query, HASH_LIMIT) => list?,
            error = unresponsive(&self.http, admin) => return Err(error.into()),
        };
        let content = list.replicas.into_iter().find_map(|found| found.content);
        content.with_context(|| format!("{admin} returned no hash for replica {id}"))
    }
}

fn judge(answers: Vec<(u64, Result<ContentHash>)>, hashes: &mut BTreeMap<u64, ContentHash>) -> Verdict {
    hashes.clear();
    let mut failures = Vec::new();
    for (node, answer) in answers {
        match answer {
            Ok(hash) => {
                hashes.insert(node, hash);
            }
            Err(error) => failures.push(format!("node {node}: {error:#}")),
        }
    }
    // Those at one index are compared whatever the others do: a difference is one.
    let mut by_index: BTreeMap<u64, Vec<&ContentHash>> = BTreeMap::new();
    for hash in hashes.values() {
        by_index.entry(hash.applied_index).or_default().push(hash);
    }
    let differ =
        |same_index: &Vec<&ContentHash>| same_index.iter().any(|hash| Some(hash) != same_index.first());
    if by_index.values().any(differ) {
        return Verdict::Different;
    }
    if !failures.is_empty() {
        return Verdict::NotCompared(failures.join("; "));
    }
    match by_index.keys().collect::<Vec<_>>().as_slice() {
        [_] => Verdict::Same,
        indexes => Verdict::NotCompared(format!("they stand at {indexes:?}: it is being written")),
    }
}

fn name(shard: Option<u32>) -> String {
    shard.map_or_else(|| "catalog".to_owned(), |shard| shard.to_string())
}

/// Nodes by what they hold, such as `1 2: 3f…` and `3: 90…`.
fn told(hashes: &BTreeMap<u64, ContentHash>) -> Vec<(String, &ContentHash)> {
    let mut by_content: Vec<(Vec<u64>, &ContentHash)> = Vec::new();
    for (&node, hash) in hashes {
        match by_content.iter_mut().find(|(_, held)| *held == hash) {
            Some((nodes, _)) => nodes.push(node),
            None => by_content.push((vec![node], hash)),
        }
    }
    let names = |nodes: Vec<u64>| nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
    by_content.into_iter().map(|(nodes, hash)| (names(nodes), hash)).collect()
}

fn table(found: &[Found]) -> String {
    let window = terminal::size();
    let mut table = new_table(&["shard", "nodes", "index", "records", "hash", "found"], 2..4);
    for one in found {
        let verdict = match &one.verdict {
            Verdict::Same => "the same".to_owned(),
            Verdict::Different => "DIFFERENT".to_owned(),
            Verdict::Alone => "one replica alone".to_owned(),
            Verdict::NotCompared(reason) => format!("not compared: {reason}"),
        };
        let rows = told(&one.hashes);
        if rows.is_empty() {
            table.add_row(vec![
                name(one.shard),
                String::new(),
                String::new(),
                String::new(),
                String::new(),
                verdict.clone(),
            ]);
        }
        for (nodes, hash) in rows {
            let index = format!("{}.{}", hash.applied_term, hash.applied_index);
            let records = hash.records.to_string();
            let digits = if window.is_some() { format!("{:.12}", hash.hash) } else { hash.hash.clone() };
            table.add_row(vec![name(one.shard), nodes, index, records, digits, verdict.clone()]);
        }
    }
    match window {
        Some(size) => terminal::fit(table, size.columns),
        None => format!("{table}\n"),
    }
}

/// Fails unless everything was found the same.
fn conclude(found: &[Found], silent: &[String]) -> Result<()> {
    let of = |wanted: fn(&Verdict) -> bool| {
        found.iter().filter(|one| wanted(&one.verdict)).map(|one| name(one.shard)).collect::<Vec<_>>()
    };
    let different = of(|verdict| *verdict == Verdict::Different);
    if !different.is_empty() {
        bail!("replicas differ in shards: {}", different.join(", "));
    }
    let unknown = of(|verdict| matches!(verdict, Verdict::NotCompared(_)));
    let mut problems = Vec::new();
    if !unknown.is_empty() {
        problems.push(format!("shards not compared: {}", unknown.join(", ")));
    }
    if !silent.is_empty() {
        problems.push(format!("nodes not checked: {}\nhint: {REACH_ADMIN_PORTS}", silent.join("; ")));
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests;
