//! Options of the commands that generate completions, man pages and the settings reference.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use clap_complete::Shell;

use crate::settings::reference::Format;

#[derive(Debug, Subcommand)]
pub enum GenerateCommand {
    /// Print every setting with its default and meaning
    #[command(after_help = "Example:\n  borough settings node > node.toml")]
    Settings {
        /// Whose settings to print
        service: Service,
        /// Output format
        #[arg(long, default_value = "toml")]
        format: Format,
    },
    /// Print a shell completion script
    #[command(after_help = "Example:\n  borough completions bash > /etc/bash_completion.d/borough")]
    Completions {
        /// The shell to complete for
        shell: Shell,
    },
    /// Write man pages for all commands
    #[command(after_help = "Example:\n  borough man /usr/local/share/man/man1")]
    Man {
        /// Output directory; created if necessary
        dir: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Service {
    Node,
    Router,
}
