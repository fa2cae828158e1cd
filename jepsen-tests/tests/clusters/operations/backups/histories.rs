//! Generated histories of writes, changes of definitions, backups and restores, some of which are killed and repeated.
//!
//! After each restore, the cluster must equal the model in documents, definitions and jobs. A restore may fail only for
//! a reason that the model knows. `JEPSEN_FULL=1` runs more and longer histories, and `JEPSEN_SEED` runs one.

mod application;
mod model;
mod observe;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use jepsen_tests::cluster::process::{Process, run};
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use self::model::{BRIEF, CARDS, LISTS, Model, Scope};
use super::moments::moment;
use super::{Shell, encrypted, one_node};
use crate::size;

const TENANTS: u32 = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_restore_equals_the_model_or_fails() -> Result<()> {
    let seeds = match std::env::var("JEPSEN_SEED") {
        Ok(seed) => vec![seed.parse()?],
        Err(_) => (1..=size::pick(1, 8)).collect(),
    };
    for seed in seeds {
        let (cluster, target) = &tokio::try_join!(Box::pin(one_node()), Box::pin(one_node()))?;
        let mut history = History::new(cluster, seed).await?;
        let result = Box::pin(history.run(target)).await;
        println!("seed {seed}: {:?}", history.tally);
        result.with_context(|| format!("{}\nJEPSEN_SEED={seed} failed", history.notes.join("\n")))?;
    }
    Ok(())
}

#[derive(Clone)]
struct Moment {
    time_ms: u64,
    model: Model,
    era: u32,
}

#[derive(Clone, Copy)]
enum Step {
    Command(&'static str),
    Undo,
    Partition,
    Replace,
    ReplaceTwice,
    Brief,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tally {
    /// The command changed something, to exactly what the model says.
    Replaced,
    Undone,
    /// It was right to change nothing.
    Idle,
    /// It exited with 1, and did less than the model says.
    Failed,
    // The rest are counted in addition.
    KeptLaterWrites,
    RestoredDefinitions,
    RestoredBrief,
    Killed,
}

struct History<'a> {
    cluster: &'a Cluster,
    shell: Shell,
    http: Http,
    rng: StdRng,
    model: Model,
    moments: Vec<Moment>,
    /// Grows when a collection is created, deleted or replaced. A restore in place may refuse to span that.
    era: u32,
    /// How long the last restore took.
    restore_time: Duration,
    tally: BTreeMap<Tally, u32>,
    /// What has happened, for the report of a failure.
    notes: Vec<String>,
}

impl<'a> History<'a> {
    async fn new(cluster: &'a Cluster, seed: u64) -> Result<Self> {
        let (private, _) = encrypted::keygen(cluster, "key").await?;
        Ok(Self {
            cluster,
            shell: Shell::new(cluster, "history").with("BOROUGH_KEY_FILE", private),
            http: cluster.http(),
            rng: StdRng::seed_from_u64(seed),
            model: Model::default(),
            moments: Vec::new(),
            era: 0,
            restore_time: Duration::ZERO,
            tally: BTreeMap::new(),
            notes: Vec::new(),
        })
    }

    async fn run(&mut self, target: &Cluster) -> Result<()> {
        self.create(LISTS).await?;
        self.create(CARDS).await?;
        self.toggle_reference().await?;
        self.command("backup run --to @").await?;
        self.work(30).await?;
        for round in 0..size::pick(2_usize, 6) {
            let reshape = ["cluster split 0 --wait", "cluster merge 1 --wait"].get(round).copied();
            let mut steps = vec![Step::Replace, Step::ReplaceTwice, Step::Brief, Step::Partition];
            steps.extend([Step::Undo; 4]);
            steps.push(Step::Command(reshape.unwrap_or("backup run --to @ --full")));
            steps.shuffle(&mut self.rng);
            for step in steps {
                Box::pin(self.take(step)).await?;
            }
        }
        self.command("cluster check --indexes").await?;
        self.restore_elsewhere(target).await?;
        let count = |kind| self.tally.get(&kind).copied().unwrap_or(0);
        let needed = [
            Tally::Replaced,
            Tally::Undone,
            Tally::KeptLaterWrites,
            Tally::RestoredDefinitions,
            Tally::RestoredBrief,
            Tally::Killed,
        ];
        ensure!(needed.into_iter().all(|kind| count(kind) > 0), "too little has happened");
        let (done, not_done) =
            (count(Tally::Replaced) + count(Tally::Undone), count(Tally::Idle) + count(Tally::Failed));
        ensure!(done > not_done, "most restores failed or changed nothing");
        Ok(())
    }

    async fn take(&mut self, step: Step) -> Result<()> {
        if self.rng.random() {
            self.command("backup run --to @").await?;
        }
        let first = self.moments.len();
        self.work(14).await?;
        match step {
            Step::Command(line) => self.command(line).await,
            Step::Undo => {
                let (start, end) = (self.rng.random_range(first..first + 4), self.rng.random_range(8..14));
                // Some intervals span backups and earlier restores.
                let start = if self.rng.random_bool(0.2) { self.rng.random_range(0..=start) } else { start };
                self.in_place(start, Some(first + end)).await
            }
            Step::Partition => {
                let start = self.rng.random_range(first.saturating_sub(14)..first + 4);
                self.in_place(start, None).await
            }
            Step::Replace => {
                let index = self.rng.random_range(0..first + 10);
                self.replace(index, None, true).await
            }
            Step::ReplaceTwice => {
                let (index, name) = (self.rng.random_range(first..first + 10), self.any_collection());
                self.replace(index, Some(&name), false).await?;
                self.work(6).await?;
                // To a moment before or after the first restore, with no backup of our own in between.
                let index = self.rng.random_range(first + 8..self.moments.len());
                if self.rng.random() {
                    self.replace(index, None, false).await
                } else {
                    self.in_place(index, None).await
                }
            }
            Step::Brief => {
                self.delete(BRIEF).await?;
                self.create(BRIEF).await?;
                self.work(14).await?;
                let index = self.moments.len() - self.rng.random_range(1..5);
                self.delete(BRIEF).await?;
                self.work(3).await?;
                let only = self.rng.random::<bool>().then_some(BRIEF);
                self.replace(index, only, false).await
            }
        }
    }

    fn note(&mut self, text: String) {
        self.notes.push(text);
    }

    fn count(&mut self, kind: Tally, if_so: bool) {
        *self.tally.entry(kind).or_default() += u32::from(if_so);
    }

    async fn remember(&mut self) -> Result<()> {
        let (time_ms, model) = (moment().await?, self.model.clone());
        self.note(format!("  moment {time_ms}"));
        self.moments.push(Moment { time_ms, model, era: self.era });
        Ok(())
    }

    async fn command(&mut self, line: &str) -> Result<()> {
        let printed = self.shell.ok(line).await?;
        self.note(format!("$ {line}\n{printed}"));
        Ok(())
    }

    fn start(&self, name: &str, line: &str) -> Result<Process> {
        Process::start(name, self.cluster.dir(), &self.shell.words(line), &self.shell.env)
    }

    /// Kills the command once it has closed a collection or written a document, or else at a random time.
    async fn interrupt(&mut self, line: &str, at_random: bool) -> Result<()> {
        let limit = self.restore_time.mul_f64(self.rng.random());
        let listing = async || {
            let mut bodies = Vec::new();
            for name in [LISTS, CARDS] {
                bodies.push(self.http.get(&format!("/v1/{name}?pageSize=1000")).send().await?.body);
            }
            anyhow::Ok(bodies)
        };
        let before = listing().await?;
        let (mut process, start) = (self.start("restore", line)?, Instant::now());
        while process.ended()?.is_none() {
            ensure!(start.elapsed() < HEAL_LIMIT, "{line} hangs: {}", process.stderr());
            if (at_random && start.elapsed() >= limit) || listing().await? != before {
                process.kill()?;
                self.count(Tally::Killed, true);
                break;
            }
            sleep(Duration::from_millis(5)).await;
        }
        self.note(format!("$ {line}\n{}{}(to be repeated)", process.stdout(), process.stderr()));
        Ok(())
    }

    /// Returns whether the command succeeded, and what the cluster holds afterwards.
    async fn restore(&mut self, line: &str) -> Result<(bool, Model)> {
        let start = Instant::now();
        let output = run(&self.shell.words(line), &self.shell.env, b"", HEAL_LIMIT).await?;
        self.restore_time = start.elapsed();
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        self.note(format!("$ {line}\n{printed}{}", output.status));
        ensure!(matches!(output.status.code(), Some(0 | 1)), "the command crashed, or its flags are wrong");
        Ok((output.status.success(), observe::cluster(&self.http).await?))
    }

    /// Restores whole collections. With `is_killed`, it does so twice, beside a backup job.
    async fn replace(&mut self, index: usize, only: Option<&str>, is_killed: bool) -> Result<()> {
        let then = self.moments[index].clone();
        // One collection alone could leave orphans, which the model does not have.
        let only = only.filter(|name| then.model.0.contains_key(*name));
        let only = only.filter(|_| self.model.replaced(&then.model, only).is_consistent());
        let expected = self.model.replaced(&then.model, only);
        let collection = only.map(|name| format!(" --collection {name}")).unwrap_or_default();
        let line = format!("restore --from @ --at {} --replace{collection}", then.time_ms);
        let mut job = is_killed.then(|| self.start("job", "backup run --to @ --every 1s")).transpose()?;
        if is_killed {
            self.interrupt(&line, false).await?;
        }
        let (succeeded, found) = self.restore(&line).await?;
        if let Some(job) = &mut job {
            job.terminate(HEAL_LIMIT).await?;
            self.note(format!("the backup job: {}{}", job.stdout(), job.stderr()));
        }
        ensure_equal(&expected, &found)?;
        let keeps_newer = only.is_none() && expected.0.len() > then.model.0.len();
        ensure!(succeeded != keeps_newer, "the exit code must say whether a newer collection was kept");
        let definitions = |model: &Model| {
            let of = |one: &model::Collection| {
                (
                    one.options.clone(),
                    one.is_unique,
                    one.refers,
                    Vec::from_iter(one.subscriptions.keys().cloned()),
                )
            };
            Vec::from_iter([LISTS, CARDS].map(|name| model.0.get(name).map(of)))
        };
        self.count(if found == self.model { Tally::Idle } else { Tally::Replaced }, true);
        self.count(Tally::RestoredDefinitions, definitions(&found) != definitions(&self.model));
        self.count(Tally::RestoredBrief, found.0.len() > self.model.0.len());
        (self.model, self.era) = (found, self.era + 1);
        Ok(())
    }

    /// Undoes the interval between two moments, or without an `end` puts a partition back.
    async fn in_place(&mut self, start: usize, end: Option<usize>) -> Result<()> {
        let later = end.into_iter().flat_map(|end| &self.moments[end..]);
        let later = Vec::from_iter(later.map(|moment| moment.model.clone()));
        let (start, end) = (self.moments[start].clone(), end.map(|end| self.moments[end].clone()));
        let partition =
            (end.is_none() || self.rng.random_bool(0.3)).then(|| self.rng.random_range(0..TENANTS));
        let mut scope = Scope { partition: partition.map(|id| id.to_string()), ..Scope::default() };
        if partition.is_none() || self.rng.random_bool(0.3) {
            scope.collections = [LISTS, CARDS][self.rng.random_range(0..2_usize)..].to_vec();
        }
        if end.is_some() && self.rng.random_bool(0.3) {
            scope.fields = ["owner", "title"][self.rng.random_range(0..2_usize)..].to_vec();
        }
        let sends_mail = self.rng.random_bool(0.3);
        let mut line = format!("restore --from @ --yes --at {}", start.time_ms);
        for (flag, value) in [
            ("until", end.as_ref().map(|end| end.time_ms.to_string()).unwrap_or_default()),
            ("partition", scope.partition.clone().unwrap_or_default()),
            ("collection", scope.collections.join(",")),
            ("fields", scope.fields.join(",")),
        ] {
            line.extend((!value.is_empty()).then(|| format!(" --{flag} {value}")));
        }
        line.extend(sends_mail.then_some(" --all-subscriptions"));
        if self.rng.random_bool(0.4) {
            let at_random = self.rng.random();
            self.interrupt(&line, at_random).await?;
        }
        let (succeeded, found) = self.restore(&line).await?;

        let undo =
            self.model.undo(&start.model, end.as_ref().map_or(&self.model, |end| &end.model), &later, &scope);
        let (mut expected, mut partial, mut is_allowed) = (self.model.clone(), self.model.clone(), true);
        for (name, key, document) in &undo.writes {
            is_allowed &= self.model.0.contains_key(name) && self.model.allows(name, document.as_ref());
            expected.store(name, key, document.clone(), sends_mail);
            if found.document(name, key) == document.as_ref() {
                partial.store(name, key, document.clone(), sends_mail);
            }
        }
        is_allowed &= expected.is_consistent();
        let may_refuse = !is_allowed || start.era != self.era;
        match (succeeded, undo.keeps) {
            (true, true) => bail!("the command exited with 0, but should have kept later writes: {undo:?}"),
            (true, false) => {
                ensure!(is_allowed, "the command exited with 0, but a definition refuses {undo:?}")
            }
            (false, false) => ensure!(may_refuse, "the restore failed for no reason"),
            (false, true) => {}
        }
        // Even a command that fails writes nothing but what the model says.
        ensure_equal(if may_refuse && !succeeded { &partial } else { &expected }, &found)?;
        ensure!(found.is_consistent(), "the restore has broken an index or a reference");
        let is_done = found == expected && found != self.model;
        self.count(Tally::Undone, is_done);
        self.count(Tally::KeptLaterWrites, is_done && undo.keeps);
        self.count(if found == expected { Tally::Idle } else { Tally::Failed }, !is_done);
        self.model = found;
        Ok(())
    }

    /// No restore has left a collection out of the backups, or has discarded an earlier moment.
    async fn restore_elsewhere(&mut self, target: &Cluster) -> Result<()> {
        self.command("backup run --to @").await?;
        let latest = self.model.clone();
        let earlier = Vec::from_iter(self.moments.iter().step_by(size::pick(100, 30)).cloned());
        self.shell = self.shell.with("BOROUGH_ROUTER", target.http().base());
        (self.http, self.model) = (target.http(), Model::default());
        let points = earlier.into_iter().map(|then| (format!(" --at {}", then.time_ms), then.model));
        for (point, expected) in points.chain([(String::new(), latest)]) {
            self.delete(BRIEF).await?;
            let (succeeded, found) = self.restore(&format!("restore --from @ --replace{point}")).await?;
            ensure!(succeeded, "the restore into another cluster failed");
            ensure_equal(&expected, &found)?;
            self.model = found;
        }
        Ok(())
    }
}

fn ensure_equal(expected: &Model, found: &Model) -> Result<()> {
    ensure!(
        expected == found,
        "the cluster differs from the model:\n{}",
        expected.differences(found).join("\n")
    );
    Ok(())
}
