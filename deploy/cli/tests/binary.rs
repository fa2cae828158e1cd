//! The binary as a person or a script meets it: exit codes, messages, children.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

use std::process::{Command, Output, Stdio};

// Cargo runs no tests of build scripts.
#[expect(dead_code, reason = "included only for its tests")]
#[path = "../build.rs"]
mod build;

fn borough(args: &[&str], env: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_borough"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("BOROUGH_") {
            command.env_remove(name);
        }
    }
    command.args(args).envs(env.iter().copied()).stdin(Stdio::null()).output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn bad_configuration_lists_all_faults_and_exits_with_78() {
    let output = borough(
        &["node", "--listen", "nowhere", "--set", "raft.heartbeat=1ms", "--set", "nosuch=1"],
        &[("BOROUGH_ENGINE", "rocks"), ("BOROUGH_ROUTER", "http://127.0.0.1:1")],
    );
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(78), "{text}");
    for part in ["5 errors", "data-dir", "listen", "--listen", "raft.heartbeat", "nosuch", "BOROUGH_ENGINE"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    let output = borough(&["router", "--set", "nosuch=1"], &[]);
    assert_eq!(output.status.code(), Some(78), "{}", stderr(&output));
}

#[test]
fn wrong_usage_exits_with_2_and_help_with_0() {
    assert_eq!(borough(&["nosuch"], &[]).status.code(), Some(2));
    assert_eq!(borough(&["get", "users", "1", "--log", "=="], &[]).status.code(), Some(2));
    let help = borough(&["cluster", "init", "--help"], &[]);
    assert_eq!(help.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&help.stdout).trim_end().ends_with("--shards 64"));
}

#[test]
fn the_version_and_the_first_log_line_reveal_a_build_for_tests() {
    let version = borough(&["--version"], &[]);
    assert_eq!(String::from_utf8_lossy(&version.stdout), format!("borough {}\n", env!("CARGO_PKG_VERSION")));
    let log = stderr(&borough(&["router", "--set", "nosuch=1"], &[("BOROUGH_LOG", "info")]));
    let first_line = log.lines().next().unwrap();
    assert!(first_line.contains(env!("CARGO_PKG_VERSION")), "{log}");
    for text in [&stderr(&version), first_line] {
        assert_eq!(text.contains("unoptimized"), cfg!(debug_assertions), "{text}");
        assert_eq!(text.contains("test hooks"), borough_node::HAS_TEST_HOOKS, "{text}");
    }
}

#[cfg(feature = "defects")]
#[test]
fn the_packages_refuse_test_hooks() {
    let out = tempfile::tempdir().unwrap();
    let mut build = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../package/build"));
    build.arg(env!("CARGO_BIN_EXE_borough")).arg(out.path()).arg("archive").env_remove("PACKAGE_TEST_HOOKS");
    let output = build.output().unwrap();
    assert!(!output.status.success() && stderr(&output).contains("--all-features"), "{}", stderr(&output));
    assert_eq!(out.path().read_dir().unwrap().count(), 0);
}

#[test]
fn a_router_that_does_not_answer_is_a_failure_with_1() {
    // Port 1 of this machine: nobody listens there.
    let output = borough(&["get", "users", "1", "--router", "http://127.0.0.1:1"], &[]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("127.0.0.1:1"), "{}", stderr(&output));
    assert!(output.stdout.is_empty());
}

#[test]
fn the_list_of_all_routers_replaces_only_a_variable_that_it_contains() {
    // The error names the first URL that cannot be used.
    for (flags, variable, named) in [
        ("", "ftp://member", "ftp://listed"),
        ("", "ftp://elsewhere", "ftp://elsewhere"),
        ("", "http://127.0.0.1:1, ftp://second", "ftp://second"),
        ("--router ftp://member", "ftp://member", "ftp://member"),
        ("--router http://127.0.0.1:1 --router=ftp://second", "ftp://member", "ftp://second"),
        ("--router http://127.0.0.1:1,ftp://second", "ftp://member", "ftp://second"),
    ] {
        let args: Vec<_> = ["get", "users", "1"].into_iter().chain(flags.split_whitespace()).collect();
        let env = [("BOROUGH_ROUTER", variable), ("BOROUGH_ALL_ROUTERS", "ftp://listed,ftp://member")];
        let said = stderr(&borough(&args, &env));
        assert!(said.contains(&format!("{named:?} is not")), "{flags}, {variable}: {said}");
    }
}

#[test]
fn the_dry_run_of_an_import_contacts_no_cluster() {
    let (router, dir) = (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), tempfile::tempdir().unwrap());
    let (url, file) = (format!("http://{}", router.local_addr().unwrap()), dir.path().join("users.csv"));
    std::fs::write(&file, "id,name\n1,Ada\n").unwrap();
    let output = borough(&["import", "users", file.to_str().unwrap(), "--dry-run", "--router", &url], &[]);
    assert!(output.status.success(), "{}", stderr(&output));
    router.set_nonblocking(true).unwrap();
    assert_eq!(router.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn a_service_that_follows_somebody_who_is_not_its_parent_does_not_start() {
    let output = borough(&["node", "--data-dir", "/nonexistent", "--die-with-parent", "1"], &[]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("parent"), "{}", stderr(&output));
}
