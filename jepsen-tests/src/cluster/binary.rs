//! Finds the `borough` binary under test, and the library that is preloaded into it.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::SystemTime;

use anyhow::{Context as _, bail, ensure};

/// The variable that names the binary under test.
pub const BINARY: &str = "JEPSEN_BIN";
/// The variable that names the library for faults of disk and clocks.
pub const PRELOAD: &str = "JEPSEN_PRELOAD";
/// What only a binary with the features for tests has in it: `defects` and `reordering`.
const BINARY_MARKS: &[&str] = &["JEPSEN_DEFECT", "borough_overtaken_messages_total"];
/// The root of the workspace.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The binary: `JEPSEN_BIN`, else the one in the target directory of this program. The harness's own program builds it
/// if need be. A test never does, because that could compile all of Borough a second time, with other features.
///
/// # Errors
/// When it is missing, older than its sources or without test hooks, and is not built here.
pub fn path() -> anyhow::Result<&'static Path> {
    static FOUND: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    match FOUND.get_or_init(|| find().map_err(|error| format!("{error:#}"))) {
        Ok(path) => Ok(path),
        Err(reason) => anyhow::bail!("find the borough binary: {reason}"),
    }
}

fn find() -> anyhow::Result<PathBuf> {
    if let Some(path) = named(BINARY) {
        return ensure_runs(&path).context(BINARY).map(|()| path);
    }
    let (profile_dir, is_test) = own_profile()?;
    let binary = profile_dir.join("borough");
    let check = || {
        ensure_runs(&binary)?;
        ensure!(has(&binary, BINARY_MARKS)?, "{} has no test hooks", binary.display());
        let newer = newer_source(&binary, Path::new(WORKSPACE))?;
        newer.map_or(Ok(()), |source| bail!("{} is older than {}", binary.display(), source.display()))
    };
    if is_test {
        check().context("run the tests with `cargo test-db` or `cargo test-clusters`, which build it")?;
    } else if check().is_err() {
        // The debug build is the tests' own. Their smallest target that needs `borough` is `binary`.
        let command: &[&str] = if cfg!(debug_assertions) {
            &["test", "--workspace", "--all-features", "--no-run", "--test", "binary"]
        } else {
            &["build", "-p", "borough", "--bin", "borough", "--all-features"]
        };
        build(&profile_dir, command)?;
        ensure_runs(&binary)?;
    }
    Ok(binary)
}

/// The library for faults of disk and clocks: `JEPSEN_PRELOAD`, else the one in the target directory. `cargo test` builds
/// no C libraries, so this does if need be. It takes seconds, and has none of Borough in it.
///
/// # Errors
/// When it cannot be built.
pub fn preload() -> anyhow::Result<PathBuf> {
    if let Some(path) = named(PRELOAD) {
        ensure!(path.is_file(), "{PRELOAD}={} is no file", path.display());
        return Ok(path);
    }
    let (profile_dir, _) = own_profile()?;
    let library = profile_dir.join("libjepsen_preload.so");
    let sources = std::fs::read_dir(Path::new(WORKSPACE).join("jepsen-tests/preload/src"))?;
    if sources.flatten().any(|source| modified(&source.path()) > modified(&library)) {
        build(&profile_dir, &["build", "-p", "jepsen-preload"])?;
    }
    Ok(library)
}

/// The file that `variable` names; empty is none.
pub fn named(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|name| !name.is_empty()).map(PathBuf::from)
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

/// The directory of this program's profile, such as `target/debug`, and whether this program is a test.
fn own_profile() -> anyhow::Result<(PathBuf, bool)> {
    let program = std::env::current_exe().context("path of this program")?;
    let dir = program.parent().context("directory of this program")?;
    // A test is in `build/PACKAGE/HASH/out` below it.
    let is_test = dir.ends_with("out");
    let profile_dir = if is_test { dir.ancestors().nth(4).context("directory of the profile")? } else { dir };
    Ok((profile_dir.to_owned(), is_test))
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|metadata| metadata.modified()).ok()
}

/// A source file of Borough's libraries that has changed since `binary` was built. It goes by the compiler's lists of
/// the files that it read, because a change to any other file, such as a test, causes no new build.
fn newer_source(binary: &Path, workspace: &Path) -> anyhow::Result<Option<PathBuf>> {
    let built = modified(binary);
    // A build in the background may remove any of these files.
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let packages = std::fs::read_dir(binary.with_file_name("build")).context("list the build's files")?;
    let ours =
        packages.flatten().filter(|package| package.file_name().to_string_lossy().starts_with("borough"));
    let files = ours.flat_map(|package| list(package.path())).flat_map(|unit| list(unit.path().join("out")));
    for entry in files.filter(|file| file.path().extension().is_some_and(|ending| ending == "d")) {
        let rules = std::fs::read_to_string(entry.path()).unwrap_or_default();
        let sources =
            rules.lines().filter_map(|rule| rule.split_once(".rlib: ")).flat_map(|(_, all)| all.split(' '));
        // The harness's crates are no part of the binary, and generated files have absolute paths.
        let own = sources.filter(|source| !source.starts_with("jepsen-tests/") && !source.starts_with('/'));
        if let Some(newer) =
            own.map(|source| workspace.join(source)).find(|it| it.is_file() && modified(it) > built)
        {
            return Ok(Some(newer));
        }
    }
    Ok(None)
}

/// Whether the file has all `marks` in it.
fn has(file: &Path, marks: &[&str]) -> anyhow::Result<bool> {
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
        write("node/src/lib.rs", 5);
        for unrelated in ["node/src/tests.rs", "jepsen-tests/fuzz/src/lib.rs"] {
            write(unrelated, 20);
        }
        for (name, rule) in [
            (
                "borough-node/1/out/borough_node-1.d",
                "/out/libborough_node-1.rlib: node/src/lib.rs node/src/removed.rs",
            ),
            ("borough-node/2/out/borough_node-2.d", "/out/borough_node-2: node/src/lib.rs node/src/tests.rs"),
            (
                "borough-fuzz/3/out/borough_fuzz-3.d",
                "/out/libborough_fuzz-3.rlib: jepsen-tests/fuzz/src/lib.rs",
            ),
        ] {
            std::fs::write(write(&format!("target/build/{name}"), 10), rule).unwrap();
        }
        assert_eq!(newer_source(&binary, dir.path()).unwrap(), None);
        let changed = write("node/src/lib.rs", 11);
        assert_eq!(newer_source(&binary, dir.path()).unwrap(), Some(changed));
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
}
