//! Words for commands that are printed for a shell.

/// As a POSIX shell reads it. Paths and arguments have no NUL byte, which alone cannot be quoted.
pub fn quoted(text: &str) -> String {
    shlex::try_quote(text).unwrap_or_default().into_owned()
}
