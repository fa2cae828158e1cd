//! `borough settings`, `borough completions` and `borough man`.

use anyhow::{Context as _, Result};
use clap::CommandFactory as _;

use crate::cli::{Cli, GenerateCommand, Service};
use crate::exit::print_data;
use crate::settings::reference::render;

pub fn run(command: GenerateCommand) -> Result<()> {
    match command {
        GenerateCommand::Settings { service, format } => print_data(&match service {
            Service::Node => render::<borough_node::Config>(format)?,
            Service::Router => render::<borough_router::Config>(format)?,
        }),
        GenerateCommand::Completions { shell } => {
            // Buffered, because the generator panics on a closed pipe.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "borough", &mut script);
            print_data(&String::from_utf8(script)?)
        }
        GenerateCommand::Man { dir } => std::fs::create_dir_all(&dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &dir))
            .with_context(|| format!("cannot write man pages to {}", dir.display())),
    }
}
