//! Keeps keys and tokens out of Git, through `.gitignore` files.
//!
//! A folder of Borough's own is ignored whole. In a user's folder, only the secrets are. A failure is only logged,
//! because a full disk or a read-only folder must not stop a server.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::fcntl::OFlag;

pub const IGNORE_FILE: &str = ".gitignore";
const EVERYTHING: &str = "*";
const HEADER: &str = "# Added by Borough, to keep keys and tokens out of Git.";

/// Creates `folder` unless it exists. Git ignores all of a new one.
pub fn create_ignored(folder: &Path) -> io::Result<()> {
    if !folder.is_dir() {
        fs::create_dir_all(folder)?;
        ignore_all(folder);
    }
    Ok(())
}

/// For a folder that holds only Borough's files.
pub fn ignore_all(folder: &Path) {
    ignore(folder, &[EVERYTHING]);
}

/// For a secret in a folder that the user has chosen. Outside a work tree, it writes nothing.
pub fn ignore_file(file: &Path) {
    let Ok(file) = file.canonicalize() else { return };
    if let Some(folder) = file.parent()
        && let Some(name) = file.file_name()
        && folder.ancestors().any(|above| above.join(".git").exists())
    {
        ignore(folder, &[pattern(&name.to_string_lossy()).as_str()]);
    }
}

/// Matches the file `name` beside the `.gitignore`.
fn pattern(name: &str) -> String {
    let mut pattern = String::from("/");
    for character in name.chars() {
        match character {
            '\\' | '*' | '?' | '[' | ' ' => pattern.extend(['\\', character]),
            // A line cannot name these.
            '\n' | '\r' | char::REPLACEMENT_CHARACTER => pattern.push('*'),
            _ => pattern.push(character),
        }
    }
    pattern
}

/// Adds those of `patterns` to the folder's `.gitignore` that it lacks.
pub fn ignore(folder: &Path, patterns: &[&str]) {
    let path = folder.join(IGNORE_FILE);
    if let Err(error) = append(&path, patterns) {
        tracing::warn!(%error, "cannot write {}; do not add the keys and tokens there to Git", path.display());
    }
}

fn append(path: &Path, patterns: &[&str]) -> io::Result<()> {
    let old = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => String::from_utf8_lossy(&read?).into_owned(),
    };
    let has = |wanted: &str| old.lines().any(|line| line == wanted);
    let missing: Vec<_> = patterns.iter().copied().filter(|&pattern| !has(pattern)).collect();
    if missing.is_empty() || has(EVERYTHING) {
        return Ok(());
    }
    let line_end = if old.is_empty() || old.ends_with('\n') { "" } else { "\n" };
    let text = format!("{line_end}{HEADER}\n{}\n", missing.join("\n"));
    // Git follows no link here either, and one could lead root to any file.
    let mut file =
        OpenOptions::new().append(true).create(true).custom_flags(OFlag::O_NOFOLLOW.bits()).open(path)?;
    file.write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn git_sees_the_files_of_a_user_but_no_secret() {
        let root = tempfile::tempdir().unwrap();
        let git = |args: &[&str]| {
            let output = Command::new("git").args(args).current_dir(root.path()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        git(&["init", "--quiet"]);
        let path = |name: &str| root.path().join(name);
        fs::write(path(IGNORE_FILE), "own.log").unwrap();
        fs::create_dir(path("old")).unwrap();
        create_ignored(&path("old")).unwrap();
        create_ignored(&path("new/certs")).unwrap();
        let secrets = ["a*", "#b [1] ", "c\nd", "old/key"];
        for name in secrets.into_iter().chain(["ab", "own.log", "old/notes", "new/certs/ca.key"]) {
            fs::write(path(name), "").unwrap();
        }
        let ignore_secrets = || {
            for name in secrets {
                ignore_file(&path(name));
            }
            fs::read_to_string(path(IGNORE_FILE)).unwrap()
        };
        let first = ignore_secrets();
        assert_eq!(ignore_secrets(), first);
        let seen = git(&["ls-files", "--others", "--exclude-per-directory=.gitignore"]);
        assert_eq!(seen, ".gitignore\nab\nold/.gitignore\nold/notes\n");
    }
}
