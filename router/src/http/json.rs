//! JSON envelopes of requests. An envelope is an object, and so is each of its items.

use std::fmt;
use std::marker::PhantomData;

use borough_proto::document::encoding_error;
use borough_proto::error::ProblemType;
pub use borough_proto::http_api::Object;
use borough_proto::http_api::{BatchKey, TransactionOp};
use borough_proto::limits::TRANSACTION_OPS_MAX;
use borough_proto::place::{join, place};
use borough_proto::write::batch::BatchOp;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::refusal::Refusal;

mod missing;

/// Reads an envelope.
///
/// # Errors
/// 400 with the place of the mistake.
pub fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Refusal> {
    match serde_json::from_slice::<Object<T>>(body) {
        Ok(parsed) => Ok(parsed.0),
        Err(error) => {
            if let Some(error) = encoding_error(body) {
                return Err(error.into());
            }
            // Read once more for the place, so that envelopes without fault pay nothing for it.
            let mut json = serde_json::Deserializer::from_slice(body);
            let again = serde_path_to_error::deserialize::<_, Object<T>>(&mut json);
            let missing = if error.is_data() { missing::missing_field::<Object<T>>(body) } else { None };
            Err(again.err().map_or_else(
                || Refusal::new(ProblemType::MalformedJson, error.to_string()),
                |error| refuse(&error, missing),
            ))
        }
    }
}

/// The path to a `missing` field ends at the object that lacks it.
fn refuse(error: &serde_path_to_error::Error<serde_json::Error>, missing: Option<&str>) -> Refusal {
    let (detail, place) = (error.inner().to_string(), place(error.path()));
    let field = match (place, missing) {
        (None, None) => None,
        (place, missing) => Some(join(&place.unwrap_or_default(), missing.unwrap_or_default())),
    };
    let refusal = Refusal::new(ProblemType::MalformedJson, detail);
    match field {
        Some(field) => refusal.field(&field),
        None => refusal,
    }
}

/// A list, up to the first item beyond what any request may have. An item of a few bytes can take hundreds in memory.
fn first_items<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    struct FirstItems<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for FirstItems<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a sequence")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut items = Vec::new();
            while items.len() <= TRANSACTION_OPS_MAX {
                let Some(item) = list.next_element()? else { return Ok(items) };
                items.push(item);
            }
            while list.next_element::<IgnoredAny>()?.is_some() {}
            Ok(items)
        }
    }

    deserializer.deserialize_seq(FirstItems(PhantomData))
}

/// Body of `:batchGet`.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchGetBody {
    #[serde(deserialize_with = "first_items")]
    pub ids: Vec<KeyBody>,
}

/// Body of `/v1:batchGet`.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchGetKeysBody {
    #[serde(deserialize_with = "first_items")]
    pub keys: Vec<Object<borough_proto::http_api::ReadKey>>,
}

/// One key of a `:batchGet`: an id, or in a sorted collection an object with `id` and `sort`.
#[derive(Debug)]
pub struct KeyBody(pub BatchKey);

impl<'de> Deserialize<'de> for KeyBody {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(KeyVisitor).map(Self)
    }
}

struct KeyVisitor;

impl<'de> Visitor<'de> for KeyVisitor {
    type Value = BatchKey;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an id, or an object with \"id\" and \"sort\"")
    }

    fn visit_str<E: Error>(self, id: &str) -> Result<BatchKey, E> {
        Ok(BatchKey::Id(id.to_owned()))
    }

    fn visit_string<E: Error>(self, id: String) -> Result<BatchKey, E> {
        Ok(BatchKey::Id(id))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<BatchKey, A::Error> {
        #[derive(serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Sorted {
            id: String,
            sort: String,
        }
        let Sorted { id, sort } = Sorted::deserialize(MapAccessDeserializer::new(map))?;
        Ok(BatchKey::Sorted { id, sort })
    }
}

/// Body of `:batchWrite`.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchWriteBody {
    #[serde(deserialize_with = "first_items")]
    pub writes: Vec<BatchOp>,
}

/// Body of `:transact`.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactBody {
    #[serde(deserialize_with = "first_items")]
    pub ops: Vec<Object<TransactionOp>>,
}

#[cfg(test)]
mod tests {
    use borough_proto::http_api::{CollectionOptions, IndexDefinition};

    use super::*;

    #[test]
    fn an_array_of_a_structs_fields_is_no_object() {
        fn status<'a, T: Deserialize<'a> + fmt::Debug>(body: &'a str) -> Option<u16> {
            parse::<T>(body.as_bytes()).err().map(|refusal| refusal.status())
        }
        for body in ["[]", "[true]", "null", "1", "\"a\"", "", "{} {}"] {
            assert_eq!(status::<CollectionOptions>(body), Some(400), "{body}");
        }
        assert_eq!(status::<CollectionOptions>(" {} "), None);
        for body in ["[[\"a\"]]", r#"{"ids":[["a","b"]]}"#, r#"{"ids":[1]}"#, r#"{"ids":[{"id":"a"}]}"#] {
            assert_eq!(status::<BatchGetBody>(body), Some(400), "{body}");
        }
        assert_eq!(status::<BatchGetBody>(r#"{"ids":["a",{"id":"a","sort":"\u0062"}]}"#), None);
        for body in
            [r#"[[{"delete":{"id":"a"}}]]"#, r#"{"writes":[{"delete":["a"]}]}"#, r#"{"writes":[["a"]]}"#]
        {
            assert_eq!(status::<BatchWriteBody>(body), Some(400), "{body}");
        }
        let put = r#"{"writes":[{"put":{"id":"a","document":{"n":1.50}}}]}"#;
        let mut put = parse::<BatchWriteBody>(put.as_bytes()).unwrap();
        let Some(BatchOp::Put(Object(put))) = put.writes.pop() else { panic!("no put") };
        assert_eq!(put.document.get(), "{\"n\":1.50}", "kept as it was sent");
        for body in [r#"[[]]"#, r#"{"ops":[["users"]]}"#, r#"{"ops":{}}"#] {
            assert_eq!(status::<TransactBody>(body), Some(400), "{body}");
        }
        assert_eq!(status::<TransactBody>(r#"{"ops":[{"collection":"users","delete":true}]}"#), None);
    }

    #[test]
    fn a_list_far_beyond_its_limit_is_not_kept() {
        let body = format!(r#"{{"ops":[{}]}}"#, [r#"{"collection":"a"}"#; 5000].join(","));
        assert_eq!(parse::<TransactBody>(body.as_bytes()).unwrap().ops.len(), TRANSACTION_OPS_MAX + 1);
    }

    #[test]
    fn the_place_of_a_mistake_is_named() {
        fn place<'a, T: Deserialize<'a> + fmt::Debug>(body: &'a str) -> Option<String> {
            let problem = parse::<T>(body.as_bytes()).unwrap_err().into_problem();
            assert!(!problem.detail.contains("untagged"), "{problem:?}");
            problem.field.clone()
        }
        for (body, expected) in [
            ("", None),
            ("[]", None),
            (r#"{"ids":[]} {}"#, None),
            ("{}", Some("ids")),
            (r#"{"ids":1}"#, Some("ids")),
            (r#"{"ids":[],"more":1}"#, Some("more")),
            (r#"{"ids":[1,null]}"#, Some("ids[0]")),
            (r#"{"ids":["a",null]}"#, Some("ids[1]")),
            (r#"{"ids":["a",{"id":"b"}]}"#, Some("ids[1].sort")),
            (r#"{"ids":["a",{"id":"b","sort":1}]}"#, Some("ids[1].sort")),
            (r#"{"ids":["a",}"#, Some("ids[1]")),
            // Only the first mistake counts.
            (r#"{"ids":[{"sort":"b"},{"id":"a"},"#, Some("ids[0].id")),
            (r#"{"ids":[1,{"id":"a"}]}"#, Some("ids[0]")),
        ] {
            assert_eq!(place::<BatchGetBody>(body).as_deref(), expected, "{body}");
        }
        for (body, expected) in [
            (r#"{"writes":[{"put":{"id":"a"}}]}"#, "writes[0].put.document"),
            (r#"{"writes":[{"put":{"document":{"n":[1e999]},"sort":"\n","ttl":null}}]}"#, "writes[0].put.id"),
            (
                r#"{"writes":[{"restore":{"ifAbsent":true,"record":{"text":"{}"}}}]}"#,
                "writes[0].restore.record.id",
            ),
            (r#"{"writes":[{"delete":{"id":"a"}},{"delete":{"id":1}}]}"#, "writes[1].delete.id"),
            (r#"{"writes":[{"patch":{"id":"a","merge":{},"ifAbsent":true}}]}"#, "writes[0].patch.ifAbsent"),
            (r#"{"writes":[{"put":[]}]}"#, "writes[0].put"),
            (r#"{"writes":[{"upsert":{}}]}"#, "writes[0]"),
            (r#"{"writes":[{"put":{"id":"a","document":{}},"delete":{}}]}"#, "writes[0]"),
        ] {
            assert_eq!(place::<BatchWriteBody>(body).as_deref(), Some(expected), "{body}");
        }
        assert_eq!(
            place::<TransactBody>(r#"{"ops":[{"delete":true}]}"#).as_deref(),
            Some("ops[0].collection")
        );
        assert_eq!(place::<CollectionOptions>(r#"{"sortKey":1}"#).as_deref(), Some("sortKey"));
        assert_eq!(place::<IndexDefinition>(r#"{"fields":[{}]}"#).as_deref(), Some("fields[0].field"));
    }
}
