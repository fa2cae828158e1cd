//! How a command ends: what it says and which exit code it leaves.

use std::process::ExitCode;

use borough_client::Error as ClientError;
use borough_node_storage::disk::may_pass;
use borough_transfer::stdio::StdoutClosed;
pub use borough_transfer::stdio::{print, say};
pub(crate) use borough_transfer::stdio::{print_data, print_raw, say_lines};

use crate::hints::explain;
use crate::settings::ConfigError;

/// The operation failed.
const FAILED: u8 = 1;
/// Usage, as clap leaves it.
const USAGE: u8 = 2;
/// `EX_IOERR`: the data directory cannot be used, and a restart would not change that.
const DATA_DIR: u8 = 74;
/// `EX_CONFIG`.
const CONFIG: u8 = 78;

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("borough: {0}")]
    Usage(String),
    #[error("{0}")]
    Config(#[from] ConfigError),
    #[error("borough: {0:#}")]
    SinkConfig(anyhow::Error),
    /// Unusable certificates or keys, or settings that a guarded cluster does not allow.
    #[error("borough: {0}")]
    Security(String),
    #[error("borough: {0}")]
    DataDir(String),
    #[error("borough: {}", explain(.0))]
    Failed(#[from] anyhow::Error),
}

impl Failure {
    pub fn code(&self) -> u8 {
        match self {
            Self::Usage(_) => USAGE,
            // Supervisors give up after the other codes.
            _ if may_pass(&self.to_string()) => FAILED,
            Self::Config(_) | Self::SinkConfig(_) | Self::Security(_) => CONFIG,
            Self::DataDir(_) => DATA_DIR,
            Self::Failed(_) => FAILED,
        }
    }

    /// Tells it on stderr.
    pub fn report(&self) -> ExitCode {
        // `borough export | head`: the reader has what it wants.
        if let Self::Failed(error) = self
            && error.chain().any(is_broken_pipe)
        {
            return ExitCode::SUCCESS;
        }
        say_lines(&self.to_string());
        ExitCode::from(self.code())
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Failed(error.into())
    }
}

/// Only of our own stdout: a broken connection has another error above it.
fn is_broken_pipe(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref::<StdoutClosed>().is_some()
}

/// Hides the password in a database's URL or libpq settings. After `password=`, it hides all the rest.
pub fn mask_password(text: &str) -> String {
    let in_url = text.split_once("://").and_then(|(scheme, rest)| {
        let (user, password) = rest.rsplit_once('@')?.0.split_once(':')?;
        let start = scheme.len() + "://:".len() + user.len();
        Some((start, start + password.len()))
    });
    let in_setting = text.to_ascii_lowercase().match_indices("password").find_map(|(start, word)| {
        let value = text.get(start + word.len()..)?.trim_start().strip_prefix('=')?;
        Some((text.len() - value.len(), text.len()))
    });
    let hidden = in_url.into_iter().chain(in_setting).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
    let Some((start, end)) = hidden else { return text.to_owned() };
    format!("{}***{}", text.split_at(start).0, text.split_at(end).1)
}

/// A warning on stderr, such as for a change that cannot be undone, or that makes the cluster less safe.
pub(crate) fn warn(text: &str) {
    say(&format!("warning: {text}"));
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn only_a_lasting_cause_stops_a_supervisor() {
        let codes = |errno: Errno| {
            let message = format!("open x: {}", std::io::Error::from(errno));
            [Failure::DataDir(message.clone()).code(), Failure::Security(message).code()]
        };
        assert_eq!([Errno::ENOSPC, Errno::EDQUOT, Errno::EMFILE].map(codes), [[FAILED; 2]; 3]);
        assert_eq!(codes(Errno::EACCES), [DATA_DIR, CONFIG]);
    }
}
