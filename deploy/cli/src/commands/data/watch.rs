//! `borough watch`: prints change events as NDJSON and saves its position.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use borough_client::{Error, Json, ProblemType, Watch};
use borough_proto::limits::PAGE_SIZE_MAX;

use crate::cli::{WatchArgs, WatchStart};
use crate::commands::client;
use crate::exit::print_data;
use crate::text;

/// Prints events until it is interrupted or reaches `--limit`.
///
/// # Errors
/// When the feed cannot start or continue.
pub async fn run(args: WatchArgs) -> Result<()> {
    let mut watch = open(&args)?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    loop {
        watch = watch.page_size(left.clamp(1, PAGE_SIZE_MAX.into()).try_into()?);
        let events = watch.raw_batch().await.map_err(|error| explain(error, args.token_file.as_deref()))?;
        print_data(&events.iter().flat_map(|event| [event.get(), "\n"]).collect::<String>())?;
        // Saved after printing, so that a crash repeats events instead of losing them.
        if let Some((path, token)) = args.token_file.as_ref().zip(watch.token()) {
            save(path, token).with_context(|| format!("cannot save the position in {}", path.display()))?;
        }
        left = left.saturating_sub(events.len() as u64);
        if left == 0 {
            return Ok(());
        }
    }
}

fn open(args: &WatchArgs) -> Result<Watch<Json>> {
    let client = client(&args.target)?;
    let watch = match &args.partition {
        Some(id) => client.partition(id).watch(),
        None => client.raw(args.collection.as_deref().unwrap_or_default()).watch(),
    };
    let mut watch = match args.from {
        WatchStart::Now => watch,
        WatchStart::Oldest => watch.from_oldest(),
        WatchStart::Documents => watch.from_documents(),
    };
    if let Some((number, count)) = args.slice {
        watch = watch.slice(number, count);
    }
    if let Some(images) = args.images {
        watch = watch.images(images);
    }
    if let Some(path) = &args.token_file {
        watch = watch.resume(load(path).with_context(|| format!("cannot read {}", path.display()))?);
    }
    Ok(watch)
}

/// The saved token. An empty one starts a new feed.
fn load(path: &Path) -> Result<String> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        file => Ok(text::read(file?)?.trim().to_owned()),
    }
}

fn save(path: &Path, token: &str) -> std::io::Result<()> {
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        return Err(std::io::Error::other("not a regular file"));
    }
    let new = path.with_added_extension("new");
    let mut file = File::create(&new)?;
    writeln!(file, "{token}")?;
    // An empty file after a power loss would restart the feed with a gap.
    file.sync_data()?;
    fs::rename(new, path)
}

fn explain(error: Error, token_file: Option<&Path>) -> anyhow::Error {
    if error.problem().and_then(ProblemType::of) == Some(ProblemType::TooManyShards) {
        let copy = token_file.map(|path| format!(", each with its own copy of {}", path.display()));
        return anyhow::anyhow!(
            "{error}\nhint: run this command once for each of these slices, with --slice K/N{}",
            copy.unwrap_or_default()
        );
    }
    let is_unusable = matches!(error, Error::PositionExpired(_))
        || error.problem().is_some_and(|problem| problem.problem_type() == Some(ProblemType::BadPageToken));
    match token_file.filter(|_| is_unusable) {
        Some(path) => {
            anyhow::anyhow!(
                "{error}\nhint: to start over, delete {} and use --from documents",
                path.display()
            )
        }
        None => error.into(),
    }
}
