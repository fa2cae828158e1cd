//! `borough serve` after the mistakes of a first day: wrong addresses, wrong clocks, and machines that were only a trial.

use std::process::Output;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::cluster::process::{Process, run};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self, Shim};
use jepsen_tests::wait::until;

use crate::operations::serve::{LIMIT, PORT, Site};

/// Invites and starts machine `number`.
async fn join(site: &Site, number: u8) -> Result<Process> {
    site.invite(&format!("@{number} --out ~/{number}.invite")).await?;
    site.serve(&format!("m{number}"), &format!("--join ~/{number}.invite")).await
}

/// Runs the command that `text` has in backticks and that begins with `start`.
async fn follow(text: &[u8], start: &str) -> Result<Output> {
    let text = String::from_utf8_lossy(text);
    let found = text.split('`').find(|part| part.starts_with(&format!("borough {start}")));
    let words = found.and_then(shlex::split).with_context(|| format!("no `{start}` in: {text}"))?;
    let folder = words.last().context("no words")?;
    let words: Vec<_> =
        words.iter().skip(1).map(|word| word.replace("FILE", &format!("{folder}.file"))).collect();
    run(&words, &[], b"", LIMIT).await
}

#[tokio::test]
async fn an_invited_machine_is_admitted_only_once_it_is_reached() -> Result<()> {
    let site = Site::new()?;
    let _first = site.first().await?;
    site.invite("@2 --out ~/2").await?;
    let mut hidden = site.spawn("b", "--join ~/2 --set listen=@9:7070")?;
    until(LIMIT, "the reason", || async {
        let said = hidden.stderr();
        ensure!(said.contains(&site.expand("cannot reach this machine at @2:7070")), "{said}");
        Ok(())
    })
    .await?;
    let status = site.json("cluster status --json").await?;
    ensure!(status["nodes"].as_array().map(Vec::len) == Some(1) && hidden.stdout().is_empty(), "{status}");
    hidden.kill()?;
    let _reached = site.serve("b", "--join ~/2").await?;
    site.settled("@1", &[1, 2]).await?;

    site.invite("192.0.2.1 --out ~/other").await?;
    site.fails("serve --data-dir ~/c --join ~/other", 1, "the invitation is for 192.0.2.1").await
}

#[tokio::test]
async fn a_member_that_cannot_be_reached_is_named_and_holds_up_nobody() -> Result<()> {
    let site = Site::new()?;
    let _first = site.first().await?;
    // Without an invitation, it is admitted unseen.
    let line = "node --data-dir ~/n --set listen=@9:7070 --set advertise=@2:7070 --set admin-listen=127.0.0.1:0 \
        --set join=@1:7070 --set cluster-tls.ca=~/a/certs/ca.crt --set cluster-tls.cert=~/a/certs/node.crt \
        --set cluster-tls.key=~/a/certs/node.key";
    let _hidden = Process::start("n", &site.path(""), &site.args(line), &[])?;
    let named = site.expand("node 2 cannot be reached at @2:7070");
    until(LIMIT, "the status to name it", || async {
        let status = site.json("cluster status --json").await?;
        let survives = status["survives"].as_str().context("no verdict")?;
        ensure!(status["operations"][0]["waits"].as_str() == Some(named.as_str()), "{status}");
        ensure!(survives.starts_with(&format!("while {named}, the data survives a crash")), "{survives}");
        let conditions = status["conditions"].to_string();
        ensure!(conditions.contains("node 2 runs, but cannot be reached at"), "{conditions}");
        Ok(())
    })
    .await?;

    let _third = join(&site, 3).await?;
    until(LIMIT, "a copy on the healthy node", || async {
        let status = site.json("cluster status --json").await?;
        ensure!(status["shards"][0]["replicas"] == serde_json::json!([1, 3]), "{status}");
        Ok(())
    })
    .await?;
    site.ok("cluster remove @2 --wait").await?;
    site.settled("@1", &[1, 3]).await
}

#[tokio::test]
async fn shrinking_undoes_growth_and_keeps_the_replica_count() -> Result<()> {
    let site = Site::new()?;
    let mut servers = vec![site.first().await?, join(&site, 2).await?, join(&site, 3).await?];
    site.ok("put users 1 {}").await?;
    site.settled("@1", &[1, 2, 3]).await?;
    site.fails("cluster remove @3", 1, "`borough cluster remove 3 --force`").await?;
    site.ok("cluster remove @3 --force --wait").await?;
    site.ok("cluster remove @2 --wait").await?;
    site.fails("cluster remove @1 --force", 1, "too few nodes").await?;
    servers.truncate(1);
    site.ok("put users 2 {}").await?;

    servers.extend([join(&site, 4).await?, join(&site, 5).await?]);
    site.settled("@1", &[1, 4, 5]).await?;
    site.ok("get users 1").await.map(drop)
}

#[tokio::test]
async fn a_machine_is_replaced_in_a_cluster_of_one_or_two() -> Result<()> {
    let afterwards: [&[u64]; 2] = [&[2], &[2, 3]];
    for nodes in afterwards {
        let site = Site::new()?;
        let mut servers = vec![site.first().await?];
        site.ok("put users 1 {}").await?;
        if nodes.len() == 2 {
            servers.push(join(&site, 2).await?);
        }
        let token = site.ok("token create remover --right admin").await?;
        let line = format!(
            "cluster remove @1 --when-replaced --router https://@1:{PORT} --ca ~/a/certs/ca.crt --token {token}"
        );
        let mut remove = Process::start("remove", &site.path(""), &site.args(&line), &[])?;
        until(LIMIT, "the wait", || async {
            ensure!(remove.stderr().contains("waiting for a new node"), "{}", remove.stderr());
            Ok(())
        })
        .await?;
        servers.push(join(&site, 7).await?);
        ensure!(remove.wait_end(LIMIT).await?.success(), "{}", remove.stderr());
        servers[0].wait_end(LIMIT).await?;
        site.settled("@7", nodes).await?;
        site.ok(&format!("get users 1 --router https://@7:{PORT}")).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_late_name_or_clock_allows_a_restart_and_the_advice_works_as_printed() -> Result<()> {
    let site = Site::new()?;
    // Its label is too long to be sent to a name server.
    let unresolved = format!("serve --data-dir ~/a --set listen={}.invalid:7070", "a".repeat(64));
    site.fails(&unresolved, 78, "cannot resolve").await?;
    let ahead = Shim::create(preload::library()?, &site.path("shim"), &site.path("none"), false)?;
    ahead.set(Word::WallOffsetNs, 3 * 3600 * 1_000_000_000)?;
    let create =
        format!("serve --data-dir ~/a --address @1 --port {PORT} --prepare --set admin-listen=127.0.0.1:0");
    ensure!(run(&site.args(&create), &ahead.env(), b"", LIMIT).await?.status.success());
    site.fails(&unresolved, 1, "cannot resolve").await?;

    let early = run(&site.args("serve --data-dir ~/a --existing"), &[], b"", LIMIT).await?;
    ensure!(early.status.code() == Some(1), "{early:?}");
    let refused = follow(&early.stderr, "invite").await?;
    for (advice, start) in [(&refused, "cert ca --renew"), (&early, "invite"), (&early, "serve")] {
        let followed = follow(&advice.stderr, start).await?;
        ensure!(followed.status.success(), "{followed:?}");
    }
    let _server = site.serve("a", "--existing").await?;
    site.ok("cert revoked --node @1:7070").await?;
    site.fails("cert ca --renew --dir ~/none", 1, "pass the CA's directory").await
}

#[tokio::test]
async fn every_server_allows_a_restart_while_the_clock_is_wrong() -> Result<()> {
    const TWO_YEARS_NS: i64 = 2 * 365 * 86_400 * 1_000_000_000;
    let site = Site::new()?;
    let _first = site.first().await?;
    join(&site, 2).await?.kill()?;
    let clock = Shim::create(preload::library()?, &site.path("shim"), &site.path("none"), false)?;
    let files = |section: &str| {
        format!("--set {section}.cert=~/m2/certs/node.crt --set {section}.key=~/m2/certs/node.key")
    };
    let node = "node --data-dir ~/n --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0";
    let starts = [
        "serve --data-dir ~/m2 --existing".to_owned(),
        format!("{node} --set cluster-tls.ca=~/m2/certs/ca.crt {}", files("cluster-tls")),
        format!("{node} --router-listen 127.0.0.1:0 {}", files("router.tls")),
        format!("router --listen 127.0.0.1:0 --nodes @1:7070 {}", files("tls")),
    ];
    for (offset_ns, reason) in [(TWO_YEARS_NS, "expired at"), (-TWO_YEARS_NS, "not valid before")] {
        clock.set(Word::WallOffsetNs, offset_ns.cast_unsigned())?;
        for start in &starts {
            let output = run(&site.args(start), &clock.env(), b"", LIMIT).await?;
            let said = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.code() == Some(1) && said.contains(reason), "{start}: {output:?}");
        }
    }
    site.serve("m2", "--existing").await.map(drop)
}

#[tokio::test]
async fn of_several_certificates_those_in_use_are_kept() -> Result<()> {
    let site = Site::new()?;
    let _first = site.first().await?;
    let unused = site.invite("@2 --out ~/unused").await?;
    let used = site.invite("@2 --out ~/2").await?;
    let renewal = site.invite("@2 --renew --out ~/renewal").await?;
    ensure!(
        unused < used && used < renewal && used.contains("-invitation-") && renewal.contains("-renewal-")
    );
    let _second = site.serve("b", "--join ~/2").await?;

    let revoke = format!("cert revoke {unused} {used} {renewal} --node @1:7070 --cert-dir ~/a/certs");
    let output = run(&site.args(&revoke), &[], b"", LIMIT).await?;
    let (printed, said) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success() && printed.lines().count() == 2, "{printed}{said}");
    ensure!(said.contains(&site.expand(&format!("kept {used}: "))), "{said}");
    site.fails(&format!("cert revoke {used} --node @1:7070"), 1, "uses this certificate").await?;
    site.fails(&format!("cert revoke {used} ~/none --node @1:7070"), 1, "failed to revoke 1 of 2").await?;
    site.ok("put users 1 {}").await.map(drop)
}

#[tokio::test]
async fn doctor_warns_about_a_build_for_tests_but_not_about_the_tokens_that_serve_chose() -> Result<()> {
    let site = Site::new()?;
    let mut open = site.serve("open", "--port 0 --set listen=@9:7070").await?;
    let url = open.line("ready: ", LIMIT).await?;
    let said = site.ok(&format!("doctor --router {url}")).await?;
    ensure!(!said.contains("not required"), "{said}");
    let first = site.first().await?;
    site.ok("token create shop --right read").await?;
    let said = site.ok("doctor").await?;
    // The binary under test has test hooks, which matter once other machines can reach it.
    let warns =
        |log: String| log.lines().any(|line| line.contains("WARN") && line.contains("has test hooks"));
    ensure!(warns(first.stderr()) && !warns(open.stderr()) && said.contains("has test hooks"), "{said}");
    ensure!(said.contains(r#"after a leak: "shop""#) && !said.contains(r#""admin""#), "{said}");
    Ok(())
}
