//! Shows control characters as text, so that a user's key in a message cannot command a terminal or forge a line.
//!
//! The escapes are those of JSON, so a JSON string keeps its value.

use std::borrow::Cow;

/// Escapes every control character, so that `text` is one line.
pub fn line(text: &str) -> Cow<'_, str> {
    except(text, &[])
}

/// Escapes control characters except line breaks and tabs. Any user input in `text` should have passed through
/// [`line()`].
pub fn lines(text: &str) -> Cow<'_, str> {
    except(text, &['\n', '\t'])
}

/// Escapes all control characters but those that are `kept`.
pub fn except<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |character: char| character.is_control() && !kept.contains(&character);
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            _ if !is_escaped(character) => shown.push(character),
            '\n' => shown.push_str("\\n"),
            '\r' => shown.push_str("\\r"),
            '\t' => shown.push_str("\\t"),
            _ => shown.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    shown.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_control_character_is_left_and_json_keeps_its_value() {
        let all: String = ('\0'..='\u{ff}').filter(|character| !"\"\\".contains(*character)).collect();
        assert!(!line(&all).contains(char::is_control));
        assert_eq!(serde_json::from_str::<String>(&format!("\"{}\"", line(&all))).unwrap(), all);
        assert_eq!(lines("é\x1b[2J\r\n\t\u{9b}"), "é\\u001b[2J\\r\n\t\\u009b");
    }
}
