//! Validates one JSON row and finds its key and expiry time.

use std::borrow::Cow;

use borough_proto::data::document::{self, DocumentError, KeyField};
use borough_proto::data::time::Time;
use borough_proto::limits::{ID_BYTES_MAX, SORT_BYTES_MAX};

use super::dynamodb;
use super::members::{Members, whole_number};
use super::mongodb::{self, Wrappers};
use crate::cli::{Format, ImportArgs};
use crate::import::rows::{Body, Item, excerpt};

pub const NOT_UTF8: &str =
    "the text is not UTF-8: convert it, for example with `iconv -f WINDOWS-1252 -t UTF-8`";

/// The row as an item, or why it is rejected. A `generated` id replaces the `--id` field.
pub fn item(
    row: &[u8],
    generated: Option<String>,
    args: &ImportArgs,
    wrappers: &mut Wrappers,
) -> Result<Item, String> {
    let text = std::str::from_utf8(row).map_err(|_| NOT_UTF8)?;
    let own_id = document::inspect(row).map_err(|error| explain(text, &error))?.id;
    if args.format == Some(Format::Dynamodb) {
        let text = dynamodb::unwrap(text)?;
        return keyed(&text, Members::parse(&text)?, generated, args);
    }
    // The common case needs no second look at the fields.
    if let (KeyField::Text(id), None, "id", None, None, None, false) =
        (&own_id, &generated, args.id.as_str(), &args.sort, &args.expires, &args.rename_id, wrappers.convert)
    {
        return Ok(Item { id: checked("id", id.to_string(), ID_BYTES_MAX)?, sort: None, body: plain(text)? });
    }
    let members = Members::parse(text)?;
    let wrapped_id = generated.is_none() && members.find(&args.id).is_some_and(|id| id.starts_with('{'));
    if wrappers.convert || wrapped_id {
        let text = mongodb::unwrap(text)?;
        let item = keyed(&text, Members::parse(&text)?, generated, args)?;
        wrappers.convert = true;
        return Ok(item);
    }
    keyed(text, members, generated, args)
}

fn keyed<'a>(
    text: &str,
    mut members: Members<'a>,
    generated: Option<String>,
    args: &'a ImportArgs,
) -> Result<Item, String> {
    let id = generated.map_or_else(|| key(&members, &args.id, "--id", ID_BYTES_MAX), Ok)?;
    let sort = args.sort.as_ref().map(|field| key(&members, field, "--sort", SORT_BYTES_MAX)).transpose()?;
    let expires = args.expires.as_ref().map(|field| expiry(&members, field)).transpose()?;
    if let Some(name) = args.rename_id.as_ref().filter(|name| members.get(name).is_some()) {
        return Err(format!("--rename-id: the row already has a field `{name}`"));
    }
    let mut text = Cow::from(text);
    if let Some((name, value)) = members.0.iter_mut().find(|(name, _)| name == "id") {
        if let Some(new_name) = &args.rename_id {
            *name = new_name.into();
            text = members.to_json().into();
        } else if sort.is_none() {
            // Without a sort key, the cluster requires `id` to be the key, as a string or an integer.
            if key_text(value).as_ref() != Some(&id) {
                return Err(format!(
                    "field `id` is {} but the key is {id:?}: keep it under another name with --rename-id NAME",
                    excerpt(value)
                ));
            }
            if let Some(integer) = whole_number(value).filter(|integer| integer != value) {
                *value = integer.to_owned().into();
                text = members.to_json().into();
            }
        }
    }
    let body = match expires {
        Some(expires_ms) => Body::Timed { text: text.into_owned(), expires_ms },
        None => plain(&text)?,
    };
    Ok(Item { id, sort, body })
}

fn plain(text: &str) -> Result<Body, String> {
    serde_json::from_str(text).map(Body::Plain).map_err(|error| format!("malformed JSON: {error}"))
}

fn explain(text: &str, error: &DocumentError) -> String {
    let hint = match error {
        DocumentError::Malformed { .. } if text.starts_with("//") => " (JSON does not allow comments)",
        DocumentError::Malformed { .. } if text.starts_with("```") => " (remove the Markdown code fence)",
        DocumentError::Malformed { .. } if text == "{" || text.ends_with("},") => " (try --format json)",
        DocumentError::Malformed { .. } if text.contains(r#"\\""#) => {
            " (if PostgreSQL's COPY wrote this, use --escapes)"
        }
        DocumentError::Malformed { .. } if text.contains("NaN") || text.contains("Infinity") => {
            " (JSON has no NaN or Infinity)"
        }
        _ => "",
    };
    format!("{error}{hint}")
}

fn required<'a>(members: &'a Members<'_>, field: &str, flag: &str) -> Result<&'a str, String> {
    members.find(field).ok_or_else(|| {
        if members.get("boroughExport").is_some() {
            return "this is a full export that was edited or reformatted: import the original file"
                .to_owned();
        }
        let names: Vec<_> = members.0.iter().take(10).map(|(name, _)| excerpt(name)).collect();
        let hint = if flag == "--id" { ", or use --generate-ids" } else { "" };
        format!("no field `{field}` (found: {}); name another with {flag}{hint}", names.join(", "))
    })
}

fn key(members: &Members<'_>, field: &str, flag: &str, bytes_max: usize) -> Result<String, String> {
    let value = required(members, field, flag)?;
    let text = key_text(value)
        .ok_or_else(|| format!("field `{field}` must be a string or an integer, not {}", excerpt(value)))?;
    checked(field, text, bytes_max)
}

fn key_text(json: &str) -> Option<String> {
    if json.starts_with('"') {
        serde_json::from_str(json).ok()
    } else {
        whole_number(json).map(str::to_owned)
    }
}

fn checked(field: &str, key: String, bytes_max: usize) -> Result<String, String> {
    if key.is_empty() || key.len() > bytes_max {
        return Err(format!("field `{field}` has {} bytes; a key must have 1 to {bytes_max}", key.len()));
    }
    Ok(key)
}

/// Milliseconds since the Unix epoch, or `None` for never. A missing field is an error: a misspelt name must not make
/// sessions permanent.
fn expiry(members: &Members<'_>, field: &str) -> Result<Option<u64>, String> {
    let json = required(members, field, "--expires")?;
    let text: String = serde_json::from_str(json).unwrap_or_else(|_| json.to_owned());
    let time = Time::parse_or_unix(&text);
    if json == "null" || text.starts_with("9999-12-31") || time.is_some_and(Time::is_never) {
        return Ok(None);
    }
    // A guess at the time zone could delete a row hours early.
    time.filter(|time| time.has_offset()).map(|time| Some(time.unix_ms())).ok_or_else(|| {
        format!(
            "field `{field}` is {}; expected a time with a time zone (2030-01-31T12:00:00Z), Unix seconds or milliseconds, or null",
            excerpt(json)
        )
    })
}
