//! Finds the commit for `borough_build_info`: `GIT_COMMIT`, or in release builds the checkout's.

use std::env;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=GIT_COMMIT");
    let commit = env::var("GIT_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(checked_out);
    println!("cargo:rustc-env=BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

fn checked_out() -> Option<String> {
    // Development builds should not recompile after every commit.
    env::var("PROFILE").ok().filter(|profile| profile == "release")?;
    println!("cargo:rerun-if-changed={}", rev_parse(["--git-path", "logs/HEAD"])?);
    rev_parse(["--short", "HEAD"])
}

fn rev_parse(args: [&str; 2]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
