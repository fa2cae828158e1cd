//! The page of limits. `limits.toml` names constants, and this module reads their values from the source files, so
//! that a private constant need not become public.

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;

use super::{one_line, read, table, wording};

/// Holds the constants for which a placeholder names no file.
const CONTRACT: &str = "proto/src/limits.rs";

const SIZES: &[(u64, &str)] = &[(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "byte")];
/// In milliseconds.
const DURATIONS: &[(u64, &str)] = &[
    (365 * 24 * 3_600_000, "year"),
    (3_600_000, "hour"),
    (60_000, "minute"),
    (1000, "second"),
    (1, "millisecond"),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Page {
    section: Vec<Section>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Section {
    title: String,
    note: Option<String>,
    rows: Vec<[String; 3]>,
}

/// `settings` has the tables of settings, in which every setting that a limit names must be.
pub fn render(settings: &str) -> Result<String> {
    let page: Page = wording("limits.toml")?;
    let mut blocks = Vec::new();
    for Section { title, note, rows } in page.section {
        blocks.push(format!("## {title}\n"));
        blocks.extend(note.map(|note| format!("{note}\n")));
        blocks.push(table(["Limit", "Value", "When the limit is reached"], rows));
    }
    fill(&blocks.join("\n"), settings).context("limits.toml")
}

/// Replaces the placeholders `{CONSTANT}`, `{path/file.rs:CONSTANT}` and `{setting}`.
fn fill(template: &str, settings: &str) -> Result<String> {
    let mut text = String::new();
    let mut rest = template;
    while let Some((before, opened)) = rest.split_once('{') {
        let (placeholder, after) = opened.split_once('}').context("a placeholder is not closed")?;
        let value = if placeholder.contains(char::is_uppercase) {
            let (file, name) = placeholder.split_once(':').unwrap_or((CONTRACT, placeholder));
            constant(file, name).with_context(|| format!("cannot evaluate {name} in {file}"))?
        } else {
            ensure!(settings.contains(&format!("| `{placeholder}` |")), "there is no setting {placeholder}");
            format!("`{placeholder}`")
        };
        text.extend([before, value.as_str()]);
        rest = after;
    }
    Ok(text + rest)
}

/// The constant's value with its unit. The type tells a duration, and `BYTES` in the name tells a size.
fn constant(file: &str, name: &str) -> Result<String> {
    let (kind, expression) = definition(file, name)?;
    let value = evaluate(&expression, file)?;
    if kind.ends_with("Duration") {
        Ok(with_unit(value, DURATIONS))
    } else if name.contains("BYTES") {
        Ok(with_unit(value, SIZES))
    } else {
        Ok(with_commas(value))
    }
}

/// The type and the expression of a constant.
fn definition(file: &str, name: &str) -> Result<(String, String)> {
    let source = read(file)?;
    let start = format!("const {name}:");
    let (_, rest) = source.split_once(&start).with_context(|| format!("{file} has no constant {name}"))?;
    let (item, _) = rest.split_once(';').context("no semicolon")?;
    let (kind, expression) = item.split_once('=').context("no value")?;
    Ok((one_line(kind), one_line(expression)))
}

/// Evaluates the few forms that limits are written in, and fails on any other. Durations are in milliseconds.
fn evaluate(expression: &str, file: &str) -> Result<u64> {
    if let Some((left, right)) = operands(expression, " << ") {
        return Ok(evaluate(left, file)? << evaluate(right, file)?);
    }
    if let Some((left, right)) = operands(expression, " - ") {
        return Ok(evaluate(left, file)? - evaluate(right, file)?);
    }
    if let Some((left, right)) = operands(expression, " * ") {
        return Ok(evaluate(left, file)? * evaluate(right, file)?);
    }
    if let Some((function, argument)) = expression.strip_suffix(')').and_then(|call| call.split_once('(')) {
        let factor = match function {
            "" | "Duration::from_millis" => 1,
            "Duration::from_secs" => 1000,
            _ => bail!("unsupported expression: {expression}"),
        };
        return Ok(factor * evaluate(argument, file)?);
    }
    if let Ok(number) = expression.replace('_', "").parse::<u64>() {
        return Ok(number);
    }
    if let Ok((_, local)) = definition(file, expression) {
        return evaluate(&local, file);
    }
    let (_, imported) = definition(CONTRACT, expression.trim_start_matches("limits::"))?;
    evaluate(&imported, CONTRACT)
}

/// Splits `expression` at its last `operator` outside parentheses.
fn operands<'a>(expression: &'a str, operator: &str) -> Option<(&'a str, &'a str)> {
    expression.rmatch_indices(operator).find_map(|(position, _)| {
        let (left, rest) = expression.split_at(position);
        let is_outside = left.matches('(').count() == left.matches(')').count();
        is_outside.then_some((left, rest.strip_prefix(operator)?))
    })
}

/// Writes `value` in the largest of `units` that divides it.
fn with_unit(value: u64, units: &[(u64, &str)]) -> String {
    let (size, unit) = units.iter().copied().find(|&(size, _)| value.is_multiple_of(size)).unwrap_or((1, ""));
    let plural = if value == size || unit.ends_with('B') { "" } else { "s" };
    format!("{} {unit}{plural}", with_commas(value / size))
}

fn with_commas(value: u64) -> String {
    if value < 1000 {
        value.to_string()
    } else {
        format!("{},{:03}", with_commas(value / 1000), value % 1000)
    }
}

#[test]
fn expressions_are_evaluated_like_the_compiler_does_or_refused() {
    let value = |expression: &str| evaluate(expression, CONTRACT).ok();
    assert_eq!(value("10 - 2 * 3 - 1"), Some(3));
    assert_eq!(value("(2 << 10) - (1_000 - 1)"), Some(1049));
    assert_eq!(value("Duration::from_secs(2 * 60)"), Some(120_000));
    assert_eq!(value("2 * limits::SHARDS_MAX"), Some(2 * u64::from(borough_proto::limits::SHARDS_MAX)));
    for expression in ["1 + 2 * 3", "(1) + (2)", "8 / 2", "Duration::from_micros(1)", "ABSENT"] {
        assert_eq!(value(expression), None, "{expression}");
    }
}

#[test]
fn values_get_their_largest_whole_unit() {
    assert_eq!(with_unit(8 << 20, SIZES), "8 MiB");
    assert_eq!(with_unit(1_000_001, SIZES), "1,000,001 bytes");
    assert_eq!(with_unit(60_000, DURATIONS), "1 minute");
}
