//! Securing a running cluster and replacing its certificates and CA, as the guide describes, without a failed write.

use std::cell::{Cell, RefCell};
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::Client;
use borough_net::tls::{Role, TLS_REQUIRED};
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::wire;
use borough_proto::wire::cluster_client::ClusterClient;
use futures::future::try_join_all;
use jepsen_tests::cluster::{Cluster, Member, Options};
use jepsen_tests::fault::breakpoint::HeldStart;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::certificates::channel;
use super::{LIMIT, Shell, cluster_tls, logged, process, rest_tls, words};

/// Writers that each check that their previous write is still there. Any error ends the test.
struct Load {
    client: RefCell<Client>,
    writes: [Cell<u64>; 8],
}

impl Load {
    async fn write(&self, writer: usize, count: &Cell<u64>) -> Result<()> {
        let id = writer.to_string();
        let mut last = None;
        loop {
            let users = self.client.borrow().collection::<Value>("users");
            let found = users.get(&id).await?.and_then(|document| document.value.get("n")?.as_u64());
            ensure!(found == last, "writer {id} read {found:?} after writing {last:?}");
            last = Some(count.get());
            users.put(&id, &json!({"n": last})).await?;
            count.set(count.get() + 1);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until every writer has started and finished another write.
    async fn progress(&self) -> Result<()> {
        let before = self.writes.clone();
        until(LIMIT, "more writes", || async {
            ensure!(self.writes.iter().zip(&before).all(|(now, before)| now.get() > before.get() + 1));
            Ok(())
        })
        .await
    }

    async fn switch_to(&self, client: Client) -> Result<()> {
        self.client.replace(client);
        self.progress().await
    }

    async fn restart(&self, member: &mut Member, flags: &str) -> Result<()> {
        ensure!(member.terminate().await?.success(), "{} did not stop cleanly", member.name());
        member.args = words(flags);
        member.launch().await?;
        if !member.admin.is_empty() {
            let admin = Http::new(&format!("http://{}", member.admin))?;
            until(LIMIT, "readiness", || admin.get("/readyz").expect(200)).await?;
        }
        self.progress().await
    }
}

#[tokio::test]
async fn tls_is_enabled_and_certificates_and_ca_are_replaced_without_a_failed_write() -> Result<()> {
    let mut cluster = Cluster::start(Options { shards: 4, routers: 2, ..Options::failover() }).await?;
    let [live, old, new] = ["live", "old", "new"].map(|name| cluster.dir().join(name));
    let shell = Shell::with_certificates(&old).await?;
    Shell::with_certificates(&new).await?;
    fs::create_dir(&live)?;
    install(&old, &live, &["ca.crt", "node.crt", "node.key", "router.crt", "router.key"])?;
    let both = cluster.dir().join("ca.crt");
    fs::write(&both, [fs::read(old.join("ca.crt"))?, fs::read(new.join("ca.crt"))?].concat())?;
    let token = Shell::of(&cluster.router).ok("token create ops --right read,write,admin").await?;
    let builder = Client::builder().bearer_token(&token).ca_file(&both).deadline(DEADLINE_MAX);
    let load =
        Load { client: builder.clone().routers(cluster.bases()).build()?.into(), writes: Default::default() };
    let https: Vec<_> = cluster.routers().map(|router| format!("https://{}", router.addr)).collect();
    let shell = shell.with("BOROUGH_TOKEN", &token).with("BOROUGH_ROUTER", &https[0]);

    let steps = async {
        let router_flags =
            |more: &str| format!("{} --set=drain-delay=0s {more}", cluster_tls(&live, "router"));
        for mode in ["--set=cluster-tls.mode=prefer", "--set=cluster-tls.mode=require"] {
            for router in cluster.routers_mut() {
                load.restart(router, &router_flags(mode)).await?;
            }
            for node in &mut cluster.nodes {
                load.restart(node, &format!("{} {mode}", cluster_tls(&live, "node"))).await?;
            }
        }
        use_every_kind_of_call(&cluster.http()).await?;
        load.switch_to(builder.clone().router(&cluster.bases()[1]).build()?).await?;
        for (done, router) in cluster.routers_mut().enumerate() {
            load.restart(router, &router_flags(&rest_tls(&live))).await?;
            load.switch_to(builder.clone().routers(&https[..=done]).build()?).await?;
        }
        shell.ok("cluster secure").await?;
        shell.exits("auth status", 0, "cluster: guarded").await?;
        rotate(&cluster, &load, &live, &old, &new).await?;
        shell.exits("auth status", 1, "UnknownIssuer").await?;
        let shell = shell.with("BOROUGH_CA", new.join("ca.crt").display());
        shell.ok("auth status").await?;
        // Every connection to a restarted node is verified with the new CA alone.
        load.restart(&mut cluster.nodes[1], &cluster_tls(&live, "node")).await?;
        cluster.nodes[1].terminate().await?;
        let held = HeldStart::spawn(&mut cluster.nodes[1])?;
        let reported = until(LIMIT, "a slow start to be reported over TLS", || async {
            ensure!(shell.ok("cluster status --json").await?.contains(r#""state":"starting""#));
            Ok(())
        });
        held.advancing(reported).await
    };
    tokio::select! {
        done = Box::pin(steps) => done,
        failed = try_join_all(load.writes.iter().enumerate().map(|(writer, count)| load.write(writer, count))) => failed.map(drop),
    }
    .with_context(|| cluster.logs(15))
}

/// Fails if a gRPC method that routers or nodes need is missing from their role.
async fn use_every_kind_of_call(http: &Http) -> Result<()> {
    let ops: Vec<_> =
        (0..20).map(|id| json!({"collection": "posts", "id": id.to_string(), "put": {}})).collect();
    http.create_collection("posts", &json!({})).await?;
    http.post("/v1:transact", &json!({"ops": ops})).expect(200).await?;
    http.put(
        "/admin/v1/collections/posts/indexes/byTag",
        &json!({"fields": [{"field": "tag", "type": "string"}]}),
    )
    .expect(202)
    .await?;
    let description = http.get("/openapi.json").expect(200).await?.json()?;
    for (path, item) in description.get("paths").and_then(Value::as_object).context("paths")? {
        if path.starts_with("/admin/") && !path.contains('{') && item.get("get").is_some() {
            let body = String::from_utf8(http.get(path).expect(200).await?.body)?;
            ensure!(!body.contains("may not call") && !body.contains(TLS_REQUIRED), "{path}: {body}");
        }
    }
    Ok(())
}

fn install(from: &Path, to: &Path, files: &[&str]) -> Result<()> {
    files.iter().try_for_each(|file| Ok(fs::copy(from.join(file), to.join(file)).map(drop)?))
}

/// Trusts both CAs, replaces the certificates, and drops the old CA.
async fn rotate(cluster: &Cluster, load: &Load, live: &Path, old: &Path, new: &Path) -> Result<()> {
    let mut outdated =
        ClusterClient::new(channel(cluster.seeds().first().context("node")?, old, "admin", Role::Admin)?);
    let mut watch = outdated.watch(wire::WatchRequest::whole()).await?.into_inner();
    let steps: [(&Path, &[&str]); 3] = [
        (cluster.dir(), &["ca.crt"]),
        (new, &["node.crt", "node.key", "router.crt", "router.key"]),
        (new, &["ca.crt"]),
    ];
    for (step, (from, files)) in (1..).zip(steps) {
        install(from, live, files)?;
        for member in cluster.nodes.iter().chain(cluster.routers().map(|router| &**router)) {
            member.signal(Signal::SIGHUP)?;
            logged(process(member)?, "reloaded cluster-tls", step).await?;
        }
        load.progress().await?;
    }
    let closed = tokio::time::timeout(LIMIT, async { while let Ok(Some(_)) = watch.message().await {} });
    closed.await.context("a connection with a certificate of the old CA stayed open")?;
    for router in cluster.routers() {
        logged(process(router)?, "cluster map watch disconnected", 1).await?;
    }
    load.progress().await
}
