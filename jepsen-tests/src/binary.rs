//! Finds the `borough` binary under test, and the library that is preloaded into it.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::SystemTime;

use anyhow::{Context as _, ensure};

/// The variable that names the binary under test.
pub const BINARY: &str = "JEPSEN_BIN";
/// The variable that names the library for faults of disk and clocks.
pub const PRELOAD: &str = "JEPSEN_PRELOAD";
/// What the binary is made of, in the workspace.
const BINARY_PARTS: &[&str] =
    &["Cargo.toml", "Cargo.lock", "proto", "node", "router", "client", "benches", "deploy"];
/// The same of the library.
const PRELOAD_PARTS: &[&str] = &["Cargo.toml", "Cargo.lock", "jepsen-tests/preload"];
/// What only a binary with the features for tests has in it: `defects` and `reordering`.
const BINARY_MARKS: &[&str] = &["JEPSEN_DEFECT", "borough_overtaken_messages_total"];
/// Endings of files that a build depends on.
const SOURCES: &[&str] = &["rs", "proto", "toml", "lock"];
/// The root of the workspace.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The binary: `JEPSEN_BIN`, else the one in the target directory of this test, built when it is missing or
/// older than what it is made of, or lacks the features for tests, as after `cargo run --release`.
///
/// # Errors
/// When there is none and it cannot be built.
pub fn path() -> anyhow::Result<&'static Path> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    match FOUND.get_or_init(|| find().map_err(|error| format!("{error:#}"))) {
        Ok(path) => Ok(path),
        Err(reason) => anyhow::bail!("find the borough binary: {reason}"),
    }
}

fn find() -> anyhow::Result<PathBuf> {
    // `cargo test --workspace` enables more features in dependencies than `cargo build` does. Asking for the same
    // ones reuses its build; the test `binary` is the smallest target that needs `borough`.
    let command: &[&str] = if cfg!(debug_assertions) {
        &["test", "--workspace", "--all-features", "--no-run", "--test", "binary"]
    } else {
        &["build", "-p", "borough", "--bin", "borough", "--all-features"]
    };
    let path = made(BINARY, "borough", command, BINARY_PARTS, BINARY_MARKS)?;
    ensure_runs(&path).map(|()| path)
}

/// The library for faults of disk and clocks: `JEPSEN_PRELOAD`, else the one in the target directory, made like the binary.
///
/// # Errors
/// As [`path`].
pub fn preload() -> anyhow::Result<PathBuf> {
    made(PRELOAD, "libjepsen_preload.so", &["build", "-p", "jepsen-preload"], PRELOAD_PARTS, &[])
}

/// The file that `variable` names; empty is none.
pub fn named(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|name| !name.is_empty()).map(PathBuf::from)
}

/// The binary of a release such as `0.1`, which `JEPSEN_BIN_0_1` names.
///
/// # Errors
/// When the variable is not set.
pub fn release(number: &str) -> anyhow::Result<PathBuf> {
    let variable = format!("{BINARY}_{}", number.replace('.', "_"));
    named(&variable).with_context(|| format!("{variable} is not set"))
}

/// Whether `path` is a build from before data format 2. Releases 0.1 and 0.2 print the same version, so this asks for
/// a command that came with that format.
pub fn lacks_format_2(path: &Path) -> bool {
    lacks_command(path, "index")
}

/// Whether `path` is a build from before data format 3.
pub fn lacks_format_3(path: &Path) -> bool {
    lacks_command(path, "standby")
}

fn lacks_command(path: &Path, command: &str) -> bool {
    const USAGE_ERROR: i32 = 2;
    let help = Command::new(path).args([command, "--help"]).output();
    help.is_ok_and(|output| output.status.code() == Some(USAGE_ERROR))
}

/// Whether `path` is a file that can be run.
///
/// # Errors
/// That it is not.
pub fn ensure_runs(path: &Path) -> anyhow::Result<()> {
    let metadata = path.metadata().with_context(|| format!("look at {}", path.display()))?;
    ensure!(
        metadata.is_file() && metadata.permissions().mode() & 0o111 != 0,
        "{} is no program",
        path.display()
    );
    Ok(())
}

/// Whether two files hold the same bytes.
///
/// # Errors
/// When one cannot be read.
pub fn are_equal(one: &Path, other: &Path) -> anyhow::Result<bool> {
    let read = |path: &Path| std::fs::read(path).with_context(|| format!("read {}", path.display()));
    let length = |path: &Path| path.metadata().with_context(|| format!("look at {}", path.display()));
    Ok(length(one)?.len() == length(other)?.len() && read(one)? == read(other)?)
}

/// The file that `variable` names, or else `name` in the target directory. Runs the cargo `command` when that file
/// is older than the sources in `parts` or lacks one of `marks`.
fn made(
    variable: &str,
    name: &str,
    command: &[&str],
    parts: &[&str],
    marks: &[&str],
) -> anyhow::Result<PathBuf> {
    if let Some(path) = named(variable) {
        ensure!(path.is_file(), "{variable}={} is no file", path.display());
        return Ok(path);
    }
    // target/<profile>/deps/<test> or target/<profile>/<binary>
    let test = std::env::current_exe().context("path of this test")?;
    let mut profile_dir = test.parent().context("directory of this test")?;
    if profile_dir.ends_with("deps") {
        profile_dir = profile_dir.parent().context("directory of the profile")?;
    }
    let binary = profile_dir.join(name);
    if !up_to_date(&binary, parts) || !has(&binary, marks)? {
        build(profile_dir, command)?;
    }
    ensure!(binary.is_file(), "{} is missing even after a build", binary.display());
    ensure!(has(&binary, marks)?, "{} lacks features even after a build", binary.display());
    Ok(binary)
}

/// Whether no source file in `parts` of the workspace is newer than `binary`.
fn up_to_date(binary: &Path, parts: &[&str]) -> bool {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let Some(built) = modified(binary) else { return false };
    let older = |path: &Path| modified(path).is_some_and(|changed: SystemTime| changed <= built);
    let mut left: Vec<PathBuf> = parts.iter().map(|part| Path::new(WORKSPACE).join(part)).collect();
    while let Some(path) = left.pop() {
        if path.ends_with("node_modules") {
            continue;
        }
        if path.is_dir() {
            let Ok(entries) = std::fs::read_dir(&path) else { return false };
            left.extend(entries.flatten().map(|entry| entry.path()));
        } else if SOURCES.iter().any(|kind| path.extension().is_some_and(|of| of == *kind)) && !older(&path) {
            return false;
        }
    }
    true
}

/// Whether the file has all `marks` in it.
fn has(file: &Path, marks: &[&str]) -> anyhow::Result<bool> {
    if marks.is_empty() {
        return Ok(true);
    }
    let bytes = std::fs::read(file).with_context(|| format!("read {}", file.display()))?;
    Ok(marks.iter().all(|mark| memchr::memmem::find(&bytes, mark.as_bytes()).is_some()))
}

fn build(profile_dir: &Path, command: &[&str]) -> anyhow::Result<()> {
    let target_dir = profile_dir.parent().context("target directory")?;
    let profile = match profile_dir.file_name().and_then(|name| name.to_str()) {
        Some("debug") | None => "test",
        Some(name) => name,
    };
    let mut cargo = Command::new(env!("CARGO"));
    // Cargo set these for this process. Build scripts that watch them, such as ring's, would run again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    let status = cargo
        .args(command)
        .args(["--profile", profile, "--target-dir"])
        .arg(target_dir)
        .current_dir(WORKSPACE)
        .status()
        .context("run cargo")?;
    ensure!(status.success(), "cargo {}: {status}", command.join(" "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_binary_is_up_to_date_until_one_of_its_sources_is_newer() {
        let dir = tempfile::tempdir().unwrap();
        let at = |seconds: u64| SystemTime::now() - Duration::from_secs(1_000) + Duration::from_secs(seconds);
        let write = |name: &str, seconds: u64| {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            File::create(&path).unwrap().set_modified(at(seconds)).unwrap();
            path
        };
        let binary = write("target/binary", 10);
        write("part/src/deep/lib.rs", 5);
        write("part/notes.md", 20);
        write("other/src/lib.rs", 20);
        // An absolute part is itself, not below the workspace.
        let part = dir.path().join("part");
        let parts = [part.to_str().unwrap()];
        assert!(up_to_date(&binary, &parts));
        write("part/src/deep/lib.rs", 11);
        assert!(!up_to_date(&binary, &parts));
        assert!(!up_to_date(&dir.path().join("missing"), &parts));
    }

    #[test]
    fn a_binary_without_the_features_for_tests_is_told_from_one_with_them() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("binary");
        std::fs::write(&file, "\0borough_overtaken_messages_total\0").unwrap();
        assert!(!has(&file, BINARY_MARKS).unwrap());
        std::fs::write(&file, "\0borough_overtaken_messages_totalJEPSEN_DEFECT").unwrap();
        assert!(has(&file, BINARY_MARKS).unwrap());
        // Those that these tests run have them, or all runs that need one would be broken.
        assert!(has(path().unwrap(), BINARY_MARKS).unwrap());
    }

    #[test]
    fn what_the_binary_is_made_of_is_there() {
        for part in BINARY_PARTS.iter().chain(PRELOAD_PARTS) {
            assert!(Path::new(WORKSPACE).join(part).exists(), "{part}");
        }
    }
}
