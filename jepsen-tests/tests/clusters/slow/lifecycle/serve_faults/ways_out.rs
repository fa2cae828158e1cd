//! `borough serve` when addresses change, or keys and machines are lost. Each test takes the steps of the manual.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use jepsen_tests::cluster::process::{Process, run};
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;

use super::copy;
use crate::operations::serve::{LIMIT, PORT, Site};

/// Invites machine `number`, and starts it in the directory `m2`, `m3` and so on.
async fn join(site: &Site, number: u8, flags: &str) -> Result<Process> {
    site.invite(&format!("@{number} --out ~/{number}.invite")).await?;
    site.serve(&format!("m{number}"), &format!("--join ~/{number}.invite {flags}")).await
}

/// Two machines with one document.
async fn pair(site: &Site) -> Result<[Process; 2]> {
    let first = site.first().await?;
    site.ok("put users 1 {}").await?;
    let second = join(site, 2, "").await?;
    site.settled("@1", &[1, 2]).await?;
    Ok([first, second])
}

/// Gives the stopped machine in the directory `name` the address of machine `number`.
async fn change_address(site: &Site, name: &str, number: u8) -> Result<()> {
    site.invite(&format!("@{number} --renew --out ~/{number}.renewal")).await?;
    let install = format!("serve --address @{number} --install ~/{number}.renewal --data-dir ~/{name}");
    site.ok(&install).await.map(drop)
}

async fn has_line(site: &Site, file: &str, line: &str) -> Result<()> {
    let line = site.expand(line);
    until(LIMIT, &line, || async {
        let text = fs::read_to_string(site.path(file))?;
        let same_key = text.lines().find(|found| found.split('=').next() == line.split('=').next());
        ensure!(same_key == Some(line.as_str()), "{file} has {same_key:?}");
        Ok(())
    })
    .await
}

/// Waits until the files for operators and for workers name the routers of these machines.
async fn names_routers(site: &Site, machines: &[u8]) -> Result<()> {
    let urls: Vec<_> = machines.iter().map(|number| format!("https://@{number}:{PORT}")).collect();
    has_line(site, "a/backup/cluster.conf", &format!("BOROUGH_ALL_ROUTERS={}", urls.join(","))).await?;
    let wanted = ("BOROUGH_ALL_ROUTERS".to_owned(), site.expand(&urls.join(",")));
    until(LIMIT, "the routers in admin.env", || async {
        ensure!(site.variables().contains(&wanted), "it lacks {wanted:?}");
        Ok(())
    })
    .await
}

async fn logs(server: &Process, words: &str, times: usize) -> Result<()> {
    until(LIMIT, words, || async {
        ensure!(server.stderr().matches(words).count() >= times, "{}", server.log_tail(20));
        Ok(())
    })
    .await
}

async fn succeeds(site: &Site, line: &str) -> Result<()> {
    until(LIMIT, line, || site.ok(line)).await.map(drop)
}

fn replace_in(site: &Site, file: &str, old: &str, new: &str) -> Result<()> {
    let text = fs::read_to_string(site.path(file))?;
    ensure!(text.contains(old), "{file} lacks {old:?}");
    Ok(fs::write(site.path(file), text.replace(old, new))?)
}

/// As when the first machine is killed before it has recorded the second one.
fn forget_second(site: &Site) -> Result<()> {
    let alone = site.expand(&format!("nodes = [\"@1:7070\"]\nport = {PORT}\n"));
    Ok(fs::write(site.path("a/certs/cluster.toml"), alone)?)
}

#[tokio::test]
async fn one_address_changes() -> Result<()> {
    let site = Site::new()?;
    let [_first, mut second] = pair(&site).await?;
    second.kill()?;
    // No loopback address can be taken away, so the directory gets one that this machine never had.
    replace_in(&site, "m2/serve.toml", &site.expand("\"@2\""), "\"192.0.2.1\"")?;
    let advice = "`borough invite NEW --renew --out FILE` where the CA's key is, and then here `borough serve \
                  --address NEW --install FILE --data-dir";
    site.fails("serve --data-dir ~/m2", 1, advice).await?;
    change_address(&site, "m2", 5).await?;
    let _moved = site.serve("m2", "").await?;
    succeeds(&site, &format!("get users 1 --router https://@5:{PORT}")).await?;
    names_routers(&site, &[1, 5]).await?;
    has_line(&site, "a/backup/cluster.conf", "BOROUGH_NODES=@1:7070,@5:7070").await
}

#[tokio::test]
async fn all_addresses_change() -> Result<()> {
    let site = Site::new()?;
    pair(&site).await?.iter_mut().try_for_each(|server| server.kill())?;
    forget_second(&site)?;
    change_address(&site, "a", 3).await?;
    change_address(&site, "m2", 4).await?;
    let mut alone = site.spawn("m2", "")?;
    logs(&alone, "--set join=HOST:PORT", 1).await?;
    alone.kill()?;
    let servers = [site.spawn("a", "--set join=@3:7070")?, site.spawn("m2", "--set join=@3:7070")?];
    let tails = || servers.iter().map(|server| server.log_tail(10)).collect::<String>();
    succeeds(&site, "get users 1").await.with_context(tails)?;
    has_line(&site, "a/backup/cluster.conf", "BOROUGH_NODES=@3:7070,@4:7070").await
}

#[tokio::test]
async fn a_machine_starts_although_it_cannot_record_a_new_member() -> Result<()> {
    let site = Site::new()?;
    let [mut first, _second] = pair(&site).await?;
    first.kill()?;
    forget_second(&site)?;
    // Root can write anywhere, but a server runs as the owner of its directory.
    if nix::unistd::geteuid().is_root() {
        ensure!(Command::new("chown").args(site.args("-R 65534:65534 ~/")).status()?.success());
    }
    let set_mode = |mode| fs::set_permissions(site.path("a/certs"), fs::Permissions::from_mode(mode));
    set_mode(0o500)?;
    let server = site.serve("a", "").await?;
    logs(&server, "failed to record the cluster's members", 1).await?;
    Ok(set_mode(0o700)?)
}

#[tokio::test]
async fn the_ca_key_and_the_admin_token_are_lost() -> Result<()> {
    let site = Site::new()?;
    let servers = pair(&site).await?;
    let reloaded = async |times: usize| -> Result<()> {
        for server in &servers {
            // It would find the files within ten seconds anyway.
            server.signal(Signal::SIGHUP)?;
            logs(server, "reloaded cluster-tls", times).await?;
        }
        Ok(())
    };
    for file in ["a/certs/ca.key", "a/certs/admin.key", "a/admin.env"] {
        fs::remove_file(site.path(file))?;
    }
    site.fails("invite @3 --data-dir ~/a --out ~/3", 1, "`borough cert ca --dir new`").await?;

    for role in ["ca", "admin", "backup"] {
        site.ok(&format!("cert {role} --dir ~/new")).await?;
    }
    let (old, new) = (fs::read(site.path("a/certs/ca.crt"))?, fs::read(site.path("new/ca.crt"))?);
    let trust = |pem: &[u8]| {
        ["a/certs/ca.crt", "m2/certs/ca.crt"].iter().try_for_each(|file| fs::write(site.path(file), pem))
    };
    trust(&[old.as_slice(), new.as_slice()].concat())?;
    reloaded(1).await?;
    fs::copy(site.path("m2/certs/cluster.toml"), site.path("new/cluster.toml"))?;
    for (name, number) in [("a", 1), ("m2", 2)] {
        site.invite(&format!("@{number} --renew --cert-dir ~/new --out ~/{number}.renewal")).await?;
        let said = site.ok(&format!("serve --install ~/{number}.renewal --data-dir ~/{name}")).await?;
        ensure!(!said.contains("backup workers"), "backup.crt is still the old CA's: {said}");
    }
    reloaded(2).await?;
    trust(&new)?;
    reloaded(3).await?;

    site.invite("@3 --cert-dir ~/new --out ~/3").await?;
    let _third = site.serve("m3", "--join ~/3").await?;
    let token = site.ok("token create rescue --right admin,read --node @1:7070 --cert-dir ~/new").await?;
    succeeds(&site, &format!("get users 1 --router https://@3:{PORT} --ca ~/new/ca.crt --token {token}"))
        .await
}

#[tokio::test]
async fn one_of_two_machines_is_lost() -> Result<()> {
    let site = Site::new()?;
    let [mut first, mut second] = pair(&site).await?;
    second.kill()?;
    until(LIMIT, "the loss to be noticed", || async {
        let status = site.json("cluster status --json").await?;
        ensure!(status["shards"][0]["state"] == "unavailable", "{status}");
        Ok(())
    })
    .await?;
    site.fails("cluster remove @2 --force", 1, "`borough recover --data-dir").await?;

    first.terminate(LIMIT).await?;
    fs::rename(site.path("a"), site.path("old"))?;
    site.ok("backup keygen --out ~/encryption.key").await?;
    site.ok("recover --data-dir ~/old --to ~/recovered --key-file ~/encryption.key.pub").await?;
    let _new = site.first().await?;
    site.ok("restore --from ~/recovered --key-file ~/encryption.key").await?;
    site.ok("get users 1").await.map(drop)
}

#[tokio::test]
async fn invitations_name_the_members_at_their_ports() -> Result<()> {
    let site = Site::new()?;
    let mut first = site.serve("a", &format!("--address @1 --port {PORT} --set listen=@1:17070")).await?;
    // This copy has never heard of the other machines' ports.
    copy(&site.path("a/certs"), &site.path("laptop"))?;
    let _others =
        [join(&site, 2, "--set listen=@2:17070").await?, join(&site, 3, "--set listen=@3:17071").await?];
    copy(&site.path("a/certs/invited/."), &site.path("laptop/invited"))?;
    site.settled("@1", &[1, 2, 3]).await?;
    has_line(&site, "a/backup/cluster.conf", "BOROUGH_NODES=@1:17070,@2:17070,@3:17071").await?;
    names_routers(&site, &[1, 2, 3]).await?;
    // Programs such as curl need a single URL there.
    ensure!(
        site.variables().contains(&("BOROUGH_ROUTER".to_owned(), site.expand(&format!("https://@1:{PORT}"))))
    );
    first.signal(Signal::SIGSTOP)?;
    succeeds(&site, "put users 1 {}").await?;
    site.fails("doctor --quick", 1, "found 1 error").await?;
    first.kill()?;

    site.invite("@4 --cert-dir ~/laptop --out ~/4").await?;
    has_line(&site, "laptop/.gitignore", "/ca.key").await?;
    has_line(&site, "4", r#"seeds = ["@1:17070", "@2:17070", "@3:17071"]"#).await?;
    let _fourth = site.serve("m4", "--join ~/4").await?;
    site.ok("cluster remove @1 --wait").await?;
    site.invite("@5 --cert-dir ~/laptop --out ~/5").await?;
    has_line(&site, "5", r#"seeds = ["@2:17070", "@3:17071", "@4:7070"]"#).await
}

#[tokio::test]
async fn admin_env_fits_a_public_certificate_and_keeps_corrections() -> Result<()> {
    let site = Site::new()?;
    site.first().await?.kill()?;
    site.ok("cert ca --dir ~/public").await?;
    site.ok("cert router @1 --dir ~/public").await?;
    let flags = "--set router.tls.cert=~/public/router.crt --set router.tls.key=~/public/router.key";
    let mut server = site.serve("a", flags).await?;
    let roots = site.expand("~/public/ca.crt");
    let mut variables = site.variables();
    variables.push(("SSL_CERT_FILE".to_owned(), roots.clone()));
    let output = run(&site.args("put users 1 {}"), &variables, b"", LIMIT).await?;
    ensure!(output.status.success(), "{output:?}");

    replace_in(&site, "a/admin.env", "BOROUGH_CA=''\n", &format!("BOROUGH_CA=\"{roots}\"\n"))?;
    server.kill()?;
    let _server = site.serve("a", flags).await?;
    site.ok("get users 1").await.map(drop)
}

#[tokio::test]
async fn a_machine_advertises_the_name_in_its_public_certificate() -> Result<()> {
    let site = Site::new()?;
    site.first().await?.kill()?;
    site.ok("cert ca --dir ~/public").await?;
    site.ok("cert router db1.example.com --dir ~/public").await?;
    let flags = "--set router.tls.cert=~/public/router.crt --set router.tls.key=~/public/router.key";
    let mut server = site.spawn("a", flags)?;
    let (url, said) = (format!("https://db1.example.com:{PORT}"), server.line("ready: ", LIMIT).await?);
    ensure!(said == url, "{said}");
    ensure!(site.variables().contains(&("BOROUGH_ROUTER".to_owned(), url.clone())));
    // The other routers send this one as `Borough-Leader`.
    let is_announced = |line: &str| line.contains("runs inside the node") && line.contains(&url);
    ensure!(server.stderr().lines().any(is_announced), "{}", server.log_tail(20));
    Ok(())
}

#[tokio::test]
async fn a_snapshot_that_starts_among_silent_peers_does_not_lock_out_its_machine() -> Result<()> {
    // If the pause costs the leader its term, nothing exposes the snapshot.
    for _ in 0..5 {
        let site = Site::new()?;
        let peers = pair(&site).await?;
        let mut real = join(&site, 3, "").await?;
        site.settled("@1", &[1, 2, 3]).await?;
        real.signal(Signal::SIGSTOP)?;
        copy(&site.path("m3"), &site.path("snapshot"))?;
        real.signal(Signal::SIGCONT)?;
        succeeds(&site, "put users 2 {}").await?;
        // With the other follower paused, the next write needs this machine's acknowledgement.
        peers[1].signal(Signal::SIGSTOP)?;
        succeeds(&site, "put users 3 {}").await?;
        peers[1].signal(Signal::SIGCONT)?;
        real.terminate(LIMIT).await?;
        change_address(&site, "snapshot", 4).await?;

        peers.iter().try_for_each(|peer| peer.signal(Signal::SIGSTOP))?;
        let mut snapshot = site.spawn("snapshot", "")?;
        logs(&snapshot, "node is unreachable", 1).await?;
        peers.iter().try_for_each(|peer| peer.signal(Signal::SIGCONT))?;
        if snapshot.wait_end(Duration::from_secs(15)).await.is_ok() {
            ensure!(snapshot.stderr().contains("it lacks writes"), "{}", snapshot.log_tail(20));
            let _real = site.serve("m3", "").await?;
            return succeeds(&site, &format!("get users 3 --router https://@3:{PORT}")).await;
        }
    }
    bail!("the snapshot was never refused")
}

#[tokio::test]
async fn a_machine_that_a_copy_has_superseded_returns_as_its_refusal_says() -> Result<()> {
    let site = Site::new()?;
    let _peers = pair(&site).await?;
    let mut real = join(&site, 3, "").await?;
    site.settled("@1", &[1, 2, 3]).await?;
    real.terminate(LIMIT).await?;
    copy(&site.path("m3"), &site.path("copy"))?;
    let mut copied = site.serve("copy", "").await?;
    let runs: serde_json::Value = serde_json::from_slice(&fs::read(site.path("copy/node/runs.json"))?)?;
    let current = runs.get("runs").and_then(|runs| runs.as_str()?.rsplit(',').next()).context("no run")?;
    until(LIMIT, "the copy to be admitted", || async {
        for file in ["a/node/map.bin", "m2/node/map.bin"] {
            let stored = fs::read(site.path(file))?;
            ensure!(stored.windows(current.len()).any(|bytes| bytes == current.as_bytes()), "{file}");
        }
        Ok(())
    })
    .await?;
    succeeds(&site, "put users 2 {}").await?;
    copied.terminate(LIMIT).await?;

    for step in
        ["`borough invite ADDRESS --out FILE`", "`borough serve --join FILE`", "`borough cluster remove ID"]
    {
        site.fails("serve --data-dir ~/m3", 74, step).await?;
    }
    fs::rename(site.path("m3"), site.path("aside"))?;
    site.invite("@3 --out ~/again").await?;
    let _new = site.serve("m3", "--join ~/again").await?;
    site.ok("cluster remove 3 --wait").await?;
    succeeds(&site, &format!("get users 2 --router https://@3:{PORT}")).await
}

#[tokio::test]
async fn a_node_and_a_router_move_to_serve_with_their_tokens() -> Result<()> {
    let site = Site::new()?;
    for role in ["ca", "node", "admin", "router @1"] {
        site.ok(&format!("cert {role} --dir ~/certs")).await?;
    }
    let start = |name: &str, line: &str| Process::start(name, &site.path(""), &site.args(line), &[]);
    let service = |role: &str, flags: &str| {
        let line = format!(
            "{role} {flags} --set cluster-tls.ca=~/certs/ca.crt --set cluster-tls.cert=~/certs/{role}.crt \
             --set cluster-tls.key=~/certs/{role}.key"
        );
        start(role, &line)
    };
    let _node = service("node", "--data-dir ~/node --listen @1:7070 --admin-listen 127.0.0.1:0")?;
    let https = "--set tls.cert=~/certs/router.crt --set tls.key=~/certs/router.key";
    let _router = service("router", &format!("--listen @1:{PORT} --nodes @1:7070 {https}"))?;
    let init = "cluster init --node @1:7070 --replicas 1 --shards 1 --cert-dir ~/certs";
    let said = until(LIMIT, "the cluster", || site.ok(init)).await?;
    let token = said.split_whitespace().find(|word| word.starts_with("bo_")).context("no token")?;
    let through = |host: &str| format!("--router https://{host}:{PORT} --ca ~/certs/ca.crt --token {token}");
    succeeds(&site, &format!("put users 1 {{}} {}", through("@1"))).await?;

    fs::write(
        site.path("certs/cluster.toml"),
        site.expand(&format!("nodes = [\"@1:7070\"]\nport = {PORT}\n")),
    )?;
    site.invite("@2 --cert-dir ~/certs --out ~/2").await?;
    let mut remove = start("remove", &format!("cluster remove @1 --when-replaced --wait {}", through("@1")))?;
    logs(&remove, "waiting for a new node", 1).await?;
    let _machine = site.serve("m2", "--join ~/2").await?;
    ensure!(remove.wait_end(LIMIT).await?.success(), "{}", remove.stderr());
    succeeds(&site, &format!("get users 1 {}", through("@2"))).await
}
