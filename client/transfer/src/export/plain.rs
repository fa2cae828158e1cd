//! Plain export: one document per line, with its key in its own fields.
//!
//! A document that lacks its key gets it as the first field. Items of a sorted collection may use `id` and `sort` for
//! their own data; the key is then looked for in other fields.

use std::borrow::Cow;

use anyhow::{Context, Result, bail, ensure};
use borough_client::Client;
use borough_proto::rest::http_api::Record;
use borough_query::language::path;
use serde_json::{Map, Value};

use super::output::Output;
use super::{PAGE, PAGE_DEADLINE, omitted};
use crate::cli::ExportArgs;

/// Writes the collection in hash order. Returns warnings about what the output omits.
pub async fn write(client: &Client, name: &str, args: &ExportArgs, out: &mut Output) -> Result<Vec<String>> {
    let mut pages = Pages { client, name, args, token: None, expiring: 0 };
    // The first documents decide which fields hold the keys.
    let mut documents = match super::single_document(client, name, args).await? {
        Some(records) => pages.counted(records),
        None => pages.next().await?,
    };
    while documents.len() < PAGE as usize && pages.token.is_some() {
        documents.extend(pages.next().await?);
    }
    let sorted = documents.first().is_some_and(|document| document.sort.is_some());
    let fields = match Fields::given(args) {
        Some(fields) => fields,
        None => Fields::find(documents.get(..PAGE as usize).unwrap_or(&documents))?,
    };
    loop {
        for document in &documents {
            out.line(&one_line(&fields.line(document)?))?;
        }
        if pages.token.is_none() {
            break;
        }
        documents = pages.next().await?;
    }
    let mut warnings = Vec::new();
    if sorted || !fields.usual() {
        let sort = fields.sort.filter(|_| sorted).map(|sort| format!(" --sort {sort}"));
        warnings.push(format!("to import this again: --id {}{}", fields.id, sort.unwrap_or_default()));
    }
    if let Some((last, others)) = pages.omitted().await.split_last() {
        let list = if others.is_empty() { last.clone() } else { format!("{} and {last}", others.join(", ")) };
        warnings.push(format!("warning: this export omits {list}; use --full to include that"));
    }
    Ok(warnings)
}

/// Reads pages and counts the expiry times that it drops.
struct Pages<'a> {
    client: &'a Client,
    name: &'a str,
    args: &'a ExportArgs,
    token: Option<String>,
    expiring: usize,
}

impl Pages<'_> {
    async fn next(&mut self) -> Result<Vec<Record>> {
        let mut request = super::pages(self.client, self.name, self.args);
        if let Some(token) = &self.token.take() {
            request = request.page_token(token).deadline(PAGE_DEADLINE);
        }
        let page = request.records().page().await?;
        self.token = page.next;
        Ok(self.counted(page.items))
    }

    fn counted(&mut self, records: Vec<Record>) -> Vec<Record> {
        self.expiring += records.iter().filter(|record| record.expires_ms.is_some()).count();
        records
    }

    async fn omitted(&self) -> Vec<String> {
        let mut omitted = Vec::new();
        match self.expiring {
            0 => {}
            1 => omitted.push("1 expiry time".to_owned()),
            count => omitted.push(format!("{count} expiry times")),
        }
        omitted.extend(omitted::settings(self.client, self.name).await);
        omitted
    }
}

/// The fields that hold the key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Fields {
    id: String,
    /// Of sorted collections.
    sort: Option<String>,
}

impl Fields {
    fn given(args: &ExportArgs) -> Option<Self> {
        (args.id.is_some() || args.sort.is_some()).then(|| Self {
            id: args.id.clone().unwrap_or_else(|| "id".to_owned()),
            sort: Some(args.sort.clone().unwrap_or_else(|| "sort".to_owned())),
        })
    }

    fn usual(&self) -> bool {
        self.id == "id" && self.sort.as_ref().is_none_or(|sort| sort == "sort")
    }

    /// Fields that hold the keys of all `documents`, or `id` and `sort` if nothing else stands there.
    fn find(documents: &[Record]) -> Result<Self> {
        let usual = |sorted: bool| Self { id: "id".to_owned(), sort: sorted.then(|| "sort".to_owned()) };
        let Some(first) = documents.first() else { return Ok(usual(false)) };
        if first.sort.is_none() {
            return Ok(usual(false));
        }
        let bodies = documents.iter().map(|document| Ok((document, members(&document.text)?)));
        let bodies: Vec<(&Record, Map<String, Value>)> = bodies.collect::<Result<_>>()?;
        // Whether all of them hold their id, or sort key, in the field.
        let all = |field: &str, key: fn(&Record) -> Option<&str>| {
            bodies.iter().all(|(document, body)| text(body.get(field)).as_deref() == key(document))
        };
        let names = || bodies.iter().take(1).flat_map(|(_, body)| body.keys());
        let holder = |preferred: &str, other: Option<&str>, key: fn(&Record) -> Option<&str>| {
            let mut names: Vec<&String> = names().collect();
            names.sort_by_key(|name| name.as_str() != preferred);
            names.into_iter().find(|name| other != Some(name.as_str()) && all(name, key)).cloned()
        };
        if let Some(id) = holder("id", None, |document| Some(&document.id))
            && let Some(sort) = holder("sort", Some(&id), |document| document.sort.as_deref())
        {
            return Ok(Self { id, sort: Some(sort) });
        }
        let usual = usual(true);
        for document in documents {
            usual.missing(document)?;
        }
        Ok(usual)
    }

    /// The members of the key that the document lacks.
    fn missing(&self, document: &Record) -> Result<Vec<(&str, String)>> {
        let keys = [(Some(&self.id), Some(&document.id)), (self.sort.as_ref(), document.sort.as_ref())];
        let mut missing = Vec::new();
        for (field, key) in keys.into_iter().filter_map(|(field, key)| Some((field?, key?))) {
            match path::member(&document.text, field) {
                None => missing.push((field.as_str(), key.clone())),
                Some(held) => ensure!(
                    text(serde_json::from_str::<Value>(held).ok().as_ref()).as_ref() == Some(key),
                    "{} holds another value in `{field}`: use --full, or name other fields for its key with --id and --sort",
                    name(document)
                ),
            }
        }
        Ok(missing)
    }

    /// The document with its key.
    fn line<'a>(&self, document: &'a Record) -> Result<Cow<'a, str>> {
        let json = document.text.trim_ascii();
        let missing = self.missing(document)?;
        if missing.is_empty() {
            return Ok(json.into());
        }
        let Some((_, rest)) = json.split_once('{') else { bail!("{} is not a JSON object", name(document)) };
        let mut line = String::with_capacity(json.len() + 64);
        for (field, key) in missing {
            line.push(if line.is_empty() { '{' } else { ',' });
            line.push_str(&serde_json::to_string(field)?);
            line.push(':');
            line.push_str(&serde_json::to_string(&key)?);
        }
        if !rest.trim_start().starts_with('}') {
            line.push(',');
        }
        line.push_str(rest);
        Ok(line.into())
    }
}

fn members(document: &str) -> Result<Map<String, Value>> {
    serde_json::from_str(document).context("read a document")
}

/// A string's text or an integer's decimal form: what can be a key.
fn text(value: Option<&Value>) -> Option<String> {
    match value? {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) if number.is_i64() || number.is_u64() => Some(number.to_string()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => None,
    }
}

fn name(document: &Record) -> String {
    match &document.sort {
        None => format!("document {:?}", document.id),
        Some(sort) => format!("item {:?}/{sort:?}", document.id),
    }
}

/// A document may have been written with line ends between its tokens (inside strings they are always
/// escaped); a blank there means the same and keeps it on one line.
pub fn one_line(document: &str) -> Cow<'_, str> {
    if memchr::memchr2(b'\n', b'\r', document.as_bytes()).is_some() {
        document.replace(['\n', '\r'], " ").into()
    } else {
        document.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(id: &str, sort: Option<&str>, document: &str) -> Record {
        Record::new(id.to_owned(), sort.map(str::to_owned), document.to_owned(), None)
    }

    fn lines(documents: &[Record]) -> Result<Vec<String>> {
        let fields = Fields::find(documents)?;
        documents.iter().map(|document| Ok(fields.line(document)?.into_owned())).collect()
    }

    #[test]
    fn an_exported_document_is_one_line_with_the_same_meaning() {
        assert_eq!(one_line("{\"a\":\"x\\ny\"}"), "{\"a\":\"x\\ny\"}");
        assert_eq!(one_line("{\r\n  \"a\": 1.0\n}"), "{    \"a\": 1.0 }");
    }

    #[test]
    fn documents_have_their_key_and_are_otherwise_as_they_were_sent() {
        let documents =
            [item("a\"b", None, "{}"), item("2", None, r#"{ "n" : 1.0}"#), item("3", None, r#" {"id":3 } "#)];
        let expected = [r#"{"id":"a\"b"}"#, r#"{"id":"2", "n" : 1.0}"#, r#"{"id":3 }"#];
        assert_eq!(lines(&documents).unwrap(), expected);
    }

    #[test]
    fn items_that_were_imported_by_other_fields_are_as_they_were() {
        let sent = [r#"{"userId":1,"id":1,"title":"x"}"#, r#"{"userId":7,"id":61,"title":"y"}"#];
        let documents = [item("1", Some("1"), sent[0]), item("7", Some("61"), sent[1])];
        assert_eq!(lines(&documents).unwrap(), sent);
        let fields = Fields::find(&documents).unwrap();
        assert_eq!(
            (fields.id.as_str(), fields.sort.as_deref(), fields.usual()),
            ("userId", Some("id"), false)
        );
        // One that lacks them gets its key where the others have theirs.
        let other = item("7", Some("2026"), r#"{"title":"z"}"#);
        assert_eq!(fields.line(&other).unwrap(), r#"{"userId":"7","id":"2026","title":"z"}"#);
    }

    #[test]
    fn items_without_keys_get_them_and_foreign_values_are_told() {
        let documents = [item("7", Some("a"), r#"{"title":"x"}"#), item("7", Some("b"), r#"{"sort":"b"}"#)];
        let expected = [r#"{"id":"7","sort":"a","title":"x"}"#, r#"{"id":"7","sort":"b"}"#];
        assert_eq!(lines(&documents).unwrap(), expected);
        let foreign = [item("7", Some("a"), r#"{"id":8}"#)];
        let error = lines(&foreign).unwrap_err().to_string();
        assert!(error.contains("item \"7\"/\"a\" holds another value in `id`"), "{error}");
        assert!(lines(&[item("7", Some("a"), r#"{"id":"7","\u0069d":null}"#)]).is_err());
        let given = Fields { id: "user".to_owned(), sort: Some("at".to_owned()) };
        assert_eq!(given.line(&foreign[0]).unwrap(), r#"{"user":"7","at":"a","id":8}"#);
    }
}
