//! `borough serve` when its starts are killed, its machines die, and its files reach the wrong place.

#![cfg(target_os = "linux")]

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use borough_launch::ca::read_certificates;
use borough_launch::init::channel;
use borough_launch::plain_http::Http;
use borough_net::exchange::channel::cluster_client;
use borough_proto::wire;
use jepsen_tests::cluster::process::{Process, run};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self, Shim};
use jepsen_tests::wait::until;

use crate::operations::serve::{LIMIT, PORT, Site};

mod mistakes;
mod renewals;
mod ways_out;

const PROBE_MAX: Duration = Duration::from_secs(2);
/// After the node has its identity, the steps leave no file to wait for.
const DELAYS_MS: [u64; 5] = [0, 10, 30, 100, 300];

/// Kills `server` when the file `name` exists and `delay_ms` have passed, or else when it is ready.
async fn kill_at(site: &Site, mut server: Process, name: &str, delay_ms: u64) -> Result<()> {
    let (path, started) = (site.path(name), Instant::now());
    // A timer would miss most steps.
    while !path.exists() && !server.stdout().contains("ready: ") {
        ensure!(server.ended()?.is_none() && started.elapsed() < LIMIT, "no {name}: {}", server.stderr());
        tokio::task::yield_now().await;
    }
    if delay_ms > 0 {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }
    server.kill()
}

/// Runs `work` while asking `host` for data without TLS, and without a token. `ca` is the file that will hold its CA.
async fn probed(site: &Site, host: &str, ca: &str, work: impl Future<Output = Result<()>>) -> Result<()> {
    let (host, refused) = (site.expand(host), Cell::new(0));
    let probe = async || -> Result<()> {
        let mut clients = vec![("http", Http::new())];
        clients.extend(Http::with_tls(Some(&site.path(ca))).ok().map(|client| ("https", client)));
        for (scheme, client) in clients {
            match client.get(&format!("{scheme}://{host}:{PORT}/v1/users"), PROBE_MAX).await {
                Ok(_) => bail!("{scheme} answered without a token"),
                Err(error) => {
                    refused.set(refused.get() + u32::from(format!("{error:#}").contains("401 Unauthorized")))
                }
            }
        }
        let mut node = cluster_client(channel(&format!("{host}:7070"), None)?);
        let request = wire::InitRequest { asking: "a:1".to_owned(), ..Default::default() };
        let reply = tokio::time::timeout(PROBE_MAX, node.init(request)).await;
        ensure!(!matches!(reply, Ok(Ok(_))), "the node answered without TLS");
        Ok(())
    };
    let probing = async {
        loop {
            Box::pin(probe()).await?;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::select! {
        failed = probing => return failed,
        done = Box::pin(work) => done?,
    }
    ensure!(refused.get() > 0, "no probe reached the router");
    Ok(())
}

/// Each of `files` without a delay, and the last one with each delay.
fn points<'a>(files: &[&'a str]) -> Vec<(&'a str, u64)> {
    let Some((last, files)) = files.split_last() else { return Vec::new() };
    files.iter().map(|file| (*file, 0)).chain(DELAYS_MS.map(|delay| (*last, delay))).collect()
}

/// Every other start has only the directory, if the killed one has recorded its flags.
fn repeated<'a>(round: usize, flags: &'a str, state: &Path, recorded: &str) -> &'a str {
    let is_recorded = std::fs::read_to_string(state).is_ok_and(|text| text.contains(recorded));
    if round % 2 == 1 && is_recorded { "" } else { flags }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    ensure!(std::process::Command::new("cp").arg("-a").args([from, to]).status()?.success());
    Ok(())
}

fn expiry(path: &Path) -> Result<u64> {
    Ok(read_certificates(path)?.first().context("no certificate")?.not_after_ms)
}

#[tokio::test]
async fn a_first_start_can_be_killed_anywhere() -> Result<()> {
    let files =
        ["", "serve.toml", "certs/ca.key", "certs/admin.key", "installing", "certs/node.key", "admin.env"];
    let files = [&files[..], &["node/incarnation", "node/engine", "node/runtime.json", "node/identity.json"]]
        .concat();
    for (round, (file, delay_ms)) in points(&files).into_iter().enumerate() {
        let (site, flags) = (Site::new()?, format!("--address @1 --port {PORT}"));
        let work = async {
            kill_at(&site, site.spawn("a", &flags)?, &format!("a/{file}"), delay_ms).await?;
            let before = std::fs::read(site.path("a/admin.env")).ok();
            let _server =
                site.serve("a", repeated(round, &flags, &site.path("a/serve.toml"), "address")).await?;
            ensure!(
                before.is_none() || before == std::fs::read(site.path("a/admin.env")).ok(),
                "the token changed"
            );
            site.ok("put users 1 {}").await?;
            ensure!(site.ok("token list").await?.lines().count() == 1);
            site.ok("cert revoked --node @1:7070").await.map(drop)
        };
        probed(&site, "@1", "a/certs/ca.crt", work)
            .await
            .with_context(|| format!("{file} + {delay_ms} ms"))?;
    }
    Ok(())
}

/// The first replica is the meta group's, and the second the shard's.
#[tokio::test]
async fn a_first_replica_that_was_opened_but_not_initialized_gets_its_group() -> Result<()> {
    for passed in [0, 1] {
        let (site, flags) = (Site::new()?, "--set listen=@1:7070");
        std::fs::create_dir_all(site.path("a/node/crash-points"))?;
        std::fs::write(site.path("a/serve.toml"), "stage = 'creating'\nport = 0\nseeds = []")?;
        let [stop, kill] =
            [".stop", ""].map(|end| site.path(&format!("a/node/crash-points/replica-opened{end}")));
        std::fs::write(if passed == 0 { &kill } else { &stop }, "")?;
        let mut server = site.spawn("a", flags)?;
        if passed == 1 {
            until(LIMIT, "the first replica", || async {
                let stat = std::fs::read_to_string(format!("/proc/{}/stat", server.pid()))?;
                ensure!(stat.contains(") T "), "{stat}");
                Ok(())
            })
            .await?;
            std::fs::write(&kill, "")?;
            server.signal(nix::sys::signal::Signal::SIGCONT)?;
        }
        server.wait_end(LIMIT).await?;
        ensure!(!kill.exists(), "{}", server.stderr());
        let mut server = site.serve("a", flags).await?;
        site.ok(&format!("put users 1 {{}} --router {}", server.line("ready: ", LIMIT).await?)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn getting_an_address_can_be_killed_anywhere() -> Result<()> {
    let files = ["certs", "certs/ca.crt", "certs/node.key", "admin.env", "node/runtime.json"];
    let late = [("node/runtime.json", 1000), ("node/runtime.json", 1200)];
    for (round, (file, delay_ms)) in points(&files).into_iter().chain(late).enumerate() {
        let (site, flags) = (Site::new()?, format!("--address @1 --port {PORT}"));
        let mut open = site.serve("a", "--port 0 --set listen=@9:7070").await?;
        site.ok(&format!("put users 1 {{}} --router {}", open.line("ready: ", LIMIT).await?)).await?;
        ensure!(open.terminate(LIMIT).await?.success());
        let work = async {
            kill_at(&site, site.spawn("a", &flags)?, &format!("a/{file}"), delay_ms).await?;
            let _server =
                site.serve("a", repeated(round, &flags, &site.path("a/serve.toml"), "address")).await?;
            ensure!(site.ok("token list").await?.lines().count() == 1);
            site.ok("get users 1").await.map(drop)
        };
        probed(&site, "@1", "a/certs/ca.crt", work)
            .await
            .with_context(|| format!("{file} + {delay_ms} ms"))?;
    }
    Ok(())
}

#[tokio::test]
async fn a_join_can_be_killed_anywhere() -> Result<()> {
    let files = ["installing", "certs/node.key", "serve.toml", "node/incarnation", "node/identity.json"];
    let admitted = [("node/runtime.json", 0), ("node/runtime.json", 10), ("node/runtime.json", 30)];
    for (round, (file, delay_ms)) in points(&files).into_iter().chain(admitted).enumerate() {
        let site = Site::new()?;
        let _first = site.first().await?;
        site.invite("@2 --out ~/2").await?;
        let work = async {
            kill_at(&site, site.spawn("b", "--join ~/2")?, &format!("b/{file}"), delay_ms).await?;
            let _server = site.serve("b", if round % 2 == 0 { "--existing" } else { "--join ~/2" }).await?;
            let status = site.json(&format!("cluster status --json --router https://@2:{PORT}")).await?;
            ensure!(status["nodes"].as_array().map(Vec::len) == Some(2), "{status}");
            site.ok(&format!("put users 1 {{}} --router https://@2:{PORT}")).await.map(drop)
        };
        probed(&site, "@2", "a/certs/ca.crt", work)
            .await
            .with_context(|| format!("{file} + {delay_ms} ms"))?;
    }
    Ok(())
}

#[tokio::test]
async fn of_two_machines_with_one_invitation_one_joins() -> Result<()> {
    let site = Site::new()?;
    let mut first = site.first().await?;
    site.invite("@2 --out ~/2").await?;
    first.kill()?;
    let elsewhere =
        format!("--join ~/2 --set listen=@3:7070 --set advertise=@3:7070 --set router.listen=@3:{PORT}");
    let mut both = [site.spawn("b", "--join ~/2")?, site.spawn("c", &elsewhere)?];
    let waiting = site.expand("waiting to join the cluster (@1:7070: Connection refused");
    until(LIMIT, "both to say what they wait for", || async {
        ensure!(both.iter().all(|server| server.stderr().contains(&waiting)), "{}", both[0].stderr());
        Ok(())
    })
    .await?;
    let _first = site.serve("a", "").await?;
    let mut refused = Vec::new();
    for server in &mut both {
        if server.line("ready: ", LIMIT).await.is_err() {
            refused.push(server.stderr());
        }
    }
    ensure!(matches!(&refused[..], [one] if one.contains("already used by node 2")), "{refused:?}");
    Ok(())
}

#[tokio::test]
async fn files_of_another_cluster_and_expired_ones_are_refused() -> Result<()> {
    let site = Site::new()?;
    site.ok(&format!("serve --data-dir ~/gone --address @1 --port {PORT} --prepare")).await?;
    site.invite("@2 --data-dir ~/gone --out ~/foreign").await?;
    site.invite("@1 --data-dir ~/gone --renew --out ~/renewal").await?;
    let mut first = site.first().await?;
    site.fails("serve --data-dir ~/b --join ~/foreign", 78, "for another cluster than the one at @1:7070")
        .await?;
    site.fails("serve --data-dir ~/a --install ~/renewal", 78, "CA of another cluster").await?;
    site.invite("@2 --out ~/2").await?;
    site.invite("@2 --out ~/second").await?;
    let later = Shim::create(preload::library()?, &site.path("shim"), &site.path("c"), false)?;
    later.set(Word::WallOffsetNs, 400 * 86_400 * 1_000_000_000)?;
    let output = run(&site.args("serve --data-dir ~/c --join ~/2"), &later.env(), b"", LIMIT).await?;
    let said = String::from_utf8(output.stderr)?;
    ensure!(
        said.contains("cannot use this invitation: the certificate expired") && !site.path("c").exists(),
        "{said}"
    );
    site.serve("b", "--join ~/2").await?.kill()?;
    site.fails("serve --data-dir ~/b --join ~/foreign", 74, "another cluster").await?;
    site.fails("serve --data-dir ~/b --join ~/second", 74, "already joined").await?;
    site.fails("invite @3 --data-dir ~/b --out ~/3", 1, "no ca.key").await?;
    first.kill()?;
    site.fails("serve --data-dir ~/a --join ~/foreign", 74, "another cluster").await
}

#[tokio::test]
async fn the_first_machine_is_replaced_at_its_address_from_a_copy_of_its_certificates() -> Result<()> {
    let site = Site::new()?;
    let mut first = site.first().await?;
    site.ok("put users 1 {}").await?;
    copy(&site.path("a/certs"), &site.path("laptop"))?;
    std::fs::remove_file(site.path("a/certs/ca.key"))?;
    let mut others = Vec::new();
    for (name, number) in [("b", 2), ("c", 3)] {
        site.invite(&format!("@{number} --cert-dir ~/laptop --out ~/{number}")).await?;
        others.push(site.serve(name, &format!("--join ~/{number}")).await?);
    }
    site.settled("@1", &[1, 2, 3]).await?;

    // The admin and backup certificates travel with the first machine's renewal.
    let before = expiry(&site.path("a/certs/admin.crt"))?;
    site.invite("@1 --cert-dir ~/laptop --renew --days 700 --out ~/renewal").await?;
    site.ok("serve --data-dir ~/a --install ~/renewal").await?;
    for file in ["laptop/admin.crt", "a/certs/admin.crt", "a/certs/node.crt", "a/backup/backup.crt"] {
        ensure!(expiry(&site.path(file))? > before + 300 * 86_400_000, "{file}");
    }
    site.ok("backup run --to ~/backups --cert-dir ~/a/backup --nodes @2:7070").await?;

    first.kill()?;
    site.invite("@1 --cert-dir ~/laptop --out ~/1").await?;
    let _new = site.serve("d", "--join ~/1").await?;
    site.ok("cluster remove 1 --wait").await?;
    site.settled("@1", &[2, 3, 4]).await?;
    site.ok("get users 1").await?;

    // A member moves to another address with a renewal.
    others[1].kill()?;
    site.fails("serve --data-dir ~/c --address @5", 78, "borough invite @5 --renew").await?;
    site.invite("@5 --cert-dir ~/laptop --renew --out ~/5").await?;
    site.ok("serve --data-dir ~/c --address @5 --install ~/5").await?;
    let _moved = site.serve("c", "").await?;
    site.ok(&format!("get users 1 --router https://@5:{PORT}")).await.map(drop)
}

#[tokio::test]
async fn a_renewal_that_was_killed_between_key_and_certificate_is_finished_by_the_next_start() -> Result<()> {
    let site = Site::new()?;
    site.first().await?.kill()?;
    let kept = site.invite("@1 --renew --out ~/renewal").await?;
    let old = std::fs::read(site.path("a/certs/node.crt"))?;
    site.ok("serve --data-dir ~/a --install ~/renewal").await?;
    std::fs::write(site.path("a/certs/node.crt"), old)?;
    std::fs::copy(site.path("renewal"), site.path("a/installing"))?;
    let _server = site.serve("a", "--existing").await?;
    ensure!(std::fs::read(site.path("a/certs/node.crt"))? == std::fs::read(site.expand(&kept))?);
    site.ok("put users 1 {}").await.map(drop)
}
