//! Checks the manual against the product: runs its examples, and checks its links and its length.
//! `docs/internals/testing.md` describes how to write an example.

mod page;
mod reference;
mod shell;

use borough::cli::Cli;
use clap::Parser as _;
use clap::error::ErrorKind;

use page::{pages, read, root};

/// Fails unless the manual lists every metric of a scraped `/metrics` page.
pub fn ensure_metrics_are_documented(scraped: &str) -> anyhow::Result<()> {
    let manual = read("docs/reference/generated/metrics.md")?;
    for name in scraped.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        anyhow::ensure!(manual.contains(&format!("`{name}`")), "{name} is not documented");
    }
    Ok(())
}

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

/// `deploy.md` sets up encrypted backups, which a command without a key can neither read nor add to.
#[test]
fn runbooks_pass_the_key_of_the_backups() -> anyhow::Result<()> {
    let (mut checked, mut failures) = (0, Vec::new());
    for name in ["deploy.md", "incidents.md", "disasters.md"] {
        let page = pages()?.into_iter().find(|page| page.name == format!("docs/operate/{name}"));
        let page = page.ok_or_else(|| anyhow::anyhow!("{name} is missing"))?;
        for command in page.examples.iter().map(|example| example.command.as_str()).chain(page.code_spans()) {
            let commands = ["restore", "recover", "backup run", "standby run", "standby promote"];
            let uses_backups = commands.iter().any(|words| command.starts_with(&format!("borough {words} ")));
            let is_complete = command.contains("--from ") || command.contains("--to ");
            // Abandoning a restore reads no backup.
            if uses_backups && is_complete && !command.contains("--abandon") {
                checked += 1;
                failures.extend((!command.contains("--key-file ")).then(|| format!("{name}: {command}")));
            }
        }
    }
    assert!(checked > 0, "no commands were found");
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
fn the_table_of_contents_links_every_page() -> anyhow::Result<()> {
    let contents = read("docs/SUMMARY.md")?;
    let mut failures = Vec::new();
    for page in pages()? {
        let Some(name) = page.name.strip_prefix("docs/") else { continue };
        if name != "SUMMARY.md" && !contents.contains(&format!("]({name})")) {
            failures.push(format!("docs/SUMMARY.md does not link {name}"));
        }
    }
    report(&failures)
}

#[test]
fn the_pages_stay_within_their_word_limits() -> anyhow::Result<()> {
    let pages = pages()?;
    let words = |counts: fn(&str) -> bool| -> usize {
        pages.iter().filter(|page| counts(&page.name)).map(|page| page.words).sum()
    };
    let readme = words(|name| name == "README.md");
    assert!(readme < 1000, "README.md has {readme} words");
    let manual = words(|name| name.starts_with("docs/") && !name.starts_with("docs/reference/generated/"));
    assert!(manual <= 60_000, "docs/ has {manual} words outside generated/");
    let changelog = words(|name| name == "CHANGELOG.md");
    assert!(changelog <= 3000, "CHANGELOG.md has {changelog} words");
    let others = words(|name| !name.starts_with("docs/")) - changelog;
    assert!(others <= 16_500, "the other Markdown files outside docs/ have {others} words");
    Ok(())
}

/// A page in an unlisted folder would escape every check. A source archive has no Git index to compare with.
#[test]
fn every_tracked_page_is_checked() -> anyhow::Result<()> {
    let root = root()?;
    if !root.join(".git").exists() {
        return Ok(());
    }
    let tracked = std::process::Command::new("git").args(["ls-files", "*.md"]).current_dir(&root).output()?;
    let pages = pages()?;
    for name in String::from_utf8(tracked.stdout)?.lines().filter(|name| root.join(name).exists()) {
        assert!(pages.iter().any(|page| page.name == name), "add the folder of {name} to manual/page.rs");
    }
    Ok(())
}

fn report(failures: &[String]) -> anyhow::Result<()> {
    anyhow::ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
