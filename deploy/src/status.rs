//! `borough cluster status`: a summary on a terminal, full tables or JSON elsewhere.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::cli::StatusArgs;
use crate::documents::client;
use crate::exit::print;
use crate::hints::explain;
use crate::terminal::{self, CLEAR, Size};

mod compact;
mod full;

const REFRESH: Duration = Duration::from_secs(1);

/// Prints the status once, or keeps refreshing it.
///
/// # Errors
/// When the router does not respond. `--watch` shows that error and continues.
pub async fn run(args: StatusArgs) -> Result<()> {
    let admin = client(&args.target)?.admin();
    let window = || terminal::size().filter(|_| !args.json);
    if !args.watch {
        return print(&render(&admin.get("cluster").await?, &args, window())?);
    }
    if window().is_some() {
        print(CLEAR)?;
    }
    loop {
        let response = admin.get("cluster").await.map_err(anyhow::Error::from);
        let window = window();
        let text = match (response, window) {
            (Ok(json), _) => render(&json, &args, window)?,
            (Err(error), Some(size)) => terminal::wrap(&explain(&error), size.columns),
            (Err(error), None) => format!("{error:#}\n"),
        };
        print(&match window {
            Some(size) => terminal::frame(&text, size),
            None if args.json => text,
            None => format!("{CLEAR}{text}"),
        })?;
        tokio::time::sleep(REFRESH).await;
    }
}

fn render(json: &[u8], args: &StatusArgs, window: Option<Size>) -> Result<String> {
    if args.json {
        return Ok(format!("{}\n", String::from_utf8_lossy(json).trim_end()));
    }
    let status = serde_json::from_slice(json).context("cannot parse the cluster status")?;
    Ok(match window {
        Some(size) => {
            compact::render(&status, args.shards, size.columns) + &last_backup(json).unwrap_or_default()
        }
        None => full::render(&status),
    })
}

fn last_backup(json: &[u8]) -> Option<String> {
    let status: serde_json::Value = serde_json::from_slice(json).ok()?;
    let number = |name| status.get("backup")?.get(name)?.as_u64();
    let age = indicatif::HumanDuration(borough_backup::age(number("timeMs")?));
    Some(format!("backup: {age} ago (cut {})\n", number("cut")?))
}
