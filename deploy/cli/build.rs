//! Tells the binary its optimization level and its commit: `GIT_COMMIT`, or in release builds the checkout's.
//! Warns when a release build does not get the compiler profile.
//! Cargo does not notice a change of the compiler wrapper, so run `cargo clean --release` after one.
//! `cargo install --git` ignores `.cargo/config.toml`, so its build never gets the profile.

use std::env;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=GIT_COMMIT");
    let commit = env::var("GIT_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(checked_out);
    println!("cargo:rustc-env=BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
    let level = env::var("OPT_LEVEL").unwrap_or_default();
    println!("cargo:rustc-env=BUILD_OPT_LEVEL={level}");
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        let compiler = env::var_os("RUSTC").and_then(|rustc| Command::new(rustc).arg("-V").output().ok());
        let version = String::from_utf8_lossy(compiler.as_ref().map_or(&[], |output| &output.stdout));
        let wrapper = env::var("RUSTC_WRAPPER").unwrap_or_default();
        if let Some(cause) = why_profile_is_lost(version.trim(), &wrapper, &level) {
            println!(
                "cargo:warning=built without profile-guided optimisation, so requests need more CPU: {cause}"
            );
        }
    }
}

fn why_profile_is_lost(version: &str, wrapper: &str, opt_level: &str) -> Option<String> {
    let taken_with = include_str!("../profile/taken-with").trim();
    if !wrapper.ends_with("deploy/profile/rustc") {
        Some(
            "the compiler wrapper is not deploy/profile/rustc; build inside the clone, without RUSTC_WRAPPER"
                .to_owned(),
        )
    } else if version != taken_with {
        Some(format!("the profile needs {taken_with}, and this is {version}"))
    } else {
        (opt_level != "3").then(|| "the profile needs opt-level 3".to_owned())
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_compiler_wrapper_or_level_loses_the_profile() {
        let (version, wrapper) = (include_str!("../profile/taken-with").trim(), "/src/deploy/profile/rustc");
        assert_eq!(why_profile_is_lost(version, wrapper, "3"), None);
        for (version, wrapper, level, cause) in [
            ("rustc 2.0.0", wrapper, "3", "this is rustc 2.0.0"),
            (version, "sccache", "3", "RUSTC_WRAPPER"),
            (version, "", "3", "RUSTC_WRAPPER"),
            (version, wrapper, "2", "opt-level"),
        ] {
            assert!(why_profile_is_lost(version, wrapper, level).unwrap().contains(cause), "{cause}");
        }
    }
}
