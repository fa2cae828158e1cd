//! `borough cluster status`: a summary on a terminal, full tables or JSON elsewhere.

use std::time::Duration;

use anyhow::{Context, Result};
use borough_client::Admin;
use borough_proto::cluster::token::now_ms;
use borough_proto::health::conditions::Severity;
use borough_proto::rest::http_api::{ClusterDetails, ClusterStatus};
use borough_proto::text::escape;

use crate::cli::StatusArgs;
use crate::commands::client;
use crate::commands::cluster::operations;
use crate::exit::{print, print_data, print_raw, say};
use crate::hints::explain;
use crate::terminal::{self, CLEAR, Size};

mod compact;
mod full;

const REFRESH: Duration = Duration::from_secs(1);
const VIEW_MAX: Duration = Duration::from_secs(5);

/// Prints the status once, or keeps refreshing it.
///
/// # Errors
/// When the router or the meta leader does not respond. `--watch` shows that error and continues.
pub async fn run(args: StatusArgs) -> Result<()> {
    let admin = client(&args.target)?.admin();
    if args.wait {
        operations::growth::follow(&admin).await?;
    }
    let window = || terminal::size().filter(|_| !args.json);
    if !args.watch {
        let json = match admin.get("cluster").await {
            Ok(json) => json,
            Err(error) => {
                say_lines(&outage(&admin, &error).await);
                return Err(error.into());
            }
        };
        let text = render(&json, &args, window())?;
        if args.json { print_data(&text) } else { print(&text) }?;
        if window().is_none() && !args.json {
            // Scripts parse the tables on stdout.
            let status = parse(&json)?;
            status.standby.iter().for_each(|standby| say(&standby.to_string()));
            say_lines(&conditions(&status));
        }
        return Ok(());
    }
    if window().is_some() {
        print_raw(CLEAR)?;
    }
    loop {
        let response = admin.get("cluster").await;
        let window = window();
        let text = match (response, window) {
            (Ok(json), _) => render(&json, &args, window)?,
            (Err(error), Some(size)) => {
                let outage = outage(&admin, &error).await;
                terminal::wrap(&(outage + &explain(&error.into())), size.columns)
            }
            (Err(error), None) => format!("{:#}\n", anyhow::Error::from(error)),
        };
        match window {
            Some(size) => print_raw(&terminal::frame(&text, size)),
            None if args.json => print_data(&text),
            None => print_raw(&format!("{CLEAR}{}", escape::lines(&text))),
        }?;
        tokio::time::sleep(REFRESH).await;
    }
}

fn say_lines(text: &str) {
    text.lines().for_each(say);
}

/// The conditions that the router sees, if `error` may mean that there is no meta leader.
async fn outage(admin: &Admin, error: &borough_client::Error) -> String {
    let timed_out = matches!(error, borough_client::Error::DeadlineExceeded { .. });
    if !timed_out && error.problem().is_none_or(|problem| problem.status < 500) {
        return String::new();
    }
    let admin = admin.clone().deadline(VIEW_MAX);
    let view = admin.get("cluster?source=router").await.ok().and_then(|json| parse(&json).ok());
    view.map(|view| conditions(&view)).unwrap_or_default()
}

fn parse(json: &[u8]) -> Result<ClusterDetails> {
    serde_json::from_slice(json).context("cannot parse the cluster status")
}

fn render(json: &[u8], args: &StatusArgs, window: Option<Size>) -> Result<String> {
    if args.json {
        return Ok(format!("{}\n", String::from_utf8_lossy(json).trim_end()));
    }
    let status = parse(json)?;
    let Some(size) = window else { return Ok(full::render(&status.base)) };
    let role = status.standby.as_ref().map(|standby| terminal::wrap(&standby.to_string(), size.columns));
    let tables = role.unwrap_or_default()
        + &compact::render(&without_growth(&status), &status.index_builds, args.shards, size.columns)
        + &growth(&status, size.columns)
        + &survives(&status, size.columns)
        + &status.engine.as_ref().map(|engine| format!("engine: {engine}\n")).unwrap_or_default()
        + if status.started_small { "started small: shards split when they must\n" } else { "" }
        + &routers(&status, size.columns)
        + &erased_through(&status)
        + &last_backup(&status);
    let conditions = conditions(&status);
    if conditions.is_empty() {
        return Ok(tables);
    }
    let conditions = terminal::wrap(&conditions, size.columns);
    // `--watch` shows only the lines that fit the window, so errors must not come last there.
    let is_urgent = raised(&status).iter().any(|found| found.severity == Severity::Error);
    Ok(if args.watch && is_urgent { [conditions, tables] } else { [tables, conditions] }.join("\n"))
}

fn raised(status: &ClusterDetails) -> Vec<borough_client::Condition> {
    status.conditions_at(now_ms())
}

fn conditions(status: &ClusterDetails) -> String {
    let lines = raised(status).into_iter().map(|found| {
        format!("{}: {}\n  fix: {}\n", found.severity.name(), escape::line(&found.message), found.remedy)
    });
    lines.collect()
}

/// The growth's line stands for its operations.
fn without_growth(status: &ClusterDetails) -> ClusterStatus {
    let mut base = status.base.clone();
    if let Some(growth) = &status.growth {
        base.operations.retain(|operation| !growth.operations.contains(&operation.id));
    }
    base
}

fn growth(status: &ClusterDetails, columns: u16) -> String {
    status.growth.as_ref().map(|growth| terminal::wrap(&growth.to_string(), columns)).unwrap_or_default()
}

fn survives(status: &ClusterDetails, columns: u16) -> String {
    let line = |survives| terminal::wrap(&format!("redundancy: {survives}"), columns);
    status.survives.as_ref().map(line).unwrap_or_default()
}

fn routers(status: &ClusterDetails, columns: u16) -> String {
    let routers: Vec<String> = status.routers.iter().map(ToString::to_string).collect();
    if routers.is_empty() {
        String::new()
    } else {
        terminal::wrap(&format!("routers: {}", routers.join(", ")), columns)
    }
}

pub(in crate::commands) fn erased_through(status: &ClusterDetails) -> String {
    status.erased_through.as_ref().map(|time| format!("erased through {time}\n")).unwrap_or_default()
}

fn last_backup(status: &ClusterDetails) -> String {
    let Some(backup) = &status.backup else { return String::new() };
    if borough_backup::seconds_since(backup.time_ms).is_none() {
        return format!("backup: dated in the future (number {})\n", backup.cut);
    }
    let age = indicatif::HumanDuration(borough_backup::age(backup.time_ms));
    format!("backup: {age} ago (number {})\n", backup.cut)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::cli::{Cli, ClusterCommand, Command};

    #[test]
    fn a_terminal_shows_a_growth_in_place_of_its_operations_and_a_pipe_does_not() {
        let command = Cli::parse_from(["borough", "cluster", "status"]).command;
        let Command::Cluster(ClusterCommand::Status(args)) = command else { panic!("another command") };
        let mut status = serde_json::to_value(ClusterStatus::default()).unwrap();
        status["conditions"] = json!([]);
        status["operations"] = json!([{
            "id": "7", "kind": "split", "state": "running", "movesDone": 0, "movesTotal": 2, "bytesDone": 1, "bytesTotal": 4,
        }]);
        let piped = render(status.to_string().as_bytes(), &args, None).unwrap();
        status["growth"] = json!({"nodes": [4, 5], "operations": ["7"], "bytesDone": 1, "bytesTotal": 7, "secondsLeft": 200});
        let status = status.to_string();
        assert_eq!(render(status.as_bytes(), &args, None).unwrap(), piped);
        let shown = render(status.as_bytes(), &args, Some(Size { rows: 24, columns: 120 })).unwrap();
        let line = "growing onto nodes 4, 5 (operation 7): 1 B of 7 B, about 3 minutes left";
        assert!(shown.contains(line) && !shown.contains("(split)"), "{shown}");
    }
}
