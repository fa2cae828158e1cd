//! Runs a page's examples in one shell, against a `borough dev` cluster.
//!
//! Traffic stays on loopback: an example that names another address is rejected before anything
//! runs, the environment is empty, and the only network clients on the path are `borough` and
//! curl, whose expanded arguments `prelude.sh` checks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use borough_launch::local_cluster::Port;
use jepsen_tests::cluster::Timing;
use jepsen_tests::http::Http;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::page::{Example, root};

const TOOLS: &str =
    "bash cat cmp curl cut date diff grep gzip head od rm sed sha256sum sleep sort tail tr wc";
const LOOPBACK: &str = "127.0.0.1:";
const PRELUDE: &str = include_str!("prelude.sh");
/// Ends a start or a page that hangs.
const LIMIT: Duration = Duration::from_secs(600);

/// Runs the examples against a new cluster, in the directory that holds its files.
pub async fn run_alone(examples: &[&Example]) -> Result<()> {
    let mut dev = Dev::start().await?;
    let result = run(examples, dev.home.path(), dev.port).await;
    dev.process.kill().await?;
    result
}

/// Runs the examples in a new directory, against the cluster in `shared` or else a new one. After a success, the
/// cluster is cleared and left there for the next page.
pub async fn run_shared(examples: &[&Example], shared: &mut Option<Dev>) -> Result<()> {
    let dev = match shared.take() {
        Some(dev) => dev,
        None => Dev::start().await?,
    };
    run(examples, new_home()?.path(), dev.port).await?;
    Box::pin(dev.clear()).await.context("clear the cluster")?;
    *shared = Some(dev);
    Ok(())
}

async fn run(examples: &[&Example], home: &Path, port: u16) -> Result<()> {
    for example in examples {
        if let Some(address) = remote_address(&example.command) {
            bail!("{address} is not 127.0.0.1:PORT; change it or mark the block `not-run`");
        }
    }
    let mut ports = Ports(BTreeMap::from([(8080, Port::fixed(port))]));
    let mut script = format!("{PRELUDE}\nexport BOROUGH_ROUTER=http://{LOOPBACK}{port}\n");
    for (index, example) in examples.iter().enumerate() {
        let command = ports.replace(&example.command)?;
        script += &format!("{{ {command}\n}} >~/{index}.out 2>&1\necho $? >~/{index}.status\n");
    }
    let mut shell =
        command(home, "bash")?.args(["-c", &script]).stdin(Stdio::piped()).process_group(0).spawn()?;
    let stdin = shell.stdin.take();
    let finished = timeout(LIMIT, shell.wait()).await;
    drop(stdin);

    let mut failures = Vec::new();
    for (index, Example { command, output, status, .. }) in examples.iter().enumerate() {
        let printed = fs::read_to_string(home.join(format!("{index}.out"))).unwrap_or_default();
        let Ok(exited) = fs::read_to_string(home.join(format!("{index}.status"))) else {
            let errors = fs::read_to_string(home.join("bash.err"))?;
            failures.push(format!("$ {command}\ndid not finish: {finished:?}\n{printed}{errors}"));
            break;
        };
        let exited: u8 = exited.trim().parse()?;
        if exited != *status || !(output.is_empty() || matches(&ports.replace(output)?, &printed)) {
            failures
                .push(format!("$ {command}\nexpected exit {status}:\n{output}got exit {exited}:\n{printed}"));
        }
    }
    super::report(&failures)
}

fn new_home() -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let home = dir.path();
    fs::create_dir(home.join("bin"))?;
    symlink(jepsen_tests::cluster::binary::path()?.canonicalize()?, home.join("bin/borough"))?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    for tool in TOOLS.split(' ') {
        let found = std::env::split_paths(&path).map(|dir| dir.join(tool)).find(|file| file.is_file());
        symlink(found.with_context(|| format!("the examples need {tool}"))?, home.join("bin").join(tool))?;
    }
    // Copied, because an import writes its progress beside the input.
    let samples = "jepsen-tests/data/jsonplaceholder";
    fs::create_dir_all(home.join(samples))?;
    for entry in fs::read_dir(root()?.join(samples))? {
        let entry = entry?;
        fs::copy(entry.path(), home.join(samples).join(entry.file_name()))?;
    }
    Ok(dir)
}

fn command(home: &Path, tool: &str) -> Result<Command> {
    let mut command = Command::new(home.join("bin").join(tool));
    command.current_dir(home).env_clear().env("HOME", home).env("PATH", home.join("bin"));
    command.stdin(Stdio::null()).stderr(File::create(home.join(format!("{tool}.err")))?).kill_on_drop(true);
    Ok(command)
}

/// A `borough dev` cluster. Its servers die with it.
pub struct Dev {
    // Dropped in this order: the process before its directory.
    process: Child,
    home: TempDir,
    port: u16,
}

impl Dev {
    async fn start() -> Result<Self> {
        let home = new_home()?;
        let mut dev = command(home.path(), "borough")?;
        dev.args(["dev", "--port", "0", "--shards", "2"]).envs(Timing::Steady.dev_env());
        let mut process = dev.stdout(Stdio::piped()).spawn()?;
        let mut stdout = BufReader::new(process.stdout.as_mut().context("no stdout")?);
        let mut line = String::new();
        let read = timeout(LIMIT, stdout.read_line(&mut line)).await;
        let Some(port) = line.trim().strip_prefix("ready: http://127.0.0.1:") else {
            let errors = fs::read_to_string(home.path().join("borough.err"))?;
            bail!("borough dev did not start: {read:?}\n{errors}");
        };
        Ok(Self { process, home, port: port.parse()? })
    }

    /// Leaves only an empty `users`, as in a new cluster.
    async fn clear(&self) -> Result<()> {
        let http = Http::new(&format!("http://{LOOPBACK}{}", self.port))?;
        let admin = http.rust_client().build()?.admin();
        for subscription in admin.subscriptions().await? {
            admin.delete_subscription(&subscription.name).await?;
        }
        let collections = admin.collections().await?;
        // A collection cannot be deleted while another refers to it.
        for collection in &collections {
            for reference in admin.references(&collection.name).await? {
                admin.delete_reference(&collection.name, &reference.name).await?;
            }
        }
        for collection in collections {
            admin.delete_collection(&collection.name).await?;
        }
        http.create_collection("users", &json!({})).await
    }
}

/// Maps the ports in the manual to ports that belong to this test.
struct Ports(BTreeMap<u16, Port>);

impl Ports {
    fn replace(&mut self, text: &str) -> Result<String> {
        let mut parts = text.split(LOOPBACK);
        let mut replaced = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (digits, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
            ensure!(!digits.is_empty(), "expected a port after {LOOPBACK} in {text}");
            let port = match digits.parse()? {
                0 => 0,
                shown => self.0.entry(shown).or_insert(Port::pick()?).number(),
            };
            replaced += &format!("{LOOPBACK}{port}{rest}");
        }
        Ok(replaced)
    }
}

/// The first URL, IP address or `host:port` that is neither on 127.0.0.1 nor taken from a variable.
fn remote_address(command: &str) -> Option<&str> {
    command.split(|c: char| c.is_whitespace() || "\"'=,();".contains(c)).find(|word| {
        let url = word.split_once("://").map(|(_, rest)| rest);
        let authority = url.unwrap_or(word).split('/').next().unwrap_or_default();
        match authority.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()) {
            Some((host, _)) => !matches!(host, "" | "127.0.0.1"),
            None => authority.parse::<Ipv4Addr>().is_ok() || url.is_some_and(|rest| !rest.starts_with('$')),
        }
    })
}

/// Whether `printed` is all of `shown`, where `...` stands for any text.
fn matches(shown: &str, printed: &str) -> bool {
    let (shown, printed) = (shown.trim_end(), printed.trim_end());
    let Some((first, rest)) = shown.split_once("...") else { return shown == printed };
    let (middle, last) = rest.rsplit_once("...").unwrap_or(("", rest));
    let Some(inner) = printed.strip_prefix(first).and_then(|rest| rest.strip_suffix(last)) else {
        return false;
    };
    middle.split("...").try_fold(inner, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

/// The arguments of each `borough` in a command line, including one started by `cargo run`.
pub fn borough_invocations(command: &str) -> Result<Vec<Vec<String>>> {
    let words = shlex::split(&command.replace("\\\n", " ")).with_context(|| format!("split {command}"))?;
    let cargo = ["cargo run ", "cargo install "].iter().any(|start| command.starts_with(start))
        && !command.contains(" -p ");
    let program = if cargo { "--" } else { "borough" };
    let simple_commands =
        words.split(|word| word.starts_with(['|', '&', ';', '<', '>']) || word.starts_with("2>"));
    Ok(simple_commands
        .map(|words| words.iter().skip_while(|word| *word != program).cloned().collect::<Vec<_>>())
        .filter(|arguments| !arguments.is_empty())
        .collect())
}

#[test]
fn output_must_match_in_full_except_for_ellipses() {
    assert!(matches("a\n", "a") && matches("a...c...e", "ab\ncde") && matches("a...", "a"));
    for (shown, printed) in [("a", "ab"), ("a...a", "a"), ("...b...a...", "ab"), ("a...c", "abcd")] {
        assert!(!matches(shown, printed), "{shown} matched {printed}");
    }
}

#[test]
fn addresses_outside_loopback_are_recognised() {
    for text in ["U=https://db.invalid/v1", "127.0.0.1:1,db.invalid:2", "192.0.2.1", "[2001:db8::1]:80"] {
        assert!(remote_address(text).is_some(), "{text}");
    }
    assert_eq!(remote_address(r#"http://127.0.0.1:8080/v1 "http://$ADMIN/x" {"a":1,"b":2}"#), None);
}

#[test]
fn borough_is_found_in_pipelines() {
    let found = borough_invocations("a | X=1 borough put \\\n 'b c' > d # borough e").unwrap();
    assert_eq!(found, [["borough", "put", "b c"]]);
}
