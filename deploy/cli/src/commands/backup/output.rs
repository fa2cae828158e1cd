//! Shows the progress and results of backup commands, as text with a progress bar or as JSON lines.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use borough_backup::{CutSummary, Event};
use borough_proto::rest::http_api::format_time;
use borough_transfer::import::counted;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::json;

use crate::exit::{print, print_data, say, say_lines};

const TICK: Duration = Duration::from_millis(250);

pub struct Output {
    json: bool,
    bar: ProgressBar,
    records: AtomicU64,
}

impl Output {
    pub fn new(json: bool) -> Result<Self> {
        let bar = if json { ProgressBar::hidden() } else { ProgressBar::no_length() };
        bar.set_style(ProgressStyle::with_template("{prefix:9} {wide_bar} {percent:>3}% {elapsed} {msg}")?);
        bar.finish_and_clear();
        Ok(Self { json, bar, records: AtomicU64::new(0) })
    }

    /// A closed stdout does not stop the work.
    pub fn show(&self, event: Event) {
        match event {
            Event::Phase(phase, steps) => {
                self.records.store(0, Relaxed);
                self.bar.reset();
                self.bar.set_prefix(format!("{phase:?}").to_lowercase());
                self.bar.set_message("");
                self.bar.set_length(steps as u64);
                self.bar.enable_steady_tick(TICK);
                if self.json {
                    drop(print_event("phase", &json!({"phase": phase})));
                }
            }
            Event::Step => self.bar.inc(1),
            Event::Records(count) => {
                let total = self.records.fetch_add(count as u64, Relaxed) + count as u64;
                self.bar.set_message(counted(total, "record"));
            }
            Event::Cut(cut) => drop(self.result("cut", &cut, &describe(&cut))),
            Event::Notice(text) => self.notice(&text),
            // On stderr also with --json, like the warnings of other commands.
            Event::Warning(text) => self.bar.suspend(|| say(&format!("warning: {text}"))),
            Event::NotRestored(one) => self.show(Event::Warning(one.message)),
            _ => {}
        }
    }

    pub fn notice(&self, text: &str) {
        self.message("notice", text);
    }

    pub fn failure(&self, text: &str) {
        self.message("failure", text);
    }

    fn message(&self, event: &str, text: &str) {
        if self.json {
            drop(print_event(event, &json!({"message": text})));
        } else {
            self.bar.suspend(|| say_lines(text));
        }
    }

    pub fn result(&self, event: &str, fields: &impl Serialize, text: &str) -> Result<()> {
        self.clear();
        if self.json { print_event(event, fields) } else { print(&format!("{text}\n")) }
    }

    pub fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

pub fn print_event(event: &str, fields: &impl Serialize) -> Result<()> {
    #[derive(Serialize)]
    struct Line<'a, T> {
        event: &'a str,
        #[serde(flatten)]
        fields: T,
    }
    print_data(&(serde_json::to_string(&Line { event, fields })? + "\n"))
}

pub fn kind(cut: &CutSummary) -> &'static str {
    if cut.full { "full" } else { "incremental" }
}

fn describe(cut: &CutSummary) -> String {
    let (time, records) = (format_time(cut.time_ms), counted(cut.records, "record"));
    let pin = cut.pin.as_ref().map(|pin| format!(", encrypted, pin {pin}")).unwrap_or_default();
    format!("backup {} at {time}: {} backup, {records}, {}{pin}", cut.cut, kind(cut), HumanBytes(cut.bytes))
}
