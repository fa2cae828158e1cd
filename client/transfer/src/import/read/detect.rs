//! Recognises the format from the first lines of the input.

use std::io::{self, Read};

use serde::de::IgnoredAny;

use crate::cli::Format;
use crate::export::format::version;

const HEAD_BYTES: usize = 256 << 10;
/// Stopping after this many lines keeps a slow pipe moving.
const HEAD_LINES: usize = 50;

/// Reads enough of the input to recognise its format and to find a table's header.
pub fn head(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let (mut head, mut lines) = (Vec::new(), 0);
    while head.len() < HEAD_BYTES && lines < HEAD_LINES {
        let start = head.len();
        if input.take(512).read_to_end(&mut head)? == 0 {
            break;
        }
        let pairs = head.get(start..).unwrap_or_default().windows(2);
        lines += pairs.filter(|pair| matches!(pair, [b'!'..=0xff, b'\r' | b'\n'])).count();
    }
    Ok(head)
}

pub fn format(head: &[u8]) -> Format {
    let text = String::from_utf8_lossy(head);
    // Comments and code fences say nothing about the format. The reader reports them.
    let lines: Vec<&str> = text
        .split(if text.trim_end().contains('\n') { '\n' } else { '\r' })
        .filter(|line| !line.trim().is_empty() && !line.starts_with("//") && !line.starts_with("```"))
        .collect();
    let Some(first) = lines.first().map(|line| line.trim()) else { return Format::Ndjson };
    let second = lines.get(1).copied();
    if version(first.as_bytes()).is_some() {
        return Format::Full;
    }
    // Two whole objects without a comma between them cannot continue a first line that was cut off.
    if after_value(first).is_none()
        && second.is_some_and(is_object)
        && lines.get(2).is_some_and(|line| is_object(line))
    {
        return Format::Ndjson;
    }
    if first.starts_with('{') {
        return match after_value(first) {
            // Several objects on a line, or the inside of an array.
            Some(rest) if rest.starts_with(['{', ',']) && !second.is_some_and(is_object) => Format::Json,
            None if second.is_some_and(|line| !line.starts_with('{')) || first.ends_with(['[', '{']) => {
                Format::Json
            }
            Some(_) | None => Format::Ndjson,
        };
    }
    // A title such as "[Report]" or "[2024] Report" is not an array.
    let labelled = !first.contains(['{', '"'])
        && first.split_once(']').is_some_and(|(_, rest)| rest.trim().starts_with(char::is_alphabetic));
    if !labelled
        && first
            .strip_prefix('[')
            .is_some_and(|rest| !rest.starts_with(char::is_alphabetic) || rest.starts_with("null"))
    {
        let stray_line = after_value(first).is_some() && second.is_some_and(is_object);
        return if stray_line { Format::Ndjson } else { Format::Json };
    }
    let is_quoted_object = |line: &str| line.starts_with("\"{");
    if is_quoted_object(first) || (is_column_name(first.as_bytes()) && second.is_some_and(is_quoted_object)) {
        return Format::JsonCsv;
    }
    // NDJSON whose first lines are bad. Inside a CSV field, the quotes of an object would be doubled.
    if lines.iter().any(|line| is_object(line) && line.contains('"')) { Format::Ndjson } else { Format::Csv }
}

pub fn is_column_name(text: &[u8]) -> bool {
    text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_\"".contains(byte))
}

/// What follows the JSON value at the start of `line`, if it has a complete one.
fn after_value(line: &str) -> Option<&str> {
    let mut values = serde_json::Deserializer::from_str(line).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    line.get(values.byte_offset()..).map(str::trim)
}

fn is_object(line: &str) -> bool {
    line.starts_with('{') && after_value(line) == Some("")
}
