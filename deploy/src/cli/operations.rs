//! Arguments of `cluster drain|undrain|remove|merge` and `cert revoke` that their public types cannot have as plain
//! fields: those types are shared between commands, and their ids are required numbers.

use std::path::PathBuf;

use clap::builder::ArgPredicate;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};

const NODE: &str = "node";
const SHARD: &str = "shard";
const WHEN_REPLACED: &str = "when_replaced";
const FORCE: &str = "fewer_copies";
const TO: &str = "to";
const MORE_FILES: &str = "more_files";

/// It declares no argument, and reads those that its command has. It must be the first field, because the others take
/// their values out of the matches.
#[derive(Debug, Default)]
pub(crate) struct Extra {
    /// How the node was named, if not by its id.
    pub address: Option<String>,
    pub when_replaced: bool,
    pub force: bool,
    pub to: Option<u32>,
    pub more_files: Vec<PathBuf>,
}

impl FromArgMatches for Extra {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let node = matches.try_get_raw(NODE).ok().flatten().and_then(|mut values| values.next()?.to_str());
        Ok(Self {
            address: node.filter(|node| node.parse::<u64>().is_err()).map(str::to_owned),
            when_replaced: matches!(matches.try_get_one::<bool>(WHEN_REPLACED), Ok(Some(true))),
            force: matches!(matches.try_get_one::<bool>(FORCE), Ok(Some(true))),
            to: matches.try_get_one::<u32>(TO).ok().flatten().copied(),
            more_files: matches
                .try_get_many::<PathBuf>(MORE_FILES)
                .into_iter()
                .flatten()
                .flatten()
                .cloned()
                .collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Extra {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// 0, which no node has, stands for an address.
pub(super) fn node_id(text: &str) -> Result<u64, &'static str> {
    if text.trim().is_empty() { Err("give a node's id or address") } else { Ok(text.parse().unwrap_or(0)) }
}

pub(super) fn when_replaced() -> Arg {
    Arg::new(WHEN_REPLACED)
        .long("when-replaced")
        .action(ArgAction::SetTrue)
        .help("First wait for a new node to join. It takes this node's place, and no shard splits")
}

pub(super) fn force() -> Arg {
    Arg::new(FORCE).long("force").action(ArgAction::SetTrue).conflicts_with(WHEN_REPLACED).help(
        "Remove it even if that leaves fewer nodes than replicas. The missing copies return with new nodes",
    )
}

pub(super) fn more_files() -> Arg {
    Arg::new(MORE_FILES)
        .value_name("FILE")
        .num_args(1..)
        .action(ArgAction::Append)
        .value_parser(clap::value_parser!(PathBuf))
        .help("More certificates. Of several, those that are in use or have expired are skipped")
}

pub(super) fn to() -> Arg {
    Arg::new(TO)
        .long("to")
        .value_name("COUNT")
        .value_parser(clap::value_parser!(u32).range(1..))
        .conflicts_with(SHARD)
        .help("Merge until this many shards of about equal width are left, and wait for that")
}

pub(super) fn unless_to(shard: Arg) -> Arg {
    shard.required(false).required_unless_present(TO).default_value_if(TO, ArgPredicate::IsPresent, "0")
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::cli::{Cli, ClusterCommand, Command};

    fn parse(line: &str) -> Option<ClusterCommand> {
        match Cli::try_parse_from(format!("borough cluster {line}").split(' ')).ok()?.command {
            Command::Cluster(command) => Some(command),
            _ => None,
        }
    }

    #[test]
    fn ids_stay_in_their_public_fields() {
        let remove = |line| match parse(line) {
            Some(ClusterCommand::Remove(args)) => (args.node, args.extra.address, args.extra.when_replaced),
            other => panic!("{other:?}"),
        };
        assert_eq!(remove("remove 4"), (4, None, false));
        assert_eq!(remove("remove 10.0.0.4 --when-replaced"), (0, Some("10.0.0.4".to_owned()), true));
        let merge = |line| match parse(line) {
            Some(ClusterCommand::Merge(args)) => (args.shard, args.extra.to),
            other => panic!("{other:?}"),
        };
        assert_eq!([merge("merge 7"), merge("merge --to 2 --wait")], [(7, None), (0, Some(2))]);
    }

    #[test]
    fn only_their_own_commands_take_the_flags() {
        for line in
            ["merge", "merge 1 --to 1", "merge --to 0", "split", "split 1 --to 2", "drain 1 --when-replaced"]
        {
            assert!(parse(line).is_none(), "{line}");
        }
    }
}
