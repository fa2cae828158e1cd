//! `borough serve` and `borough invite`, with each machine on a loopback address of its own.

// All of 127.0.0.0/8 is this machine's on Linux alone.
#![cfg(target_os = "linux")]

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_launch::plain_http::Http;
use borough_proto::health::doctor::Report;
use borough_proto::rest::http_api::ClusterStatus;
use jepsen_tests::cluster::process::{Process, run};
use jepsen_tests::wait::until;
use serde_json::Value;

use super::backups::moment;

pub const LIMIT: Duration = Duration::from_secs(60);
pub const PORT: u16 = 18484;
/// Tests run in parallel, and stop their servers often.
const QUIET: &str = "--set admin-listen=127.0.0.1:0 --set router.drain-delay=0s";

/// A temporary directory and a range of addresses. In a command, `@N` is machine N's address, and `~/` the directory.
pub struct Site {
    root: tempfile::TempDir,
    network: String,
    /// Keeps tests in this and other processes out of the range.
    _claim: TcpListener,
}

impl Site {
    pub fn new() -> Result<Self> {
        // At random, so that a range is rarely used again while its last servers are still exiting.
        let network = |_| format!("127.{}.{}", rand::random_range(100..200), rand::random::<u8>());
        Self::on_first_free((0..100).map(network))
    }

    fn on_first_free(networks: impl IntoIterator<Item = String>) -> Result<Self> {
        let claim = |network| Some((TcpListener::bind(format!("{network}.254:{PORT}")).ok()?, network));
        let (claim, network) = networks.into_iter().find_map(claim).context("no free range of addresses")?;
        Ok(Self { root: tempfile::Builder::new().prefix("it's a site").tempdir()?, network, _claim: claim })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn expand(&self, text: &str) -> String {
        text.replace('@', &format!("{}.", self.network)).replace("~/", &self.path("").to_string_lossy())
    }

    pub fn args(&self, line: &str) -> Vec<String> {
        line.split_whitespace().map(|word| self.expand(word)).collect()
    }

    /// Starts `borough serve` on the directory `name`.
    pub fn spawn(&self, name: &str, flags: &str) -> Result<Process> {
        Process::start(
            name,
            self.root.path(),
            &self.args(&format!("serve --data-dir ~/{name} {QUIET} {flags}")),
            &[],
        )
    }

    pub async fn serve(&self, name: &str, flags: &str) -> Result<Process> {
        let mut process = self.spawn(name, flags)?;
        process.line("ready: ", LIMIT).await?;
        Ok(process)
    }

    /// The first machine, in the directory `a`.
    pub async fn first(&self) -> Result<Process> {
        self.serve("a", &format!("--address @1 --port {PORT}")).await
    }

    /// What a shell has after loading `a/admin.env`.
    pub fn variables(&self) -> Vec<(String, String)> {
        let text = std::fs::read_to_string(self.path("a/admin.env")).unwrap_or_default();
        let words = shlex::split(&text).unwrap_or_default();
        words
            .iter()
            .filter_map(|word| word.split_once('='))
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    /// Runs a command as the operator, and returns its output.
    pub async fn ok(&self, line: &str) -> Result<String> {
        let output = run(&self.args(line), &self.variables(), b"", LIMIT).await?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    pub async fn fails(&self, line: &str, code: i32, reason: &str) -> Result<()> {
        let quiet = if line.starts_with("serve") { QUIET } else { "" };
        let output = run(&self.args(&format!("{line} {quiet}")), &self.variables(), b"", LIMIT).await?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(code) && said.contains(&self.expand(reason)),
            "{line}: expected {code} and {reason:?}, found {}: {said}",
            output.status
        );
        Ok(())
    }

    /// Returns the path of the kept certificate, as commands here write it.
    pub async fn invite(&self, flags: &str) -> Result<String> {
        let said = self.ok(&format!("invite {flags}")).await?;
        let path = Path::new(said.lines().last().context("no output")?.trim());
        Ok(format!("~/{}", path.strip_prefix(self.root.path())?.display()))
    }

    pub async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.ok(line).await?)?)
    }

    /// Waits until the one shard is on these nodes, and no operation runs.
    pub async fn settled(&self, router: &str, nodes: &[u64]) -> Result<()> {
        until(LIMIT, "the replicas to be in place", || async {
            let status = self.ok(&format!("cluster status --json --router https://{router}:{PORT}")).await?;
            let ClusterStatus { mut shards, operations, .. } = serde_json::from_str(&status)?;
            let mut found = shards.pop().context("no shards")?.replicas;
            found.sort_unstable();
            let is_busy = operations.iter().any(|operation| operation.state == "running");
            ensure!(shards.is_empty() && found == nodes && !is_busy, "{status}");
            Ok(())
        })
        .await
    }

    /// The advice of `doctor` on certificates.
    async fn certificate_advice(&self) -> Result<String> {
        let report: Report = serde_json::from_str(&self.ok("doctor --json").await?)?;
        Ok(report.findings.into_iter().filter(|it| it.check == "certificates").map(|it| it.fix).collect())
    }
}

fn mode(path: &Path) -> Result<u32> {
    Ok(path.metadata()?.permissions().mode() & 0o777)
}

#[test]
fn two_sites_never_share_their_addresses() -> Result<()> {
    let site = Site::new()?;
    ensure!(Site::on_first_free([site.network.clone()]).is_err());
    Ok(())
}

#[tokio::test]
async fn a_loopback_database_keeps_its_data_when_it_gets_an_address_and_moves() -> Result<()> {
    let site = Site::new()?;
    let mut server = site.serve("old", "--port 0 --set listen=@9:7070").await?;
    ensure!(server.stdout().starts_with("created cluster "), "{}", server.stdout());
    ensure!(server.stderr().contains("a new, empty one"), "{}", server.stderr());
    let url = server.line("ready: ", LIMIT).await?;
    site.ok(&format!(r#"put users 1 {{"a":1}} --router {url}"#)).await?;
    site.ok(&format!("token create admin --right read --router {url}")).await?;
    site.fails("serve --data-dir ~/old --address @1", 1, "another `borough serve`").await?;
    site.fails("invite @2 --data-dir ~/old --out ~/2", 1, "give it an address first").await?;
    server.kill()?;

    let mut server = site.serve("old", &format!("--address @1 --port {PORT}")).await?;
    ensure!(!server.stdout().contains("created"), "{}", server.stdout());
    ensure!(server.terminate(LIMIT).await?.success(), "{}", server.stderr());
    std::fs::rename(site.path("old"), site.path("a"))?;
    let mut server = site.serve("a", "--existing --address @2").await?;
    ensure!(server.stdout() == site.expand(&format!("ready: https://@2:{PORT}\n")), "{}", server.stdout());
    ensure!(site.json("get users 1").await?["a"] == 1);
    ensure!(site.json("cluster status --json").await?["firstSplitBytes"] == 16_u64 << 30);
    site.fails("get users 1 --token=", 1, "BOROUGH_TOKEN").await?;
    ensure!(Http::new().get(&site.expand(&format!("http://@2:{PORT}/v1/users/1")), LIMIT).await.is_err());
    ensure!((mode(&site.path("a"))?, mode(&site.path("a/admin.env"))?) == (0o700, 0o600));
    ensure!(
        borough_node_storage::store::kind_in(&site.path("a/node/engine"))
            == Some(borough_node::base::config::EngineKind::Fjall)
    );

    // The folder for workers is all that a backup needs.
    let conf = std::fs::read_to_string(site.path("a/backup/cluster.conf"))?;
    let nodes = conf.lines().find_map(|line| line.strip_prefix("BOROUGH_NODES=")).context("no nodes")?;
    let variables = [("BOROUGH_NODES".to_owned(), nodes.to_owned())];
    site.ok("backup keygen --out ~/encryption.key").await?;
    let args = site.args("backup run --to ~/backups --cert-dir ~/a/backup --key-file ~/encryption.key.pub");
    let output = run(&args, &variables, b"", LIMIT).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let args = [args, site.args("--router ftp://@7")].concat();
    ensure!(!run(&args, &variables, b"", LIMIT).await?.status.success(), "the variable won over --router");

    // The runbook for a mistake needs only `admin.env` and the private key.
    let began = moment().await?;
    site.ok("delete users 1").await?;
    let interval = format!("--at {began} --until {}", moment().await?);
    site.ok(&format!("restore --from ~/backups --key-file ~/encryption.key {interval} --yes")).await?;
    ensure!(site.json("get users 1").await?["a"] == 1);

    server.kill()?;
    std::fs::remove_dir_all(site.path("a/node"))?;
    site.fails("serve --data-dir ~/a", 74, "node/ is gone").await
}

#[tokio::test]
async fn a_start_names_the_settings_that_it_has_forgotten() -> Result<()> {
    const WARNING: &str = "lacks settings";
    let site = Site::new()?;
    std::fs::write(site.path("settings.toml"), "zone = \"north\"")?;
    for command in ["serve --data-dir ~/a --port 0", "node --data-dir ~/n --router-listen 127.0.0.1:0"] {
        let start = async |flags: &str| -> Result<String> {
            let line = format!("{command} --set listen=127.0.0.1:0 {QUIET} {flags}");
            let mut server = Process::start("server", &site.path(""), &site.args(&line), &[])?;
            server.line(if command.starts_with("serve") { "ready: " } else { "listening: " }, LIMIT).await?;
            server.kill()?;
            Ok(server.stderr())
        };
        let log = start("--config ~/settings.toml").await?;
        ensure!(!log.contains(WARNING), "{log}");
        let log = start("").await?;
        ensure!(
            log.contains(WARNING) && log.contains(&site.expand(": zone (from ~/settings.toml).")),
            "{log}"
        );
    }
    let record = std::fs::read_to_string(site.path("n/given-settings.json"))?;
    ensure!(record.contains("zone") && !record.contains("north"), "{record}");
    Ok(())
}

#[tokio::test]
async fn loopback_databases_need_only_their_own_port() -> Result<()> {
    let site = Site::new()?;
    let start = |name| {
        Process::start(name, &site.path(""), &site.args(&format!("serve --data-dir ~/{name} --port 0")), &[])
    };
    for mut server in [start("one")?, start("two")?] {
        let url = server.line("ready: ", LIMIT).await?;
        site.ok(&format!("put users 1 {{}} --if-absent --router {url}")).await?;
    }
    Ok(())
}

#[tokio::test]
async fn git_is_offered_no_key_or_token() -> Result<()> {
    let site = Site::new()?;
    let git = |args: &[&str]| -> Result<String> {
        let output = std::process::Command::new("git").args(args).current_dir(site.path("")).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    git(&["init", "--quiet"])?;
    // What is left of a directory that was emptied with `rm a/*`.
    std::fs::create_dir(site.path("a"))?;
    std::fs::write(site.path("a/.gitignore"), "")?;
    let prepare = format!("serve --data-dir ~/a --address @1 --port {PORT} --prepare {QUIET}");
    site.ok(&prepare).await?;
    // As release 0.5 has left it.
    std::fs::remove_file(site.path("a/.gitignore"))?;
    site.ok(&prepare).await?;
    site.invite("@2 --out ~/2.invite").await?;
    site.ok("backup keygen --out ~/encryption.key").await?;
    site.ok("cert ca --dir ~/new").await?;
    std::fs::create_dir(site.path("own"))?;
    site.ok("cert ca --dir ~/own").await?;
    let seen = git(&["ls-files", "--others", "--exclude-per-directory=.gitignore"])?;
    ensure!(seen == ".gitignore\nencryption.key.pub\nown/.gitignore\nown/ca.crt\n", "{seen}");
    Ok(())
}

#[tokio::test]
async fn a_refused_start_leaves_no_directory() -> Result<()> {
    let site = Site::new()?;
    let _taken = std::net::TcpListener::bind(site.expand("@1:18485"))?;
    std::fs::write(site.path("public.toml"), "[[router.auth.anonymous]]\ncollections = [\"users\"]")?;
    for (flags, code, reason) in [
        ("--existing", 74, "--prepare"),
        ("--address 0.0.0.0", 2, "own address"),
        ("--address https://@1", 2, "without a scheme"),
        ("--address 192.0.2.1", 1, "not an address of this machine"),
        ("--address @1 --port 18485", 1, "--port"),
        ("--address @1 --port 0", 78, "fixed port"),
        ("--set listen=0.0.0.0:7070", 78, "pass --address"),
        ("--set router.listen=[::]:8080", 78, "pass --address"),
        ("--set router.tls.behind-proxy=true", 78, "behind-proxy"),
        ("--set join=@2:7070", 78, "borough invite"),
        ("--set data-dir=~/b", 78, "--data-dir"),
        ("--address @1 --set cluster-tls.mode=prefer", 78, "cluster-tls.mode"),
        ("--address @1 --set router.tls={behind-proxy=false}", 78, "cannot be turned off"),
        ("--address @1 --config ~/public.toml", 78, "requires a token"),
        ("--join ~/public.toml", 78, "not a file from `borough invite`"),
    ] {
        site.fails(&format!("serve --data-dir ~/a {flags}"), code, reason).await?;
        ensure!(!site.path("a").exists(), "{flags}");
    }
    let variables = [("BOROUGH_TLS__BEHIND_PROXY".to_owned(), "true".to_owned())];
    let output = run(&site.args("serve --data-dir ~/a --address @1"), &variables, b"", LIMIT).await?;
    ensure!(
        String::from_utf8(output.stderr)?.contains("BOROUGH_TLS__BEHIND_PROXY") && !site.path("a").exists()
    );

    std::fs::create_dir_all(site.path("a/lost+found"))?;
    for (file, reason) in
        [("incarnation", "`borough node`"), ("dev.json", "`borough dev`"), ("notes", "\"notes\"")]
    {
        let path = site.path("a").join(file);
        std::fs::write(&path, "")?;
        site.fails("serve --data-dir ~/a", 74, reason).await?;
        std::fs::remove_file(path)?;
    }
    let said = site.ok(&format!("serve --data-dir ~/a --address @1 --port {PORT} --prepare {QUIET}")).await?;
    ensure!(said.starts_with("created cluster ") && !said.contains("ready"), "{said}");
    site.serve("a", "--existing").await?;
    Ok(())
}

#[tokio::test]
async fn an_invitation_admits_one_machine_and_the_third_brings_three_copies() -> Result<()> {
    let site = Site::new()?;
    let _a = site.first().await?;
    site.ok(r#"put users 1 {"a":1}"#).await?;
    site.fails("invite @1 --out ~/1", 1, "only machine").await?;
    site.invite("@2 --out ~/2").await?;
    site.fails("invite @3 --out ~/2", 1, "already exists").await?;
    let text = std::fs::read_to_string(site.path("2"))?;
    let ca_key = std::fs::read_to_string(site.path("a/certs/ca.key"))?;
    let token = site.variables().into_iter().find(|(name, _)| name == "BOROUGH_TOKEN").context("no token")?.1;
    ensure!(!text.contains(ca_key.lines().nth(2).context("a short key")?) && !text.contains(&token));
    ensure!(mode(&site.path("2"))? == 0o600);
    std::fs::write(site.path("half"), &text[..text.len() / 2])?;
    site.fails("serve --data-dir ~/b --join ~/half", 78, "damaged or incomplete").await?;
    std::fs::write(site.path("2"), format!("\u{feff}{}", text.replace('\n', "\r\n")))?;

    site.serve("b", "--join ~/2").await?.kill()?;
    site.fails("serve --data-dir ~/c --join ~/2", 74, "already used by node 2").await?;
    let _b = site.serve("b", "--join ~/2").await?;

    // The directory that was refused takes another invitation.
    let leaked = site.invite("@3 --out ~/leaked").await?;
    site.ok(&format!("cert revoke {leaked} --node @1:7070")).await?;
    site.fails("serve --data-dir ~/c --join ~/leaked", 78, "was revoked; make a new invitation").await?;
    site.invite("@3 --out ~/3").await?;
    site.ok("serve --data-dir ~/c --join ~/3 --prepare").await?;
    let _c = site.serve("c", "--existing").await?;
    let grown = site.json("cluster status --wait --json").await?;
    ensure!(grown["growth"].is_null(), "{grown}");
    ensure!(grown["shards"][0]["replicas"].as_array().is_some_and(|nodes| nodes.len() == 3), "{grown}");
    site.settled("@3", &[1, 2, 3]).await?;
    ensure!(
        borough_node_storage::store::kind_in(&site.path("c/node/engine"))
            == Some(borough_node::base::config::EngineKind::Fjall)
    );
    ensure!(site.json(&format!("get users 1 --router https://@3:{PORT}")).await?["a"] == 1);
    Ok(())
}

#[tokio::test]
async fn a_renewal_that_doctor_advises_is_taken_without_a_restart() -> Result<()> {
    let site = Site::new()?;
    let _a = site.first().await?;
    site.invite("@2 --out ~/2 --days 9").await?;
    let b = site.serve("b", "--join ~/2 --set renew-certificates=false").await?;
    until(LIMIT, "doctor's advice", || async {
        let advice = site.certificate_advice().await?;
        ensure!(
            advice.matches("borough invite").count() == 1 && advice.contains(&site.expand("@2 --renew")),
            "{advice}"
        );
        Ok(())
    })
    .await?;
    site.invite("@2 --renew --out ~/renewal").await?;
    site.fails("serve --data-dir ~/c --join ~/renewal", 78, "this is a renewal").await?;
    site.fails("serve --data-dir ~/b --install ~/2", 78, "this is an invitation").await?;
    site.fails("serve --data-dir ~/a --install ~/renewal", 78, "this machine is @1").await?;
    site.ok("serve --data-dir ~/b --install ~/renewal").await?;
    // It would find the files within ten seconds anyway.
    b.signal(nix::sys::signal::Signal::SIGHUP)?;
    until(LIMIT, "the warning to end", || async {
        let advice = site.certificate_advice().await?;
        ensure!(advice.is_empty(), "{advice}");
        Ok(())
    })
    .await?;
    let own = borough_launch::ca::read_certificates(&site.path("a/certs/node.crt"))?.remove(0);
    // Nodes record and exchange certificates once a second. Before that, neither would have one to offer.
    until(LIMIT, "both nodes to know the first one's certificate", || async {
        for name in ["a/node", "b/node"] {
            let known = borough_node::stored_certificates(&site.path(name));
            ensure!(known.iter().any(|known| known.key() == own.key()), "{name}");
        }
        Ok(())
    })
    .await?;
    for (node, is_offered) in [("@1:7070", true), ("@2:7070", false)] {
        use borough_proto::wire::{RenewalRequest, renewals_client::RenewalsClient};
        let channel =
            borough_launch::init::channel(&site.expand(node), Some(site.path("a/certs").as_path()))?;
        let request = RenewalRequest { key_sha256: own.key().to_vec().into(), clock_ms: 0 };
        let reply = RenewalsClient::new(channel).fetch(request).await?.into_inner();
        ensure!(reply.der.is_empty() != is_offered, "{node}");
    }
    site.ok(&format!("put users 1 {{}} --router https://@2:{PORT}")).await.map(drop)
}
