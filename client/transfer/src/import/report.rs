//! Counts the results of rows, prints errors and the summary, and decides whether the command failed.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use indicatif::{HumanBytes, HumanCount, ProgressBar};

use super::progress::Progress;
use super::rows::{Document, Place, Status, counted};
use crate::cli::ImportArgs;
use crate::stdio::say;

const ERRORS_SHOWN: u64 = 20;
const DANGLING_ADVICE: &str = "note: some rows name a missing target. Import the targets, and then repeat this import. \
    If rows refer to each other in a cycle, run `borough reference delete`, repeat this import, and create the \
    reference again";
const CONFLICT_ADVICE: &str = "note: each key holds one document. To keep several rows that share an id, import \
    them into a new collection with --sort FIELD or --generate-ids";

pub struct Report<'a> {
    args: &'a ImportArgs,
    progress: Progress,
    pub bar: ProgressBar,
    error_file: Option<BufWriter<File>>,
    started: Instant,
    save_failed: bool,
    has_dangling: bool,
    has_conflict: bool,
    /// Errors, documents written and their bytes, in this run only.
    errors: u64,
    written: u64,
    bytes: u64,
}

impl<'a> Report<'a> {
    pub fn new(args: &'a ImportArgs, progress: Progress, bar: ProgressBar) -> Result<Self> {
        let mut error_file = None;
        if let Some(path) = &args.errors {
            let is_input =
                path.canonicalize().is_ok_and(|path| Some(path) == args.file().canonicalize().ok());
            ensure!(!is_input, "--errors must not name the input file");
            let file = File::options().create(true).append(true).open(path);
            error_file = Some(BufWriter::new(file.with_context(|| format!("open {}", path.display()))?));
        }
        let started = Instant::now();
        Ok(Self {
            args,
            progress,
            bar,
            error_file,
            started,
            save_failed: false,
            has_dangling: false,
            has_conflict: false,
            errors: 0,
            written: 0,
            bytes: 0,
        })
    }

    pub fn note(&self, text: &str) {
        self.bar.suspend(|| say(text));
    }

    /// Whether a collection has accepted rows of this input.
    pub fn has_stored(&self) -> bool {
        !self.progress.collections.is_empty()
    }

    pub fn row(&mut self, place: Place, status: Status) -> Result<()> {
        self.has_dangling |= matches!(status, Status::Dangling(_));
        self.has_conflict |= matches!(status, Status::Conflict(_));
        let progress = &mut self.progress;
        progress.done.insert(place.row);
        let (count, error) = match status {
            Status::Created => (&mut progress.created, None),
            Status::Replaced => (&mut progress.replaced, None),
            Status::Kept => (&mut progress.kept, None),
            Status::Expired => (&mut progress.expired, None),
            Status::Valid => (&mut progress.valid, None),
            Status::Missing(error) => (&mut progress.missing, Some(error)),
            Status::Different(error) => (&mut progress.different, Some(error)),
            Status::Rejected(error)
            | Status::Conflict(error)
            | Status::Taken(error)
            | Status::Dangling(error) => (&mut progress.rejected, Some(error)),
        };
        *count += 1;
        let Some(error) = error else { return Ok(()) };
        self.errors += 1;
        if self.errors <= ERRORS_SHOWN {
            self.note(&format!("line {}: {error}", place.line));
        }
        if let Some(file) = &mut self.error_file {
            let entry = serde_json::json!({"line": place.line, "error": error});
            writeln!(file, "{entry}").context("write the --errors file")?;
        }
        Ok(())
    }

    /// Records the results of one request.
    pub fn request(&mut self, collection: &str, results: Vec<(Document, Status)>) -> Result<()> {
        let mut stored = false;
        for (document, status) in results {
            stored |= status.is_stored();
            if matches!(status, Status::Created | Status::Replaced) {
                self.written += 1;
                self.bytes += document.item.text().len() as u64 + 1;
            }
            self.row(document.place, status)?;
        }
        if stored {
            self.progress.collections.insert(collection.to_owned());
        }
        self.bar.set_message(format!("({} done)", counted(self.progress.rows(), "row")));
        Ok(())
    }

    /// A read-only directory only costs the ability to resume.
    pub fn save(&mut self) {
        let failure = self.progress.save().err();
        if let Some(error) = failure.as_ref().filter(|_| !self.save_failed) {
            self.note(&format!("warning: cannot save progress: {error:#}"));
        }
        self.save_failed = failure.is_some();
    }

    /// Prints the summary. `resumable` says that `result` is a failure that another run could get past.
    pub fn finish(mut self, result: Result<()>, resumable: bool) -> Result<()> {
        self.bar.finish_and_clear();
        let rows = self.progress.rows();
        if self.errors > ERRORS_SHOWN {
            let hint = match &self.args.errors {
                Some(path) => format!("see {}", path.display()),
                None => "--errors FILE lists them all".to_owned(),
            };
            say(&format!("and {} ({hint})", counted(self.errors - ERRORS_SHOWN, "more error")));
        }
        if self.has_dangling {
            say(DANGLING_ADVICE);
        }
        if self.has_conflict && self.args.generate_ids.is_none() {
            say(CONFLICT_ADVICE);
        }
        if self.args.generate_ids.is_some() && self.progress.replaced + self.progress.kept > 0 {
            say(&format!(
                "note: {} had been imported before; to add them again, use --generate-ids=LABEL with a new label",
                counted(self.progress.replaced + self.progress.kept, "row")
            ));
        }
        if rows > 0 || result.is_ok() {
            self.summarize();
        }
        if let Some(file) = &mut self.error_file {
            file.flush().context("write the --errors file")?;
        }
        if let Err(error) = result {
            self.save();
            if resumable && rows > 0 && self.progress.path.is_some() && !self.save_failed {
                return Err(anyhow!("{error:#}; run the same command to resume"));
            }
            return Err(error);
        }
        self.progress.remove()?;
        let failed = self.progress.failed();
        let problem = if self.args.verify { "failed verification" } else { "could not be imported" };
        ensure!(failed == 0, "{} {problem}", counted(failed, "row"));
        Ok(())
    }

    fn summarize(&self) {
        let Progress { created, replaced, kept, expired, valid, missing, different, rejected, .. } =
            self.progress;
        let mut counts = if self.args.dry_run {
            vec![(valid, "valid")]
        } else if self.args.verify {
            vec![(valid, "equal"), (different, "different"), (missing, "missing")]
        } else {
            vec![(created, "created"), (replaced, "replaced")]
        };
        counts.push((rejected, "rejected"));
        counts.extend(
            [(kept, "already present"), (expired, "already expired")].iter().filter(|(count, _)| *count > 0),
        );
        let counts: Vec<_> =
            counts.iter().map(|&(count, name)| format!("{} {name}", HumanCount(count))).collect();
        say(&format!("{}: {}", counted(self.progress.rows(), "row"), counts.join(", ")));
        if !self.args.dry_run && !self.args.verify {
            let seconds = self.started.elapsed().as_secs_f64().max(0.001);
            say(&format!(
                "{} in all; this run: {} in {seconds:.1} s, {:.0} documents/s, {:.2} MB/s",
                counted(created + replaced + kept, "document"),
                HumanBytes(self.bytes),
                self.written as f64 / seconds,
                self.bytes as f64 / 1e6 / seconds,
            ));
        }
    }
}
