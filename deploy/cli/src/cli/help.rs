//! What clap cannot do by itself: groups the commands by task, and finds one that was looked for in the wrong place.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory as _, Error};

use super::Cli;
use crate::terminal;

const GROUPS: [(&str, &[&str]); 8] = [
    ("Run Borough", &["dev", "serve", "invite", "node", "router"]),
    (
        "Read and write documents",
        &[
            "get",
            "put",
            "patch",
            "update",
            "update-many",
            "delete",
            "delete-many",
            "delete-all",
            "list",
            "query",
            "count",
            "aggregate",
        ],
    ),
    ("Define collections", &["apply", "collection", "index", "reference"]),
    ("Follow changes and run jobs", &["watch", "subscription", "sink"]),
    ("Move data in and out", &["import", "export", "migrate"]),
    ("Operate a cluster", &["cluster", "doctor", "bench", "settings"]),
    ("Back up and recover", &["backup", "restore", "standby", "recover"]),
    ("Control access", &["auth", "token", "cert"]),
];
/// The column of the descriptions.
const INDENT: usize = 16;
/// The width of piped help, as in clap.
const COLUMNS: u16 = 100;

/// Replaces what clap has to say about `arguments`.
pub fn improve(mut error: Error, arguments: &[OsString]) -> Error {
    match (error.kind(), error.get(ContextKind::InvalidSubcommand)) {
        (ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand, _) => {
            grouped().try_get_matches_from(arguments).err().unwrap_or(error)
        }
        (ErrorKind::InvalidSubcommand, Some(ContextValue::String(name))) => {
            let partial = Cli::command().ignore_errors(true).try_get_matches_from(arguments);
            let meant = places(name, partial.is_ok_and(|matches| matches.subcommand_name().is_some()));
            if !meant.is_empty() {
                error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(meant));
            }
            error
        }
        _ => error,
    }
}

/// The commands called `name`, for someone who tried it at the top or, if `is_nested`, under another command.
fn places(name: &str, is_nested: bool) -> Vec<String> {
    let root = Cli::command();
    let parents = root.get_subcommands().filter(|parent| parent.find_subcommand(name).is_some());
    let nested: Vec<_> = parents.map(|parent| format!("borough {} {name}", parent.get_name())).collect();
    if !is_nested {
        return nested;
    }
    // `token delete` does not mean `borough delete`: a verb that several commands have says nothing.
    let top = root.find_subcommand(name).filter(|_| nested.is_empty());
    top.map(|_| format!("borough {name}")).into_iter().collect()
}

/// Only the help's layout differs from `Cli::command`, so man pages and completions need no groups.
fn grouped() -> Command {
    let root = Cli::command();
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let columns = terminal::size().map_or(COLUMNS, |size| size.columns).max(40) - INDENT as u16;
    let names = root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name);
    let others: Vec<_> = names.filter(|name| !GROUPS.iter().any(|(_, names)| names.contains(name))).collect();
    let mut groups = Vec::new();
    for (task, names) in GROUPS.into_iter().chain([("Other", others.as_slice())]) {
        let mut group = format!(" {header}{task}{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about =
                terminal::wrap(&command.get_about().map(ToString::to_string).unwrap_or_default(), columns);
            let about = about.trim_end().replace('\n', &format!("\n{:INDENT$}", ""));
            let (name, padding) = (command.get_name(), INDENT.saturating_sub(command.get_name().len() + 2));
            let _ = writeln!(group, "  {literal}{name}{literal:#}{:padding$}{about}", "");
        }
        groups.push(group);
    }
    // Scripts read the commands up to the first empty line, so the lines between groups have a space.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}",
        groups.join(" \n")
    );
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn said(line: &str) -> String {
        let arguments: Vec<_> = line.split(' ').map(OsString::from).collect();
        improve(Cli::try_parse_from(&arguments).unwrap_err(), &arguments).to_string()
    }

    #[test]
    fn the_help_lists_every_command_once_under_its_task() {
        let mut all: Vec<_> = Cli::command().get_subcommands().map(|it| it.get_name().to_owned()).collect();
        all.retain(|name| name != "reload");
        all.sort();
        for line in ["borough", "borough -h", "borough --help"] {
            let help = said(line);
            let (commands, rest) = help.split_once("Commands:\n").unwrap().1.split_once("\n\n").unwrap();
            let names = commands.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
            let mut names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
            assert_eq!(names[names.len() - 3..], ["cert", "completions", "man"], "a command has no group");
            names.sort_unstable();
            assert_eq!(names, all);
            assert!(
                commands.contains(" Back up and recover\n  backup ") && rest.contains("--log-format"),
                "{help}"
            );
        }
        assert!(said("borough cluster --help").contains("\n  set-replicas "));
    }

    #[test]
    fn a_command_in_the_wrong_place_is_found() {
        for (line, meant) in [
            ("borough status", "'borough cluster status'"),
            ("borough promote", "'borough standby promote'"),
            ("borough backup restore --from x", "'borough restore'"),
            ("borough cluster doctor", "'borough doctor'"),
            ("borough improt", "'import'"),
        ] {
            assert!(said(line).contains(meant), "{line}: {}", said(line));
        }
        assert!(
            !said("borough status").contains("settings")
                && !said("borough token delete").contains("borough delete")
        );
    }
}
