//! Records a restore in the catalog while it writes, so that the cluster can report it if it stops.
//!
//! The record also lets the same command mean the same interval again. Otherwise `--at '10m ago'` or the latest cut could
//! by then be after the mistake, and `--until now` after writes that must stay. The catalog never gets the partition's id,
//! because no erasure could remove it there.

use std::time::Duration;

use anyhow::Result;
use borough_net::exchange::backup::BackupClient;
use borough_proto::cluster::format::Feature;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::InPlaceRestore;
use borough_proto::wire::in_place_restore::State;
use serde_json::{Value, json};

use super::{Options, Preview};
use crate::chains::plan::Plan;
use crate::format::short_sha256;
use crate::restore::running;
use crate::{Event, Observer, Point, Storage, cluster_time_ms, without_hint};

/// For how long a command that left work for a repeat is taken to be repeated, and not to be a new one.
const INCOMPLETE_MS: u64 = 3_600_000;

/// Identifies a restore of the chosen documents over an `interval`.
fn digest(storage: &Storage, options: &Options<'_>, interval: &Value) -> String {
    let inputs = json!([storage.identity(), options.id, options.collections, options.fields, interval]);
    short_sha256(&inputs.to_string())
}

/// Identifies the command as it was typed.
fn request(storage: &Storage, options: &Options<'_>) -> String {
    let point = match options.point {
        Point::Latest => json!("latest"),
        Point::Cut(number) => json!(["cut", number]),
        Point::Moment(time_ms) => options.typed_time.map_or(json!(time_ms), Value::from),
    };
    digest(
        storage,
        options,
        &json!([point, options.typed_until.map_or(json!(options.until_ms), Value::from)]),
    )
}

/// The start and the end of the interval, and the time from which remaining times to live count. For a repeated command,
/// they are those of its first run.
pub async fn interval(
    client: &BackupClient,
    storage: &Storage,
    options: &Options<'_>,
    observer: Observer<'_>,
) -> Result<(Point, Option<u64>, Option<u64>)> {
    let (request, now_ms) = (request(storage, options), cluster_time_ms(client).await?);
    let is_open = |one: &InPlaceRestore| {
        one.state() == State::Begun || now_ms < one.stamp_ms.saturating_add(INCOMPLETE_MS)
    };
    let recorded = Box::pin(client.in_place_restores()).await?;
    let Some(earlier) = recorded.into_iter().rfind(|one| one.request == request && is_open(one)) else {
        return Ok((options.point, options.until_ms, None));
    };
    let until = earlier.until_ms.map(|until_ms| format!(" --until {}", format_time(until_ms)));
    observer(Event::Notice(format!(
        "resuming the restore that began at {}, with --at {}{}",
        format_time(earlier.started_ms),
        format_time(earlier.time_ms),
        until.unwrap_or_default()
    )));
    let point = if let Point::Moment(_) = options.point {
        Point::Moment(earlier.time_ms)
    } else {
        Point::Cut(earlier.cut)
    };
    Ok((point, earlier.until_ms, Some(earlier.started_ms)))
}

/// The record of a restore. Its name and its command mean the same at any time.
pub fn describe(
    storage: &Storage,
    options: &Options<'_>,
    start: &Plan,
    until_ms: Option<u64>,
    started_ms: u64,
) -> InPlaceRestore {
    let (cut, time_ms, location) = (start.cut.number, start.cut.time_ms, storage.identity());
    let mut values = vec![start.flag()];
    values.extend(until_ms.map(|until_ms| ("--until", format_time(until_ms))));
    values.extend(options.id.map(|_| ("--partition", "ID".to_owned())));
    values.extend((!options.collections.is_empty()).then(|| ("--collection", options.collections.join(","))));
    values.extend(options.fields.iter().map(|field| ("--fields", field.to_string())));
    let mut words = vec!["borough", "restore", "--from", location.as_str()];
    words.extend(options.flags.iter().map(String::as_str));
    words.extend(values.iter().flat_map(|(flag, value)| [*flag, value.as_str()]));
    words.extend(options.remaining_expiry.then_some("--expiry=remaining"));
    words.extend(options.all_subscriptions.then_some("--all-subscriptions"));
    words.extend(options.even_if_erased.then_some("--even-if-erased"));
    words.extend(options.definitions.map(|side| side.flag()));
    InPlaceRestore {
        name: digest(storage, options, &json!([time_ms, until_ms])),
        request: request(storage, options),
        command: shlex::try_join(words).unwrap_or_default(),
        cut,
        time_ms,
        until_ms,
        started_ms,
        ..Default::default()
    }
}

/// Runs `work` as the restore of the preview.
pub async fn run<T>(
    client: &BackupClient,
    preview: &Preview,
    observer: Observer<'_>,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let begun = async {
        record(client, preview, State::Begun, observer).await;
        work.await
    };
    Box::pin(running::with_lease(client, &preview.record.name, begun)).await
}

/// Records that the restore has ended. Unless it is complete, the same command resumes it for a while.
pub async fn finish(client: &BackupClient, preview: &Preview, is_complete: bool, observer: Observer<'_>) {
    record(client, preview, if is_complete { State::Complete } else { State::Incomplete }, observer).await;
    running::lease(client, &preview.record.name, Duration::ZERO).await;
}

/// A restore is urgent, so it goes on if this fails.
async fn record(client: &BackupClient, preview: &Preview, state: State, observer: Observer<'_>) {
    let restore = InPlaceRestore { state: state.into(), ..preview.record.clone() };
    let recorded = async {
        if client.map().await?.has(Feature::RecordedRestores) {
            client.record_in_place(restore).await?;
        }
        anyhow::Ok(())
    };
    if let Err(error) = Box::pin(recorded).await {
        observer(Event::Warning(format!(
            "the cluster cannot record this restore: {}; if you repeat it, use `{}`",
            without_hint(&error),
            preview.record.command
        )));
    }
}

/// Forgets the restores in place that have stopped, and leaves their documents as they are. Returns their commands.
pub async fn abandon(client: &BackupClient) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for restore in Box::pin(client.in_place_restores()).await? {
        commands.extend((restore.state() == State::Begun).then(|| restore.command.clone()));
        Box::pin(client.record_in_place(InPlaceRestore { state: State::Complete.into(), ..restore })).await?;
    }
    Ok(commands)
}
