//! The page of commands, from the command line's own definitions.

use borough::cli::{Cli, Target};
use clap::{Arg, ArgAction, Args as _, Command, CommandFactory as _};

use super::{one_line, table};

const HEADER: [&str; 4] = ["Argument", "Default", "Variable", "Meaning"];

pub fn render() -> String {
    let mut root = Cli::command();
    root.build();
    let mut target = Target::augment_args(Command::new("target"));
    target.build();
    let connection: Vec<_> = arguments(&target).map(row).collect();

    let overview = subcommands(&root).map(|command| {
        let name = command.get_name();
        [format!("[`{name}`](#borough-{name})"), about(command)]
    });
    let mut blocks = vec![
        table(["Command", "Purpose"], overview),
        "## Shared options\n\nEvery command takes these options:\n".to_owned(),
        table(HEADER, arguments(&root).map(row)),
        "Commands that connect to a router take these options:\n".to_owned(),
        table(HEADER, connection.clone()),
    ];
    for command in subcommands(&root) {
        describe(command, "borough", &connection, &mut blocks);
    }
    blocks.join("\n")
}

/// Adds the sections of `command` and its subcommands. `connection` has the rows that the page shows only once.
fn describe(command: &Command, parent: &str, connection: &[[String; 4]], blocks: &mut Vec<String>) {
    let name = format!("{parent} {}", command.get_name());
    let level = "#".repeat(name.split(' ').count());
    blocks.push(format!("{level} {name}\n\n{}.\n", about(command).trim_end_matches('.')));
    if command.has_subcommands() {
        for subcommand in subcommands(command) {
            describe(subcommand, &name, connection, blocks);
        }
        return;
    }

    let usage = command.clone().render_usage().to_string();
    let forms: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    blocks.push(format!("```text\n{}\n```\n", forms.join("\n")));

    let local = arguments(command).filter(|argument| !argument.is_global_set());
    let (shared, mut own): (Vec<&Arg>, Vec<&Arg>) =
        local.partition(|argument| connection.contains(&row(argument)));
    own.sort_by_key(|argument| !argument.is_positional());
    if !own.is_empty() {
        blocks.push(table(HEADER, own.into_iter().map(row)));
    }
    if !shared.is_empty() {
        let flags = shared.into_iter().filter_map(Arg::get_long);
        let flags: Vec<_> = flags.map(|flag| format!("`--{flag}`")).collect();
        blocks.push(format!("[Shared options](#shared-options): {}.\n", flags.join(", ")));
    }
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set())
}

/// The visible arguments, without `--help` and `--version`.
fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| {
        !argument.is_hide_set() && !matches!(argument.get_action(), ArgAction::Help | ArgAction::Version)
    })
}

fn about(command: &Command) -> String {
    one_line(&command.get_about().map(ToString::to_string).unwrap_or_default())
}

fn row(argument: &Arg) -> [String; 4] {
    let help = one_line(&argument.get_help().map(ToString::to_string).unwrap_or_default());
    // A default that the command computes is described at the end of the help.
    let computed = help.strip_suffix(']').and_then(|help| help.rsplit_once(" [default: "));
    let (meaning, default) = match (computed, argument.get_default_values().first()) {
        (Some((meaning, default)), _) => (meaning, default.to_owned()),
        (None, Some(value)) if argument.get_action().takes_values() => {
            (help.as_str(), format!("`{}`", value.to_string_lossy()))
        }
        (None, _) => (help.as_str(), String::new()),
    };

    let values = argument.get_possible_values();
    let visible = values.iter().filter(|value| !value.is_hide_set());
    let choices: Vec<_> = visible.map(|value| format!("`{}`", value.get_name())).collect();
    let meaning = if choices.is_empty() {
        meaning.to_owned()
    } else {
        format!("{meaning}. Values: {}", choices.join(", "))
    };

    let variable = argument.get_env().map(|name| format!("`{}`", name.to_string_lossy()));
    [format!("`{argument}`"), default, variable.unwrap_or_default(), meaning]
}
