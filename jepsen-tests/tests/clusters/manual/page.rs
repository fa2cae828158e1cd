//! Reads the manual's pages and extracts their examples, links and headings.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

/// One shell command and what the page says it does.
#[derive(Debug, Default)]
pub struct Example {
    pub command: String,
    /// Empty when the page shows no output.
    pub output: String,
    pub status: u8,
    pub runs: bool,
}

#[derive(Debug, Default)]
pub struct Page {
    /// The path relative to the repository.
    pub name: String,
    pub path: PathBuf,
    pub examples: Vec<Example>,
    pub toml_blocks: Vec<String>,
    /// As `wc -w` counts them.
    pub words: usize,
    /// Everything outside code blocks.
    prose: String,
}

pub fn root() -> Result<PathBuf> {
    Ok(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?)
}

/// Reads a file by its path in the repository.
pub fn read(name: &str) -> Result<String> {
    fs::read_to_string(root()?.join(name)).with_context(|| format!("cannot read {name}"))
}

pub fn pages() -> Result<Vec<Page>> {
    let root = root()?;
    let mut pages = Vec::new();
    for folder in [
        "",
        "docs",
        "docs/guide",
        "docs/reference",
        "docs/reference/generated",
        "docs/operate",
        "docs/internals",
        "client",
        "client/python",
        "client/typescript",
        "benches",
        "jepsen-tests",
        "jepsen-tests/clients",
        "jepsen-tests/data/jsonplaceholder",
    ] {
        for entry in fs::read_dir(root.join(folder))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "md") {
                let name = path.strip_prefix(&root)?.display().to_string();
                let page = Page::parse(&fs::read_to_string(&path)?).context(name.clone())?;
                pages.push(Page { name, path, ..page });
            }
        }
    }
    Ok(pages)
}

impl Page {
    fn parse(text: &str) -> Result<Self> {
        let mut page = Self { words: text.split_whitespace().count(), ..Self::default() };
        let mut lines = text.lines();
        let mut previous = "";
        while let Some(line) = lines.next() {
            if let Some(language) = line.trim_start().strip_prefix("```") {
                let block: Vec<_> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
                match language {
                    "console" => page.examples.extend(examples(&block, runs(previous)?)?),
                    "toml" => page.toml_blocks.push(block.join("\n")),
                    "" | "sh" | "bash" | "shell" => bail!("tag this block `console` or `text`: {block:?}"),
                    _ => {}
                }
            } else {
                page.prose.extend([line, "\n"]);
            }
            previous = line;
        }
        Ok(page)
    }

    pub fn code_spans(&self) -> impl Iterator<Item = &str> {
        self.prose.split('`').skip(1).step_by(2)
    }

    pub fn links(&self) -> impl Iterator<Item = &str> {
        self.prose.split("](").skip(1).filter_map(|rest| rest.split(')').next())
    }

    /// Whether GitHub gives one of the headings this anchor.
    pub fn has_anchor(&self, anchor: &str) -> bool {
        self.prose.lines().filter(|line| line.starts_with('#')).any(|heading| {
            let title = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
            title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).eq(anchor.chars())
        })
    }
}

/// Whether the block below this line is run.
fn runs(line: &str) -> Result<bool> {
    let Some(comment) = line.strip_prefix("<!--") else { return Ok(true) };
    let marker = comment.trim_end_matches("-->").trim();
    // The CI scripts run these blocks of the README.
    let valid =
        matches!(marker, "run-command" | "demonstration" | "test-command") || marker.starts_with("not-run: ");
    ensure!(valid, "expected `<!-- not-run: REASON -->`, found `{line}`");
    Ok(false)
}

fn examples(block: &[&str], runs: bool) -> Result<Vec<Example>> {
    let mut examples = Vec::new();
    let mut lines = block.iter().copied();
    while let Some(line) = lines.next() {
        if let Some(command) = line.strip_prefix("$ ") {
            let mut command = command.to_owned();
            while command.ends_with('\\') || (command.contains("<<") && !command.ends_with("\nEOF")) {
                let next = lines.next().with_context(|| format!("unfinished command: {line}"))?;
                command.extend(["\n", next]);
            }
            examples.push(Example { command, runs, ..Example::default() });
            continue;
        }
        let example = examples.last_mut().with_context(|| format!("output without a command: {line}"))?;
        match line.strip_prefix("[exit ") {
            Some(status) => example.status = status.trim_end_matches(']').parse()?,
            None => example.output.extend([line, "\n"]),
        }
    }
    Ok(examples)
}

#[test]
fn a_block_splits_into_commands_output_and_status() {
    let page = Page::parse("```console\n$ a \\\n b <<EOF\n$ c\nEOF\nout\n[exit 2]\n$ d\n```").unwrap();
    let found: Vec<_> = page.examples.iter().map(|e| (&*e.command, &*e.output, e.status, e.runs)).collect();
    assert_eq!(found, [("a \\\n b <<EOF\n$ c\nEOF", "out\n", 2, true), ("d", "", 0, true)]);
}

#[test]
fn a_block_cannot_be_skipped_without_a_reason() {
    for text in ["```sh\na\n```", "```console\na\n```", "<!-- not-run: -->\n```console\n$ a\n```"] {
        assert!(Page::parse(text).is_err(), "{text}");
    }
    assert!(!Page::parse("<!-- not-run: slow -->\n```console\n$ a\n```").unwrap().examples[0].runs);
}
