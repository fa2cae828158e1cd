//! Reads a file of definitions. The admin API's own types decide which members exist.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context, Result, anyhow, bail, ensure};
use borough_proto::data::subscription::TYPES;
use borough_proto::limits::RETRY_DELAY_MAX;
use borough_proto::rest::http_api::{CollectionPatch, IndexDefinition, SubscriptionOptions, format_ttl};
use borough_proto::rest::place::{join, place};
use borough_query::language::path::{canonical, doubt_field};
use serde::de::{self, DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::definitions::{Collection, Definitions, Members, options_of, text};
use crate::cli::time::duration;
use crate::cli::{quota, ttl};

/// A text that starts with `{` is JSON even without `is_json`.
pub fn parse(text: &str, is_json: bool) -> Result<Definitions> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let file: Value = if is_json || text.trim_start().starts_with('{') {
        serde_json::from_str::<DistinctKeys>(&text).map_err(|error| {
            let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
            anyhow!("invalid JSON: {error}: {:.80}{}", line.trim(), lookalike(&text))
        })?;
        serde_json::from_str(&text)?
    } else {
        toml::from_str(&text)
            .map_err(|error| anyhow!("{}{}", error.to_string().trim_end(), lookalike(&text)))?
    };
    let file = table("the file", file)?;
    ensure!(!file.is_empty(), "it has neither `collections` nor `subscriptions`");
    let mut found = Definitions::default();
    for (section, entries) in file {
        ensure!(
            matches!(section.as_str(), "collections" | "subscriptions"),
            "unknown member `{section}`, expected `collections` or `subscriptions`"
        );
        for (name, members) in table(&section, entries)? {
            let place = join(&section, &name);
            let members = table(&place, members)?;
            if section == "collections" {
                found.collections.insert(name, collection(&place, members)?);
            } else {
                found.subscriptions.insert(name, subscription(&place, members)?);
            }
        }
    }
    Ok(found)
}

/// A note on the first character that looks like a space or a quote but is none.
fn lookalike(text: &str) -> String {
    let is_lookalike =
        |it: &char| (it.is_whitespace() && !it.is_ascii()) || "\u{200b}\u{feff}“”‘’".contains(*it);
    let found = text
        .lines()
        .zip(1..)
        .find_map(|(line, number): (_, usize)| Some((line.chars().find(is_lookalike)?, number)));
    found.map_or_else(String::new, |(it, line)| {
        format!("\nline {line} has the character U+{:04X}, which is no plain space or quote", u32::from(it))
    })
}

fn table(place: &str, value: Value) -> Result<Members> {
    match value {
        Value::Object(members) => Ok(members),
        Value::Array(_) => bail!("{place} must be a table with named members, not a list"),
        other => bail!("{place} must be a table with named members, not {other}"),
    }
}

fn collection(place: &str, mut members: Members) -> Result<Collection> {
    let mut found = Collection::default();
    if let Some(indexes) = members.shift_remove("indexes") {
        let place = join(place, "indexes");
        for (name, definition) in table(&place, indexes)? {
            let place = join(&place, &name);
            let definition = table(&place, definition)?;
            let mut definition: IndexDefinition =
                typed(&definition).map_err(|error| explain(&place, &error))?;
            // The cluster stores one spelling of each path, but must see that a doubtful one was quoted.
            for field in &mut definition.fields {
                let stored = canonical(&field.field).into_owned();
                if doubt_field(&stored).is_none() {
                    field.field = stored;
                }
                field.partial &= definition.condition.is_none();
            }
            found.indexes.insert(name, definition);
        }
    }
    if let Some(references) = members.shift_remove("references") {
        let place = join(place, "references");
        for (name, definition) in table(&place, references)? {
            let place = join(&place, &name);
            let definition = typed(&table(&place, definition)?).map_err(|error| explain(&place, &error))?;
            found.references.insert(name, definition);
        }
    }
    for (member, value) in &mut members {
        let place = join(place, member);
        // The API's type would list the known members without these.
        for known in ["indexes", "references"] {
            ensure!(strsim::osa_distance(member, known) > 2, "{place}: unknown field, expected `{known}`");
        }
        ensure!(member != "ruleChanges", "{place}: unknown field, expected `rules`");
        convert_units(member, value).context(place)?;
    }
    found.options = options::<CollectionPatch>(place, members)?;
    Ok(found)
}

/// Converts what the option's flag takes to the API's form.
fn convert_units(member: &str, value: &mut Value) -> Result<()> {
    *value = match (member, &*value) {
        ("defaultTtl", Value::String(text)) => ttl(text).map_err(anyhow::Error::msg)?.into(),
        ("defaultTtl", Value::Number(seconds)) => {
            ttl(&seconds.to_string()).map_err(anyhow::Error::msg)?.into()
        }
        ("maxBytes" | "maxPartitionBytes", Value::String(text)) => {
            Some(quota(text).map_err(anyhow::Error::msg)?).filter(|&bytes| bytes > 0).into()
        }
        _ => return Ok(()),
    };
    Ok(())
}

fn subscription(place: &str, members: Members) -> Result<Members> {
    let mut found = options::<SubscriptionOptions>(place, members)?;
    if let Some(Value::Array(types)) = found.get_mut("types") {
        *types = event_types(types).with_context(|| join(place, "types"))?;
    }
    // `false` turns these off, which is not their default.
    for (member, off) in [("retryDelay", "0s"), ("whenIdle", "drop")] {
        if let Some(value @ Value::Null) = found.get_mut(member) {
            *value = off.into();
        }
    }
    if let Some(delay) = text(&found, "retryDelay") {
        let ms = retry_delay_ms(delay).with_context(|| join(place, "retryDelay"))?;
        found.insert("retryDelay".to_owned(), format_ttl(ms).into());
    }
    Ok(found)
}

fn event_types(given: &[Value]) -> Result<Vec<Value>> {
    let short = |name: &str| name.trim_start_matches("borough.document.").to_ascii_lowercase();
    let given: Vec<_> = given.iter().filter_map(Value::as_str).map(short).collect();
    let known = TYPES.map(|(name, _)| name);
    if let Some(unknown) = given.iter().find(|name| !known.contains(&name.as_str())) {
        bail!("unknown type {unknown:?}, expected any of {}", known.join(", "));
    }
    let is_wanted = |name: &&str| given.is_empty() || given.iter().any(|given| given.as_str() == *name);
    Ok(known.into_iter().filter(is_wanted).map(Value::from).collect())
}

fn retry_delay_ms(delay: &str) -> Result<u64> {
    if delay.trim_end_matches(['m', 's', 'h']).parse::<f64>().is_ok_and(|number| number == 0.0) {
        return Ok(0);
    }
    let delay = duration(delay).map_err(anyhow::Error::msg)?;
    ensure!(delay <= RETRY_DELAY_MAX, "must be at most {}s", RETRY_DELAY_MAX.as_secs());
    Ok(u64::try_from(delay.as_millis())?)
}

type Mistake = serde_path_to_error::Error<serde_json::Error>;

fn typed<T: DeserializeOwned>(members: &Members) -> Result<T, Mistake> {
    serde_path_to_error::deserialize(Value::Object(members.clone()))
}

fn explain(outer: &str, mistake: &Mistake) -> anyhow::Error {
    let place = join(outer, &place(mistake.path()).unwrap_or_default());
    let example = if place.ends_with(".changes") { r#", such as {} or { images = "both" }"# } else { "" };
    anyhow!("{place}: {}{example}", mistake.inner())
}

/// Checks the members against `T`, and writes them as `T` does. TOML has no `null`, so `false` can stand for it.
fn options<T: DeserializeOwned + Serialize>(outer: &str, mut members: Members) -> Result<Members> {
    let mut last: Option<Mistake> = None;
    let parsed: T = loop {
        let mistake = match typed(&members) {
            Ok(parsed) => break parsed,
            Err(mistake) => mistake,
        };
        let member = mistake.path().to_string();
        if let Some(value @ Value::Bool(false)) = members.get_mut(&member) {
            *value = Value::Null;
            last = Some(mistake);
        } else {
            let as_written = last.filter(|last| last.path().to_string() == member);
            return Err(explain(outer, &as_written.unwrap_or(mistake)));
        }
    };
    for (member, normal) in options_of(&parsed)? {
        if let Some(value) = members.get_mut(&member) {
            *value = normal;
        }
    }
    Ok(members)
}

/// JSON in which no object repeats a key. `Value` would silently keep the last one.
struct DistinctKeys;

impl<'de> Deserialize<'de> for DistinctKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

macro_rules! accept {
    ($($visit:ident($($value:ty)?)),*) => {
        $(fn $visit<E: de::Error>(self $(, _: $value)?) -> Result<Self, E> {
            Ok(self)
        })*
    };
}

impl<'de> Visitor<'de> for DistinctKeys {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    accept!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self, A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(key) = members.next_key::<String>()? {
            if let Some(key) = seen.replace(key) {
                return Err(de::Error::custom(format!("duplicate key `{key}`")));
            }
            members.next_value::<Self>()?;
        }
        Ok(self)
    }
}
