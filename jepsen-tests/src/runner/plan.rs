//! What to run.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough_launch::proxy::End;

use super::default_artefacts;
use crate::cluster::binary;
use crate::fault::preload;
use crate::nemesis::{EMBEDDED, Means, Nemesis, PAST_ROUTERS, left_out, schedule, zones};
use crate::workload::{Through, Workload};

/// The variable that names another build of the binary.
const OTHER_BINARY: &str = "JEPSEN_OTHER_BIN";

/// A node's storage engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    Sled,
    Fjall,
}

impl Engine {
    pub fn name(self) -> &'static str {
        match self {
            Self::Sled => "sled",
            Self::Fjall => "fjall",
        }
    }

    /// The engine of this name.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Sled, Self::Fjall].into_iter().find(|engine| engine.name() == name)
    }
}

/// A run before it begins.
#[derive(Debug, Clone)]
pub struct Plan {
    pub workload: Workload,
    pub nemeses: Vec<Nemesis>,
    /// Of one round of faults. Rounds repeat until the run has its quota of faults and successes.
    pub length: Duration,
    pub seed: u64,
    pub nodes: usize,
    pub shards: u32,
    /// See [`Self::starting_small`].
    pub start_small: bool,
    /// Sequential callers.
    pub callers: u64,
    /// Calls a second that all callers together aim at.
    pub rate: f64,
    pub routers: usize,
    /// Whether every node runs a router, and callers use those.
    pub embedded_router: bool,
    /// Under which the run gets a directory of its own.
    pub artefacts: Option<PathBuf>,
    pub engine: Option<Engine>,
    /// Whether the nodes have `raft.lease-reads` on.
    pub lease_reads: bool,
    pub through: Through,
    /// Another build of the binary, for `upgrade`; else `JEPSEN_OTHER_BIN`.
    pub other_binary: Option<PathBuf>,
    /// A rule that all nodes break on purpose (the feature `defects` of the binary), to see that it is found.
    pub defect: Option<String>,
}

impl Plan {
    pub fn new(workload: Workload, nemeses: Vec<Nemesis>, length: Duration, seed: u64) -> Self {
        let nodes = nemeses.iter().map(|nemesis| nemesis.nodes_wanted()).max().unwrap_or(3).max(3);
        let routers = if nemeses.contains(&Nemesis::Zones) { zones::NAMES.len() } else { 2 };
        Self {
            workload,
            nemeses,
            length,
            seed,
            nodes,
            shards: 8,
            start_small: false,
            callers: 12,
            rate: 300.0,
            routers,
            embedded_router: false,
            artefacts: None,
            engine: None,
            lease_reads: false,
            through: Through::Rest,
            other_binary: None,
            defect: None,
        }
    }

    /// The same run on a cluster that is created with `--start-small`.
    pub fn starting_small(self) -> Self {
        Self { shards: 1, start_small: true, ..self }
    }

    /// Names of the nemeses.
    pub fn nemesis_names(&self) -> String {
        self.nemeses.iter().map(|nemesis| nemesis.name()).collect::<Vec<_>>().join(",")
    }

    /// Workload and nemeses.
    pub fn name(&self) -> String {
        format!("{}/{}", self.workload.name(), self.nemesis_names())
    }

    /// A directory for this run alone.
    pub fn dir(&self) -> PathBuf {
        let root = self.artefacts.clone().unwrap_or_else(default_artefacts);
        let name =
            format!("{}-{}-{}", self.workload.name(), self.nemesis_names().replace(',', "+"), self.seed);
        let mut dirs = (1_u32..)
            .map(|number| root.join(if number == 1 { name.clone() } else { format!("{name}.{number}") }));
        dirs.find(|dir| !dir.exists()).unwrap_or(root)
    }

    /// A caller's pause between two calls.
    pub fn pause(&self) -> Duration {
        // The bounds keep a rate of nothing from being a pause without end.
        Duration::from_secs_f64((self.callers as f64 / self.rate).clamp(0.0001, 10.0))
    }

    /// The library that nodes are to run with, if they are and there is one.
    pub fn preload(&self) -> Option<&'static Path> {
        let any = |needs: fn(&Nemesis) -> bool| self.nemeses.iter().any(needs);
        any(|nemesis| nemesis.needs_preload() || *nemesis == Nemesis::Mix).then(preload::library)?.ok()
    }

    /// The other build, where one was named.
    pub fn other_binary(&self) -> Option<PathBuf> {
        self.other_binary.clone().or_else(|| binary::named(OTHER_BINARY))
    }

    /// Whether nodes journal their file changes, so that a power loss can undo them.
    pub(super) fn needs_journal(&self) -> bool {
        self.nemeses.iter().any(|nemesis| nemesis.needs_journal() || *nemesis == Nemesis::Mix)
    }

    /// Whether leaders are killed or paused at a crash point of a transaction. A power loss could rearm the point,
    /// releases have no crash points, and a single shard reaches none.
    pub(super) fn interrupts_transactions(&self) -> bool {
        let hits_leaders =
            self.nemeses.iter().any(|it| matches!(it, Nemesis::KillLeader | Nemesis::PauseLeader));
        hits_leaders
            && self.workload.spans_shards()
            && !self.start_small
            && !self.needs_journal()
            && !self.nemeses.contains(&Nemesis::Upgrade)
    }

    /// What there is to make faults on.
    pub fn means(&self) -> Means {
        let past_routers = self.through == Through::Direct;
        Means {
            nodes: self.nodes,
            preload: self.preload().is_some(),
            past_routers,
            embedded: self.embedded_router,
        }
    }

    /// What `mix` does without here, and why.
    pub fn left_out(&self) -> Vec<String> {
        if !self.nemeses.contains(&Nemesis::Mix) {
            return Vec::new();
        }
        let no_preload = || preload::library().err().map_or_else(String::new, |error| format!("{error:#}"));
        left_out(self.means(), no_preload)
    }

    /// Whether each nemesis has a fault that is due within the run.
    pub(super) fn long_enough(&self) -> anyhow::Result<()> {
        let events = schedule(&self.nemeses, self.seed, self.length, self.means());
        for (lane, nemesis) in self.nemeses.iter().enumerate() {
            let first =
                events.iter().find(|event| event.lane == lane).map_or(Duration::ZERO, |event| event.at);
            ensure!(
                first <= self.length,
                "{} s is too short: with this seed the first fault of {} is due after {:.1} s",
                self.length.as_secs(),
                nemesis.name(),
                first.as_secs_f64()
            );
        }
        Ok(())
    }

    /// What was named must be there, and what is to be shown possible: a name that is wrong is no machine that lacks something.
    ///
    /// # Errors
    /// The file that is not there or is something else, what cannot be built, or a length that lets no fault happen.
    pub fn named(&self) -> anyhow::Result<()> {
        let any = |needs: fn(&Nemesis) -> bool| self.nemeses.iter().any(needs);
        if let Some(path) = self.other_binary()
            && (self.other_binary.is_some() || any(|nemesis| nemesis.needs_other_build()))
        {
            binary::ensure_runs(&path).context("the other build")?;
        }
        ensure!(
            self.nemeses.len() == 1 || !self.nemeses.contains(&Nemesis::CopiedDirectory),
            "copied-directory must run alone: a copy may replace a node that another fault has stopped"
        );
        self.long_enough()?;
        let binary = binary::path()?;
        if any(|nemesis| nemesis.needs_other_build())
            && let Some(other) = self.other_binary()
        {
            let same = binary::are_equal(binary, &other)?;
            ensure!(!same, "{} is the build under test: nothing would be upgraded", other.display());
        }
        if cfg!(target_os = "linux") && any(|nemesis| nemesis.needs_preload() || *nemesis == Nemesis::Mix) {
            let library = binary::preload()?;
            // One that was not named and does not load is what this machine lacks.
            if binary::named(binary::PRELOAD).is_some() {
                preload::library().with_context(|| format!("{}={}", binary::PRELOAD, library.display()))?;
            }
        }
        Ok(())
    }

    /// Why its workload, clients, settings and faults do not go together on any machine.
    pub(super) fn conflict(&self) -> Option<String> {
        let least = self.nemeses.iter().map(|nemesis| nemesis.nodes_min()).max().unwrap_or(1);
        if self.nodes < least {
            return Some(format!("{} needs at least {least} nodes", self.nemesis_names()));
        }
        if self.workload.spans_shards() && self.through != Through::Rest {
            return Some(format!("{} runs only over REST", self.workload.name()));
        }
        if self.workload == Workload::Combined && self.nemeses.iter().any(|nemesis| nemesis.needs_clocks()) {
            return Some("combined waits for documents to expire, which wrong clocks can put off".to_owned());
        }
        let direct = self.through == Through::Direct || self.workload.takes_backups();
        if direct && self.nemeses.contains(&Nemesis::NewAddresses) {
            return Some(
                "new-addresses: direct clients cannot find a cluster whose nodes have all moved".to_owned(),
            );
        }
        let of_routers = self.nemeses.iter().find(|nemesis| nemesis.meets_routers_alone());
        if let Some(nemesis) = of_routers.filter(|_| self.through == Through::Direct) {
            return Some(format!("{}: {PAST_ROUTERS}", nemesis.name()));
        }
        self.needs_separate_routers().filter(|_| self.embedded_router)
    }

    /// Why it cannot be run here, when it cannot.
    pub fn skipped(&self) -> Option<String> {
        if let Some(reason) = self.conflict() {
            return Some(reason);
        }
        if self.nemeses.iter().any(|nemesis| nemesis.needs_other_build()) && self.other_binary().is_none() {
            return Some(format!("no other build: pass --other-binary or set {OTHER_BINARY}"));
        }
        if self.nemeses.iter().any(|nemesis| nemesis.needs_links()) {
            let address = End::Node(1).outbound()?;
            if let Err(error) = TcpListener::bind((address, 0)) {
                return Some(format!(
                    "link faults need extra loopback addresses, such as {address}: {error}"
                ));
            }
        }
        if self.nemeses.iter().any(|nemesis| nemesis.needs_preload()) {
            let other = self.nemeses.iter().any(|nemesis| nemesis.needs_other_build());
            let other = other.then(|| self.other_binary()).flatten();
            let loads = preload::library()
                .and_then(|library| other.map_or(Ok(()), |binary| preload::ensure_loads(library, &binary)));
            return loads.err().map(|error| format!("{error:#}"));
        }
        None
    }

    /// Why it cannot be run through embedded routers, when it cannot.
    fn needs_separate_routers(&self) -> Option<String> {
        if let Some(nemesis) = self.nemeses.iter().find(|nemesis| nemesis.needs_separate_routers()) {
            return Some(format!("{}: {EMBEDDED}", nemesis.name()));
        }
        (self.workload == Workload::Combined && !super::judge::has_faults(&self.nemeses)).then(|| {
            "combined allows no failed attempt without a fault, but removes a node and so its router"
                .to_owned()
        })
    }

    /// [`Options::embedded_routers`](crate::cluster::Options::embedded_routers).
    pub(super) fn embedded_routers(&self) -> usize {
        let replaces =
            self.workload == Workload::Combined || self.nemeses.iter().any(|it| it.changes_members());
        if self.embedded_router { self.nodes + usize::from(replaces) } else { 0 }
    }

    /// The command that runs it again.
    pub fn command(&self) -> String {
        let variables = [binary::BINARY, binary::PRELOAD].into_iter().filter_map(|name| {
            let value = binary::named(name)?;
            Some(format!("{name}={} ", quoted(&value)))
        });
        let mut command: String = variables.collect();
        let shards =
            if self.start_small { "--start-small".to_owned() } else { format!("--shards {}", self.shards) };
        command.push_str(&format!(
            "cargo run --release -p jepsen-tests -- --workload {} --nemesis {} --seconds {} --seed {} --nodes {} \
             {shards} --concurrency {} --rate {} --routers {}",
            self.workload.name(),
            self.nemesis_names(),
            self.length.as_secs(),
            self.seed,
            self.nodes,
            self.callers,
            self.rate,
            self.routers
        ));
        command.push_str(match self.through {
            Through::Rest => "",
            Through::Client => " --client",
            Through::Direct => " --direct",
        });
        let other =
            self.other_binary().filter(|_| self.nemeses.iter().any(|nemesis| nemesis.needs_other_build()));
        if let Some(path) = other {
            command.push_str(&format!(" --other-binary {}", quoted(&path)));
        }
        if self.embedded_router {
            command.push_str(" --embedded-router");
        }
        if let Some(defect) = &self.defect {
            command.push_str(&format!(" --defect {defect}"));
        }
        if let Some(engine) = self.engine {
            command.push_str(&format!(" --engine {}", engine.name()));
        }
        if self.lease_reads {
            command.push_str(" --lease-reads");
        }
        if let Some(path) = &self.artefacts {
            command.push_str(&format!(" --artefacts {}", quoted(path)));
        }
        command
    }
}

/// A path as one word for a shell.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}
