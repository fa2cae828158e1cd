//! Results go to stdout and remarks to stderr. Unlike `println!`, a closed stream causes no panic.
//!
//! Any message may quote a user's key or value, so its control characters are escaped, even in a pipe. Only
//! [`print_data`] passes them on to a pipe, because a program needs its input unchanged.

use std::io::{self, IsTerminal as _, Write};

use borough_proto::text::escape;

/// Whoever reads stdout has closed it.
#[derive(Debug, thiserror::Error)]
#[error("stdout is closed")]
pub struct StdoutClosed;

/// One line for a person on stderr.
pub fn say(line: &str) {
    say_lines(&escape::line(line));
}

/// The same for several lines.
pub fn say_lines(text: &str) {
    // With stderr closed there is nobody to tell.
    let _unheard = writeln!(io::stderr().lock(), "{}", escape::lines(text));
}

/// Erases a progress bar on a terminal, which is then drawn again below the next message.
pub(crate) fn erase_line() {
    if io::stderr().is_terminal() {
        let _unheard = write!(io::stderr(), "\r\x1b[2K");
    }
}

/// Writes text for people to stdout, where the result of a command goes.
///
/// # Errors
/// When stdout cannot be written.
pub fn print(text: &str) -> anyhow::Result<()> {
    print_raw(&escape::lines(text))
}

/// Writes JSON or another format for programs. A pipe gets it unchanged.
///
/// # Errors
/// When stdout cannot be written.
pub fn print_data(text: &str) -> anyhow::Result<()> {
    // JSON allows the control characters from U+007F on in strings, and some terminals obey them.
    let shown =
        if io::stdout().is_terminal() { escape::except(text, &['\n', '\r', '\t']) } else { text.into() };
    print_raw(&shown)
}

/// Writes commands for the terminal. Any text among them must be escaped already.
///
/// # Errors
/// When stdout cannot be written.
pub fn print_raw(text: &str) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(StdoutClosed.into()),
        Err(error) => Err(anyhow::Error::new(error).context("cannot write to stdout")),
    }
}
