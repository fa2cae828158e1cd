//! Checks that selecting this package gives every crate the features that it has in a build of the whole workspace.

use std::collections::BTreeSet;
use std::process::Command;

/// Each crate of the selection's dependency tree, with its features.
fn features(selection: &str) -> BTreeSet<(String, String)> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--all-features", "--edges=normal,build,dev", "--prefix=none"])
        .args(["--format={p}|{f}", selection])
        .output()
        .unwrap_or_else(|error| panic!("cannot run cargo: {error}"));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(|line| line.trim_end_matches(" (*)").split_once('|'))
        .map(|(name, features)| (name.to_owned(), features.to_owned()))
        .collect()
}

#[test]
fn this_package_asks_for_the_features_of_the_workspace() {
    let selected = features("--package=borough-features");
    assert!(selected.iter().any(|(name, _)| name.starts_with("tokio ")), "{selected:?}");
    let missing: Vec<_> = features("--workspace")
        .into_iter()
        .filter(|wanted| selected.iter().any(|(name, _)| *name == wanted.0) && !selected.contains(wanted))
        .collect();
    assert!(missing.is_empty(), "ask for these features in this package's Cargo.toml: {missing:#?}");
}
