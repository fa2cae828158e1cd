//! `borough restore` with `--partition` or `--until`: shows the preview, asks, and reports what was not restored.

use anyhow::{Context as _, Result, ensure};
use borough_backup::in_place::{self, Counts, Difference, Options, Preview, Unrestored};
use borough_backup::{Connection, Event, Point, Storage};
use borough_proto::data::document::present;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::Document;
use borough_transfer::import::counted;
use serde::Serialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::output::{Output, print_event};
use crate::cli::{Expiry, RestoreArgs};
use crate::commands::data::query::paths;
use crate::exit::warn;
use crate::terminal;

/// The partial transactions that are named, except in a dry run and in JSON.
const TRANSACTIONS_MAX: usize = 20;

pub async fn abandon(connection: &Connection, output: &Output) -> Result<()> {
    let commands = Box::pin(in_place::abandon(&connection.client)).await?;
    ensure!(
        !commands.is_empty(),
        "no restore in place is unfinished\nhint: to abandon a restore of whole collections, delete them"
    );
    commands.iter().try_for_each(|command| {
        output.result("abandoned", &json!({"command": command}), &format!("abandoned `{command}`"))
    })
}

pub async fn restore(
    connection: &Connection,
    storage: &Storage,
    point: Point,
    args: &RestoreArgs,
    output: &Output,
) -> Result<()> {
    let options = Options {
        id: args.partition.as_deref(),
        point,
        until_ms: args.until.as_ref().map(|until| until.time_ms),
        collections: args.collection.iter().flat_map(|names| names.split(',')).map(str::trim).collect(),
        fields: args.fields.iter().map(String::as_str).flat_map(paths).collect(),
        remaining_expiry: args.expiry == Expiry::Remaining,
        pin: args.pin.as_deref(),
        even_if_erased: args.even_if_erased,
        definitions: args.definitions.map(Into::into),
        all_subscriptions: args.all_subscriptions,
        typed_time: args.at.as_ref().map(|at| at.text.as_str()),
        typed_until: args.until.as_ref().map(|until| until.text.as_str()),
        flags: super::storage_flags(&args.source.bucket)?,
    };
    let report = Report { output, only_documents: args.documents && !args.source.json };
    let observer = |event| match event {
        Event::Cut(_) if report.only_documents => {}
        event => output.show(event),
    };
    let client = &connection.client;
    let mut preview = Box::pin(in_place::preview(client, storage, &options, &observer)).await?;
    output.clear();
    report.preview(&preview, if args.dry_run || args.source.json { usize::MAX } else { TRANSACTIONS_MAX })?;
    let (mut kept, mut skipped) = (0, 0);
    let mut list = |one: Unrestored| {
        let (event, count) = if one.is_skipped { ("skipped", &mut skipped) } else { ("kept", &mut kept) };
        *count += 1;
        let document = in_place::label(&one.collection, &one.id, one.sort.as_deref());
        report.line(event, &one, &format!("{event} {document}: {}", one.reason));
    };
    let will_write = !args.dry_run && preview.writes() > 0;
    if !will_write && (args.documents || preview.collections.values().any(|counts| counts.keep > 0)) {
        let visit = |difference: &Difference| {
            if args.documents && difference.is_write() {
                print_difference(difference)?;
            }
            difference.unrestored().into_iter().for_each(&mut list);
            Ok(())
        };
        Box::pin(in_place::compare(client, &preview, visit)).await?;
    }
    if args.dry_run {
        return conclude(0, 0, &preview);
    }
    let (mut written, mut undo_time) = (0, None);
    if will_write {
        ensure!(
            args.yes || terminal::is_interactive(),
            "nothing was changed\nhint: to restore without a terminal, add --yes"
        );
        undo_time = in_place::save(client, storage, &preview, &observer).await.map(format_time);
        if undo_time.is_none() {
            warn("these backups cannot undo this, unless you first run `borough backup run`");
        }
        ensure!(args.yes || terminal::confirm("Write these changes?")?, "nothing was changed");
        if !args.yes {
            Box::pin(preview.add_later_changes(client, storage, &observer)).await?;
        }
        Box::pin(preview.add_late_erasures(client, storage, &observer)).await?;
        if let Some(time) = &undo_time {
            let how = if args.until.is_some() {
                "the present state can be restored"
            } else {
                "to undo this, restore the partition"
            };
            output.notice(&format!("{how} with --at {time}"));
        }
        let applied = Box::pin(in_place::apply(client, &preview, &observer, list)).await;
        written = applied.context("the documents are only partly restored; run the same command again")?;
    }
    let result = conclude(kept, skipped, &preview);
    let mut checked = Ok(());
    if will_write {
        let id = args.partition.as_deref();
        let fields = json!({"partition": id, "written": written, "kept": kept, "skipped": skipped, "erased": preview.erased, "undoTime": undo_time});
        let whose = id.map(|id| format!(" of {id:?}")).unwrap_or_default();
        report.line("restored", &fields, &format!("restored {}{whose}", counted(written, "document")));
        checked = Box::pin(preview.check_concurrent_erasures(client, storage, &observer)).await;
    }
    // A repeat cannot repair kept documents, so the same words then mean a new restore.
    let has_ended = skipped == 0 && preview.uncompared.is_empty() && checked.is_ok();
    Box::pin(in_place::finish(client, &preview, has_ended, &observer)).await;
    checked.and(result)
}

/// Fails unless everything that was asked for is back.
fn conclude(kept: u64, skipped: u64, preview: &Preview) -> Result<()> {
    let (mut problems, mut hints) = (Vec::new(), Vec::new());
    if !preview.returned.is_empty() {
        problems.push(format!(
            "an earlier restore may have written these erased ids again: {:?}",
            preview.returned
        ));
        hints.push("erase them again");
    }
    if kept > 0 {
        problems.push(format!("kept later changes of {}", counted(kept, "document")));
        hints.push("check the kept documents yourself");
    }
    if skipped > 0 {
        problems.push(format!("skipped {}", counted(skipped, "document")));
        hints.push("remove the causes of the skipped documents, and run the command again");
        hints.extend(
            preview.until.is_none().then_some("without --until, that also overwrites the newer writes"),
        );
    }
    if !preview.effects.doubtful_jobs.is_empty() {
        problems.push("could not tell whether some delayed jobs have run".to_owned());
        hints.push("to queue such a job, write its document again");
    }
    if !preview.uncompared.is_empty() {
        problems
            .push(format!("could not compare {}", counted(preview.uncompared.len() as u64, "collection")));
        hints.push("to restore only the other collections, name them with --collection");
    }
    ensure!(
        problems.is_empty(),
        "not everything is as it was: {}\nhint: {}",
        problems.join(", "),
        hints.join("; ")
    );
    Ok(())
}

struct Report<'a> {
    output: &'a Output,
    /// With `--documents`, stdout must have nothing but JSON, so the text for people goes to stderr.
    only_documents: bool,
}

impl Report<'_> {
    /// A closed stdout neither stops the restore halfway nor hides its result.
    fn line(&self, event: &str, fields: &impl Serialize, text: &str) {
        if self.only_documents {
            self.output.notice(text);
        } else {
            drop(self.output.result(event, fields, text));
        }
    }

    fn preview(&self, preview: &Preview, transactions_max: usize) -> Result<()> {
        self.line("preview", preview, &describe(preview));
        let mut transactions = preview.partial_transactions().filter(|_| preview.writes() > 0);
        for one in transactions.by_ref().take(transactions_max) {
            let one = one?;
            let (time, undone, stays) = (format_time(one.time_ms), &one.undone, &one.stays);
            let text =
                format!("  transaction of {time} is undone only in part: {undone} goes back, {stays} stays");
            self.line("transaction", &one, &text);
        }
        if let more @ 1.. = transactions.count() {
            self.line("transactions", &json!({}), &format!("  and {more} more, which --dry-run lists"));
        }
        for message in &preview.uncompared {
            self.line("uncompared", &json!({"message": message}), &format!("not compared: {message}"));
        }
        Ok(())
    }
}

fn describe(preview: &Preview) -> String {
    let (id, time) = (preview.partition.as_deref(), format_time(preview.time_ms));
    let changes = preview.until.as_ref().map(|until| {
        let whose = id.map(|id| format!(" of {id:?}")).unwrap_or_default();
        format!("changes{whose} from {time} to {until}")
    });
    let id = id.unwrap_or_default();
    let mut text = match changes {
        _ if preview.collections.is_empty() && !preview.uncompared.is_empty() => {
            "no differences in the collections that could be compared".to_owned()
        }
        _ if preview.collections.is_empty() && preview.erased > 0 => {
            "nothing to restore but erased data".to_owned()
        }
        Some(changes) if preview.collections.is_empty() => {
            format!("nothing to restore: no {changes} are left to undo")
        }
        None if preview.collections.is_empty() => {
            format!("nothing to restore: {id:?} is as it was at {time}")
        }
        Some(changes) => format!("to undo the {changes}:"),
        None => format!("to put {id:?} back to {time}:"),
    };
    for (name, Counts { add, change, delete, keep }) in &preview.collections {
        text += &format!("\n  {name}: add {add}, change {change}, delete {delete}");
        if *keep > 0 {
            text += &format!(", keep {keep}");
        }
    }
    let effects = &preview.effects;
    for (counts, before, noun, after) in [
        (&effects.subscriptions, " gets", "event", ""),
        (&effects.withheld, " is limited by type, and does not get", "event", " without --all-subscriptions"),
        (&effects.queued_jobs, ":", "delayed job", " will run with the restored documents"),
        (&effects.cancelled_jobs, ":", "delayed job", " will be cancelled"),
        (&effects.doubtful_jobs, ":", "overdue job", " may have run, and will not be queued again"),
    ] {
        for (name, &count) in counts {
            text += &format!("\n  subscription {name}{before} {}{after}", counted(count, noun));
        }
    }
    text
}

fn print_difference(difference: &Difference) -> Result<()> {
    #[derive(Serialize)]
    struct Line<'a> {
        collection: &'a str,
        id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        sort: Option<&'a str>,
        live: Option<Box<RawValue>>,
        restored: Option<Box<RawValue>>,
    }
    // The body is printed as it is, because parsing would round its long numbers. Line breaks in JSON can only be white
    // space, so they are safe to replace.
    let shown = |Document { id, sort, flags, body, .. }: &Document| {
        let body = present(id, sort.as_deref(), *flags, body);
        RawValue::from_string(String::from_utf8_lossy(&body).replace(['\n', '\r'], " "))
    };
    let Difference { collection, key, live, wanted, .. } = difference;
    let (live, restored) = (live.as_ref().map(shown).transpose()?, wanted.as_ref().map(shown).transpose()?);
    print_event("document", &Line { collection, id: &key.id, sort: key.sort.as_deref(), live, restored })
}
