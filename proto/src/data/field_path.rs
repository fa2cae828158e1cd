//! The grammar of paths that start with a dot, such as `.hits["example.org"]` and `.items[].sku`.
//!
//! Apply reads these paths, so the grammar is part of data format 4.

use std::borrow::Cow;

/// One step of a path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step<'a> {
    Member(Cow<'a, str>),
    /// `[0]`.
    Position(u32),
    /// `[]`.
    Each,
}

impl Step<'_> {
    pub fn into_owned(self) -> Step<'static> {
        match self {
            Self::Member(name) => Step::Member(Cow::Owned(name.into_owned())),
            Self::Position(position) => Step::Position(position),
            Self::Each => Step::Each,
        }
    }
}

/// Whether `path` starts with a dot, and so can have quoted members, positions and `[]`. Needs data format 4.
pub fn is_extended(path: &str) -> bool {
    path.starts_with('.')
}

/// Whether `path` has the step `[]`, so that what it finds is an array.
pub fn has_each(path: &str) -> bool {
    is_extended(path) && steps(path).contains(&Step::Each)
}

/// The steps of a valid path, in either notation. A malformed one that starts with a dot has none.
pub fn steps(path: &str) -> Vec<Step<'_>> {
    if !is_extended(path) {
        return path.split('.').map(|name| Step::Member(name.into())).collect();
    }
    let (mut steps, mut rest) = (Vec::new(), path);
    while let Some((step, later)) = next(rest) {
        steps.push(step);
        rest = later;
    }
    if rest.is_empty() && matches!(steps.first(), Some(Step::Member(_))) { steps } else { Vec::new() }
}

/// The length of the path with a leading dot at the start of `text`; 0 if there is none. It includes a malformed
/// ending up to the next space or operator, so that `validate` can explain it.
pub fn extended_len(text: &str) -> usize {
    if !is_extended(text) {
        return 0;
    }
    let mut rest = text;
    while let Some((_, later)) = next(rest) {
        rest = later;
    }
    text.len() - rest.trim_start_matches(|next| !ends_path(next)).len()
}

/// The one spelling of a valid path. It is never longer, and has no leading dot unless it needs one.
pub fn canonical(path: &str) -> Cow<'_, str> {
    let steps = if is_extended(path) { steps(path) } else { Vec::new() };
    if steps.is_empty() {
        return path.into();
    }
    if let Some(names) = steps.iter().map(plain_name).collect::<Option<Vec<_>>>() {
        return names.join(".").into();
    }
    dotted(&steps).into()
}

/// A spelling for advice, which a filter and an order also read as one path.
pub fn parsable(path: &str) -> Cow<'_, str> {
    let needs_quotes = path.contains(|next| ends_path(next) || matches!(next, '"' | '\''));
    if needs_quotes { dotted(&steps(path)).into() } else { path.into() }
}

/// The spelling with a leading dot.
pub fn dotted(steps: &[Step<'_>]) -> String {
    let text: String = steps.iter().map(spelled).collect();
    if is_extended(&text) { text } else { format!(".{text}") }
}

fn plain_name<'s>(step: &'s Step<'_>) -> Option<&'s str> {
    let Step::Member(name) = step else { return None };
    let name: &str = name;
    (!name.is_empty() && !name.contains(|next: char| next == '.' || next.is_control())).then_some(name)
}

fn spelled(step: &Step<'_>) -> String {
    match step {
        Step::Member(name) if !name.is_empty() && name.chars().all(is_bare) => format!(".{name}"),
        Step::Member(name) => {
            // JSON leaves some control characters as they are, and a path must not contain any.
            let escape = |next: char| {
                if next.is_control() { format!("\\u{:04x}", u32::from(next)) } else { next.to_string() }
            };
            let json = serde_json::Value::from(&**name).to_string();
            format!("[{}]", json.chars().map(escape).collect::<String>())
        }
        Step::Position(position) => format!("[{position}]"),
        Step::Each => "[]".to_owned(),
    }
}

/// The step at the start of `text`, and what follows it.
fn next(text: &str) -> Option<(Step<'_>, &str)> {
    let Some(inside) = text.strip_prefix(".[").or_else(|| text.strip_prefix('[')) else {
        let text = text.strip_prefix('.')?;
        let (name, rest) = text.split_at(text.find(|next| !is_bare(next)).unwrap_or(text.len()));
        return (!name.is_empty()).then(|| (Step::Member(name.into()), rest));
    };
    if inside.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(inside).into_iter::<String>();
        let name = strings.next()?.ok()?;
        return Some((Step::Member(name.into()), inside.get(strings.byte_offset()..)?.strip_prefix(']')?));
    }
    let rest = inside.trim_start_matches(|next: char| next.is_ascii_digit());
    let digits = inside.strip_suffix(rest)?;
    let step = if digits.is_empty() { Step::Each } else { Step::Position(digits.parse().ok()?) };
    Some((step, rest.strip_prefix(']')?))
}

/// Whether a name can have this character without quotes.
fn is_bare(next: char) -> bool {
    !ends_path(next) && !next.is_control() && !".[]\"'\\".contains(next)
}

fn ends_path(next: char) -> bool {
    next.is_whitespace() || "=<>!(),:".contains(next)
}
