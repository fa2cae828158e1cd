//! Results go to stdout and remarks to stderr. Unlike `println!`, a closed stream causes no panic.

use std::io::{self, Write};

/// Whoever reads stdout has closed it.
#[derive(Debug, thiserror::Error)]
#[error("stdout is closed")]
#[non_exhaustive]
pub struct StdoutClosed;

/// One line for a person on stderr.
pub fn say(line: &str) {
    // With stderr closed there is nobody to tell.
    let _unheard = writeln!(io::stderr().lock(), "{line}");
}

/// Writes to stdout, where the result of a command goes.
///
/// # Errors
/// When stdout cannot be written.
pub fn print(text: &str) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(StdoutClosed.into()),
        Err(error) => Err(anyhow::Error::new(error).context("cannot write to stdout")),
    }
}
