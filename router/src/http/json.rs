//! JSON envelopes of requests. An envelope is an object, and so is each of its items.

use std::fmt;

use borough_net::load::memory::Limit;
use borough_proto::data::document::encoding_error;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::BatchKey;
pub use borough_proto::rest::http_api::Object;
use borough_proto::rest::place::{join, place};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, DeserializeSeed as _, Deserializer, Error, MapAccess, Visitor};
use serde_path_to_error::{Path, Track};

use super::refusal::Refusal;
pub use bounds::filter_bytes;
use bounds::{Meter, Shortage};

mod bounds;
mod missing;

/// Reads an envelope, and tells `reserve` how much memory that takes as it grows. The inner error is a 400 with the place
/// of the mistake.
///
/// # Errors
/// If `reserve` has failed.
pub fn parse<'a, T: Deserialize<'a>>(
    body: &'a [u8],
    reserve: &dyn Fn(usize) -> Result<(), Limit>,
) -> Result<Result<T, Refusal>, Shortage> {
    let (meter, mut json) = (Meter::new(body.len(), reserve), serde_json::Deserializer::from_slice(body));
    let parsed = meter.seed::<Object<T>>().deserialize(&mut json);
    let end =
        |Object(parsed)| json.end().and_then(|()| meter.cover().map_err(Error::custom)).map(|()| parsed);
    match parsed.and_then(end) {
        Ok(parsed) => Ok(Ok(parsed)),
        Err(error) => meter.shortage().map_or_else(|| Ok(Err(explain::<T>(body, &error))), Err),
    }
}

/// Reads the body again for the place of its mistake, so that envelopes without fault pay nothing for it.
fn explain<'a, T: Deserialize<'a>>(body: &'a [u8], error: &serde_json::Error) -> Refusal {
    if let Some(error) = encoding_error(body) {
        return error.into();
    }
    // This pass reserves nothing, because it ends where the first one did, whose memory is still reserved.
    let meter = Meter::new(body.len(), &|_| Ok(()));
    let (mut json, mut track) = (serde_json::Deserializer::from_slice(body), Track::new());
    let tracked = serde_path_to_error::Deserializer::new(&mut json, &mut track);
    let Some(again) = meter.seed::<Object<T>>().deserialize(tracked).err() else {
        return Refusal::new(ProblemType::MalformedJson, error.to_string());
    };
    let missing =
        if error.is_data() { missing::missing_field(meter.seed::<Object<T>>(), body) } else { None };
    refuse(&again, &track.path(), missing)
}

/// The path to a `missing` field ends at the object that lacks it.
fn refuse(error: &serde_json::Error, path: &Path, missing: Option<&str>) -> Refusal {
    let (detail, place) = (error.to_string(), place(path));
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

/// Body of `:batchGet`.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchGetBody {
    pub ids: Vec<KeyBody>,
}

/// Body of `/v1:batchGet`.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchGetKeysBody {
    pub keys: Vec<Object<borough_proto::rest::http_api::ReadKey>>,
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

#[cfg(test)]
mod tests {
    use borough_proto::rest::http_api::{
        AddRequest, BatchOp, BatchWriteRequest, CollectionOptions, IndexDefinition, QueryRequest,
        TransactRequest,
    };

    use super::*;

    fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Refusal> {
        super::parse(body, &|_| Ok(())).unwrap()
    }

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
            assert_eq!(status::<BatchWriteRequest>(body), Some(400), "{body}");
        }
        let put = r#"{"writes":[{"put":{"id":"a","document":{"n":1.50}}}]}"#;
        let mut put = parse::<BatchWriteRequest>(put.as_bytes()).unwrap();
        let Some(BatchOp::Put(Object(put))) = put.writes.pop() else { panic!("no put") };
        assert_eq!(put.document.get(), "{\"n\":1.50}", "kept as it was sent");
        for body in [r#"[[]]"#, r#"{"ops":[["users"]]}"#, r#"{"ops":{}}"#] {
            assert_eq!(status::<TransactRequest>(body), Some(400), "{body}");
        }
        assert_eq!(status::<TransactRequest>(r#"{"ops":[{"collection":"users","delete":true}]}"#), None);
    }

    /// The memory that is reserved for a body that can be read.
    fn reserved<'a, T: Deserialize<'a>>(body: &'a str) -> usize {
        let bytes = std::cell::Cell::new(0);
        let reserve = |total| {
            bytes.set(total);
            Ok(())
        };
        super::parse::<T>(body.as_bytes(), &reserve).unwrap().unwrap();
        bytes.get()
    }

    #[test]
    fn a_list_or_map_far_beyond_its_limit_is_not_kept() {
        let values = ["1"; 5000].join(",");
        let fields: Vec<_> = (0..100).map(|number| format!(r#""f{number}":[]"#)).collect();
        let update = format!(r#"{{"append":{{"set":[{values}]}},"remove":{{{}}}}}"#, fields.join(","));
        let others = [r#"{"collection":"a"}"#; 5000].join(",");
        let body = format!(r#"{{"ops":[{{"collection":"a","update":{update}}},{others}]}}"#);
        let ops = parse::<TransactRequest>(body.as_bytes()).unwrap().ops;
        let update = ops[0].0.update.as_ref().unwrap();
        assert_eq!((ops.len(), update.append["set"].len(), update.remove.len()), (1001, 1001, 17));
    }

    #[test]
    fn a_repeated_key_counts_once() {
        let body = format!(r#"{{"add":{{{}"\u0061":2,"b":3}}}}"#, r#""a":1,"#.repeat(5000));
        let add = parse::<AddRequest>(body.as_bytes()).unwrap().add;
        assert_eq!((add.len(), add["a"].get(), add["b"].get()), (2, "2", "3"));
    }

    #[test]
    fn a_list_or_map_without_a_known_limit_is_refused_and_never_cut() {
        #[derive(Debug, serde::Deserialize)]
        struct New {
            new: serde_json::Value,
        }
        let list = |count| serde_json::json!(vec![1; count]);
        let map = |count: usize| (0..count).map(|key| (key.to_string(), 1)).collect();
        for value in [&list as &dyn Fn(usize) -> serde_json::Value, &map] {
            // The sender's own keys name no limit.
            let body = |count| serde_json::json!({"new": {"ids": value(count)}}).to_string();
            assert_eq!(parse::<New>(body(1000).as_bytes()).unwrap().new["ids"], value(1000));
            let refusal = parse::<New>(body(1001).as_bytes()).unwrap_err();
            assert!(refusal.status() == 400 && refusal.is_of("new.ids"), "{refusal:?}");
        }
    }

    #[test]
    fn elements_and_paths_are_reserved_but_documents_and_small_bodies_are_not() {
        let values = ["1"; 1000].join(",");
        let transaction = |op: &str| format!(r#"{{"ops":[{}]}}"#, [op; 20].join(","));
        let updates =
            transaction(&format!(r#"{{"collection":"a","update":{{"append":{{"a":[{values}]}}}}}}"#));
        assert!(reserved::<TransactRequest>(&updates) >= 20 * 1000 * 64);
        assert!(super::parse::<TransactRequest>(updates.as_bytes(), &|_| Err(Limit::Memory)).is_err());
        let puts = transaction(&format!(r#"{{"collection":"a","put":{{"a":[{values}]}}}}"#));
        assert_eq!(reserved::<TransactRequest>(&puts), 0);
        assert_eq!(reserved::<BatchGetBody>(&serde_json::json!({"ids": vec!["a"; 100]}).to_string()), 0);
        let deep = serde_json::json!({"fields": vec![["a"; 64].join("."); 64]}).to_string();
        assert!(reserved::<QueryRequest>(&deep) >= 64 * 64 * 64);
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
            assert_eq!(place::<BatchWriteRequest>(body).as_deref(), Some(expected), "{body}");
        }
        assert_eq!(
            place::<TransactRequest>(r#"{"ops":[{"delete":true}]}"#).as_deref(),
            Some("ops[0].collection")
        );
        assert_eq!(place::<CollectionOptions>(r#"{"sortKey":1}"#).as_deref(), Some("sortKey"));
        assert_eq!(place::<IndexDefinition>(r#"{"fields":[{}]}"#).as_deref(), Some("fields[0].field"));
    }
}
