//! Checks the manual against the product: runs its examples and compares its reference tables with
//! the code. `docs/internals/testing.md` describes how to write an example.

mod page;
mod reference;
mod shell;

use borough::cli::Cli;
use clap::Parser as _;
use clap::error::ErrorKind;

use page::{pages, root};

#[tokio::test]
async fn examples_run_and_print_what_the_manual_shows() -> anyhow::Result<()> {
    let only = std::env::var("JEPSEN_CASE").unwrap_or_default();
    let mut ran = 0;
    let mut failures = Vec::new();
    let mut shared = None;
    for page in pages()?.iter().filter(|page| page.name.contains(&only)) {
        let examples: Vec<_> = page.examples.iter().filter(|example| example.runs).collect();
        ran += examples.len();
        if examples.is_empty() {
            continue;
        }
        // An operator's examples change the cluster itself, or read its directory and history.
        let result = if page.name.starts_with("docs/operate/") {
            shared = None;
            shell::run_alone(&examples).await
        } else {
            shell::run_shared(&examples, &mut shared).await
        };
        if let Err(error) = result {
            failures.push(format!("{}: {error:#}", page.name));
        }
    }
    assert!(ran > 0 || !only.is_empty(), "no examples were found");
    report(&failures)
}

#[test]
fn commands_that_are_not_run_have_valid_arguments() -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for page in pages()? {
        let blocks = page.examples.iter().filter(|example| !example.runs);
        let blocks = blocks.map(|example| (example.command.as_str(), false));
        let inline = page.code_spans().filter(|span| span.starts_with("borough ")).map(|span| (span, true));
        for (command, inline) in blocks.chain(inline) {
            for arguments in shell::borough_invocations(command)? {
                let Err(error) = Cli::try_parse_from(arguments) else { continue };
                // Prose may leave out required arguments or use placeholders.
                let unknown =
                    matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
                if unknown || (!inline && error.use_stderr()) {
                    failures.push(format!("{}: {command}\n{error}", page.name));
                }
            }
        }
    }
    report(&failures)
}

#[test]
fn links_and_source_paths_exist() -> anyhow::Result<()> {
    let pages = pages()?;
    let root = root()?;
    let mut failures = Vec::new();
    for page in &pages {
        for link in page.links().filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.path.clone() } else { page.path.with_file_name(file) };
            let found = target.canonicalize().is_ok_and(|target| {
                anchor.is_empty() || pages.iter().any(|page| page.path == target && page.has_anchor(anchor))
            });
            if !found {
                failures.push(format!("{}: broken link {link}", page.name));
            }
        }
        for path in page.code_spans().filter_map(|span| span.split_whitespace().next()) {
            let Some((folder, _)) = path.split_once('/') else { continue };
            let in_crate = !matches!(folder, "" | ".") && root.join(folder).join("Cargo.toml").exists();
            if (in_crate || folder == ".ci") && !root.join(path).exists() {
                failures.push(format!("{}: no such file {path}", page.name));
            }
        }
    }
    report(&failures)
}

#[test]
fn the_readme_is_short_and_links_every_guide() -> anyhow::Result<()> {
    let readme = std::fs::read_to_string(root()?.join("README.md"))?;
    assert!(readme.split_whitespace().count() < 1000);
    let index = std::fs::read_to_string(root()?.join("docs/README.md"))?;
    for page in pages()? {
        let Some(name) = page.name.strip_prefix("docs/").filter(|name| *name != "README.md") else {
            continue;
        };
        assert!(index.contains(&format!("]({name})")), "docs/README.md does not link {name}");
        let linked = readme.contains(&format!("]({})", page.name));
        assert!(linked || name.starts_with("internals/"), "README.md does not link {name}");
    }
    Ok(())
}

fn report(failures: &[String]) -> anyhow::Result<()> {
    anyhow::ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
