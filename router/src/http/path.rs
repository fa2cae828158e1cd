//! What a request's path names.
//!
//! Paths are taken apart by hand: ids hold any character once percent-encoded, and a raw `:` in the last segment starts a
//! custom method (`users:batchGet`), which a routing table cannot tell from an id. In a sort key, `:` is an ordinary character.

use std::borrow::Cow;

use borough_proto::limits::{ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::valid_collection_name;
use borough_proto::wire::Control;
use borough_query::writes::write::check_key;
use http::Method;

use super::refusal::Refusal;

/// Added to the 404 for a path with too many segments.
pub const SLASH_HINT: &str = "a `/` in an id or sort key must be percent-encoded as %2F";

/// In the path of a [`WorkerMethod`], stands for the subscription's collection.
pub const ANY_COLLECTION: &str = "-";

/// A path, with its segments decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target<'a> {
    /// `/v1/{collection}`
    Collection {
        collection: Cow<'a, str>,
    },
    /// `/v1/{collection}:batchGet`
    BatchGet {
        collection: Cow<'a, str>,
    },
    /// `/v1/{collection}:batchWrite`
    BatchWrite {
        collection: Cow<'a, str>,
    },
    /// `/v1/{collection}/{id}`
    Document {
        collection: Cow<'a, str>,
        id: Cow<'a, str>,
    },
    /// `/v1/{collection}/{id}/{sort}`
    Item {
        collection: Cow<'a, str>,
        id: Cow<'a, str>,
        sort: Cow<'a, str>,
    },
    /// `/v1/partitions/{id}:transact`
    Transact {
        id: Cow<'a, str>,
    },
    /// `/v1/{collection}:watch`
    Watch {
        collection: Cow<'a, str>,
    },
    /// `/v1/partitions/{id}:watch`
    WatchPartition {
        id: Cow<'a, str>,
    },
    /// `/v1:transact`
    Transaction,
    /// `/v1/{collection}/{id}:list`
    Partition {
        collection: Cow<'a, str>,
        id: Cow<'a, str>,
    },
    /// `/v1:batchGet`
    BatchGetKeys,
    /// `/v1/{collection}:query` and `/v1/{collection}/{id}:query`
    Query {
        collection: Cow<'a, str>,
        id: Option<Cow<'a, str>>,
    },
    /// `/v1/{collection}:aggregate` and `/v1/{collection}/{id}:aggregate`
    Aggregate {
        collection: Cow<'a, str>,
        id: Option<Cow<'a, str>>,
    },
    /// `/v1/{collection}:count`
    Count {
        collection: Cow<'a, str>,
    },
    /// `/v1/{collection}:size` and `/v1/{collection}/{id}:size`
    Size {
        collection: Cow<'a, str>,
        id: Option<Cow<'a, str>>,
    },
    /// `POST /v1/{collection}/{id}:add` and `/v1/{collection}/{id}/{sort}:add`
    Add {
        collection: Cow<'a, str>,
        id: Cow<'a, str>,
        sort: Option<Cow<'a, str>>,
    },
    /// `POST /v1/{collection}/{id}:update` and `/v1/{collection}/{id}/{sort}:update`
    Update {
        collection: Cow<'a, str>,
        id: Cow<'a, str>,
        sort: Option<Cow<'a, str>>,
    },
    /// `POST /v1/{collection}/{id}:deleteInSteps` and `/v1/{collection}/{id}/{sort}:deleteInSteps`
    DeleteInSteps {
        collection: Cow<'a, str>,
        id: Cow<'a, str>,
        sort: Option<Cow<'a, str>>,
    },
    /// `/v1/{collection}/{id}:deleteAll` and `/v1/partitions/{id}:deleteAll`
    DeleteAll {
        collection: Option<Cow<'a, str>>,
        id: Cow<'a, str>,
    },
    /// `:updateMany` and `:deleteMany`, after `/v1/{collection}` or `/v1/{collection}/{id}`
    WriteMany {
        collection: Cow<'a, str>,
        id: Option<Cow<'a, str>>,
        deletes: bool,
    },
    /// `/admin/v1/collections/{name}/indexes`
    Indexes {
        name: Cow<'a, str>,
    },
    /// `/admin/v1/collections/{name}/indexes/{index}`
    Index {
        name: Cow<'a, str>,
        index: Cow<'a, str>,
    },
    /// `/admin/v1/collections/{name}/references`
    References {
        name: Cow<'a, str>,
    },
    /// `/admin/v1/collections/{name}/references/{reference}`
    Reference {
        name: Cow<'a, str>,
        reference: Cow<'a, str>,
    },
    /// `/v1/{collection}:pull`, `:acknowledge`, `:extendLease`
    Worker {
        collection: Cow<'a, str>,
        method: WorkerMethod,
    },
    /// `/admin/v1/subscriptions`
    Subscriptions,
    /// `/admin/v1/subscriptions/{name}`
    Subscription {
        name: Cow<'a, str>,
    },
    /// `/admin/v1/subscriptions/{name}:seek`
    Seek {
        name: Cow<'a, str>,
    },
    /// `/admin/v1/subscriptions/{name}:redrive`
    Redrive {
        name: Cow<'a, str>,
    },
    Cluster,
    /// `/admin/v1/definitions:batchChange`
    Definitions,
    /// `/admin/v1/cluster:purge`
    Purge,
    /// `/admin/v1/cluster:repairTime`
    RepairTime,
    /// `/admin/v1/cluster:revive`
    Revive,
    /// `/admin/v1/cluster:setEngine`
    SetEngine,
    /// `/admin/v1/cluster:setReplicas`
    SetReplicas,
    /// `/admin/v1/cluster:upgrade`
    Upgrade,
    HotKeys,
    QueryShapes,
    Diagnostics,
    Findings,
    Events,
    AdminCollections,
    AdminCollection {
        name: Cow<'a, str>,
    },
    /// `/admin/v1/replicas/{id}:mark`
    Mark {
        replica: u64,
    },
    /// `/admin/v1/rebalances`
    Rebalances,
    /// `/admin/v1/tokens`
    Tokens,
    /// `/admin/v1/tokens/{name}`
    Token {
        name: Cow<'a, str>,
    },
    /// `/admin/v1/whoami`
    Whoami,
    /// `/admin/v1/auth:require`, or `/admin/v1/cluster:secure` with `guard`
    RequireTokens {
        guard: bool,
    },
    /// `/admin/v1/operations`
    Operations,
    /// `/admin/v1/operations/{id}`
    Operation {
        id: u64,
    },
    /// `/admin/v1/operations/{id}:pause`, `:resume`, `:cancel`
    OperationControl {
        id: u64,
        control: Control,
    },
    /// `/admin/v1/nodes/{id}:drain`, `:undrain`, `:remove`
    NodeChange {
        id: u64,
        change: NodeChange,
    },
    /// `/admin/v1/shards/{id}:split`, or `:merge` with `merge`
    Reshard {
        id: u32,
        merge: bool,
    },
    Livez,
    Readyz,
    Metrics,
}

/// What a worker can do with a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerMethod {
    Pull,
    Acknowledge,
    ExtendLease,
}

/// What can be done with a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeChange {
    Drain,
    Undrain,
    Remove,
}

impl<'a> Target<'a> {
    /// Like [`Self::parse`], but recognizes `:add`, `:update` and `:deleteInSteps`. With any method but POST,
    /// they are the end of a sort key.
    ///
    /// # Errors
    /// Those of [`Self::parse`].
    pub fn of(method: &Method, path: &'a str) -> Result<Self, Refusal> {
        let split = path.rsplit_once(':').filter(|_| method == Method::POST && path.starts_with("/v1/"));
        let Some((document, verb @ ("add" | "update" | "deleteInSteps"))) = split else {
            return Self::parse(path);
        };
        let (collection, id, sort) = match Self::parse(document)? {
            Self::Document { collection, id } => (collection, id, None),
            Self::Item { collection, id, sort } => (collection, id, Some(sort)),
            _ => return Self::parse(path),
        };
        Ok(match verb {
            "add" => Self::Add { collection, id, sort },
            "update" => Self::Update { collection, id, sort },
            _ => Self::DeleteInSteps { collection, id, sort },
        })
    }

    /// Takes the raw path of a request apart.
    ///
    /// # Errors
    /// 404 for what the API does not have, 400 for an id or sort key that cannot be one.
    pub fn parse(path: &'a str) -> Result<Self, Refusal> {
        match path {
            "/v1:transact" => return Ok(Self::Transaction),
            "/v1:batchGet" => return Ok(Self::BatchGetKeys),
            "/livez" => return Ok(Self::Livez),
            "/readyz" => return Ok(Self::Readyz),
            "/metrics" => return Ok(Self::Metrics),
            "/admin/v1/cluster" => return Ok(Self::Cluster),
            "/admin/v1/cluster:purge" => return Ok(Self::Purge),
            "/admin/v1/cluster:repairTime" => return Ok(Self::RepairTime),
            "/admin/v1/cluster:revive" => return Ok(Self::Revive),
            "/admin/v1/cluster:setEngine" => return Ok(Self::SetEngine),
            "/admin/v1/cluster:setReplicas" => return Ok(Self::SetReplicas),
            "/admin/v1/cluster:upgrade" => return Ok(Self::Upgrade),
            "/admin/v1/definitions:batchChange" => return Ok(Self::Definitions),
            "/admin/v1/hot-keys" => return Ok(Self::HotKeys),
            "/admin/v1/query-shapes" => return Ok(Self::QueryShapes),
            "/admin/v1/diagnostics" => return Ok(Self::Diagnostics),
            "/admin/v1/findings" => return Ok(Self::Findings),
            "/admin/v1/events" => return Ok(Self::Events),
            "/admin/v1/collections" => return Ok(Self::AdminCollections),
            "/admin/v1/subscriptions" => return Ok(Self::Subscriptions),
            "/admin/v1/tokens" => return Ok(Self::Tokens),
            "/admin/v1/whoami" => return Ok(Self::Whoami),
            "/admin/v1/auth:require" => return Ok(Self::RequireTokens { guard: false }),
            "/admin/v1/cluster:secure" => return Ok(Self::RequireTokens { guard: true }),
            "/admin/v1/rebalances" => return Ok(Self::Rebalances),
            "/admin/v1/operations" => return Ok(Self::Operations),
            _ => {}
        }
        if let Some(rest) = path.strip_prefix("/admin/v1/operations/").filter(|rest| !rest.contains('/')) {
            return Self::operation(path, rest);
        }
        if let Some(name) = path.strip_prefix("/admin/v1/tokens/").filter(|name| !name.contains('/')) {
            return Ok(Self::Token { name: decode(name, "name")? });
        }
        if let Some(rest) = path.strip_prefix("/admin/v1/subscriptions/").filter(|rest| !rest.contains('/')) {
            return Self::subscription(path, rest);
        }
        if let Some(rest) = path.strip_prefix("/admin/v1/nodes/").filter(|rest| !rest.contains('/')) {
            return Self::node(path, rest);
        }
        if let Some(rest) = path.strip_prefix("/admin/v1/replicas/") {
            let replica = rest.strip_suffix(":mark").and_then(|id| id.parse().ok());
            return replica.map(|replica| Self::Mark { replica }).ok_or_else(|| no_such_path(path));
        }
        if let Some(rest) = path.strip_prefix("/admin/v1/shards/").filter(|rest| !rest.contains('/')) {
            return Self::shard(path, rest);
        }
        if let Some(rest) = path.strip_prefix("/admin/v1/collections/") {
            return Self::admin_collection(path, rest);
        }
        let rest = path.strip_prefix("/v1/").ok_or_else(|| outside_api(path))?;
        let mut segments = rest.split('/');
        match (segments.next(), segments.next(), segments.next(), segments.next()) {
            (Some(collection), None, None, None) => Self::collection(path, collection),
            (Some("partitions"), Some(last), None, None) => match last.split_once(':') {
                Some((id, "watch")) => Ok(Self::WatchPartition { id: key(id, "id", ID_BYTES_MAX)? }),
                Some((id, "transact")) => Ok(Self::Transact { id: key(id, "id", ID_BYTES_MAX)? }),
                Some((id, "deleteAll")) => {
                    Ok(Self::DeleteAll { collection: None, id: key(id, "id", ID_BYTES_MAX)? })
                }
                Some(_) | None => Err(no_such_path(path)),
            },
            (Some(collection), Some(last), None, None) if last.ends_with(":deleteAll") => {
                let id = last.strip_suffix(":deleteAll").unwrap_or(last);
                no_colon(id)?;
                let collection = Some(decode(collection, "collection")?);
                Ok(Self::DeleteAll { collection, id: key(id, "id", ID_BYTES_MAX)? })
            }
            (Some(collection), Some(id), None, None) if id.ends_with(":list") => {
                let id = id.strip_suffix(":list").unwrap_or(id);
                no_colon(id)?;
                Ok(Self::Partition {
                    collection: decode(collection, "collection")?,
                    id: key(id, "id", ID_BYTES_MAX)?,
                })
            }
            (Some(collection), Some(id), None, None) => {
                if let Some(id) = id.strip_suffix(":query") {
                    no_colon(id)?;
                    let id = Some(key(id, "id", ID_BYTES_MAX)?);
                    return Ok(Self::Query { collection: decode(collection, "collection")?, id });
                }
                if let Some(id) = id.strip_suffix(":aggregate") {
                    no_colon(id)?;
                    let id = Some(key(id, "id", ID_BYTES_MAX)?);
                    return Ok(Self::Aggregate { collection: decode(collection, "collection")?, id });
                }
                if let Some((id, verb @ ("updateMany" | "deleteMany"))) = id.rsplit_once(':') {
                    no_colon(id)?;
                    let (collection, id) = (decode(collection, "collection")?, key(id, "id", ID_BYTES_MAX)?);
                    return Ok(Self::WriteMany { collection, id: Some(id), deletes: verb == "deleteMany" });
                }
                let (id, size) = id.strip_suffix(":size").map_or((id, false), |id| (id, true));
                no_colon(id)?;
                let (collection, id) = (decode(collection, "collection")?, key(id, "id", ID_BYTES_MAX)?);
                Ok(if size {
                    Self::Size { collection, id: Some(id) }
                } else {
                    Self::Document { collection, id }
                })
            }
            (Some(collection), Some(id), Some(sort), None) => Ok(Self::Item {
                collection: decode(collection, "collection")?,
                id: key(id, "id", ID_BYTES_MAX)?,
                sort: key(sort, "sort", SORT_BYTES_MAX)?,
            }),
            _ => Err(no_such_path(path).detail(SLASH_HINT)),
        }
    }

    fn admin_collection(path: &str, rest: &'a str) -> Result<Self, Refusal> {
        match *rest.splitn(4, '/').collect::<Vec<_>>() {
            [name] => Ok(Self::AdminCollection { name: decode(name, "collection")? }),
            [name, "indexes"] => Ok(Self::Indexes { name: decode(name, "collection")? }),
            [name, "indexes", index] => {
                Ok(Self::Index { name: decode(name, "collection")?, index: decode(index, "index")? })
            }
            [name, "references"] => Ok(Self::References { name: decode(name, "collection")? }),
            [name, "references", reference] => Ok(Self::Reference {
                name: decode(name, "collection")?,
                reference: decode(reference, "reference")?,
            }),
            _ => Err(no_such_path(path)),
        }
    }

    fn subscription(path: &str, segment: &'a str) -> Result<Self, Refusal> {
        match segment.split_once(':') {
            None if segment.is_empty() => Err(no_such_path(path).detail("remove the trailing slash")),
            None => Ok(Self::Subscription { name: decode(segment, "name")? }),
            Some((name, "seek")) => Ok(Self::Seek { name: decode(name, "name")? }),
            Some((name, "redrive")) => Ok(Self::Redrive { name: decode(name, "name")? }),
            Some(_) => Err(no_such_path(path)
                .detail("subscriptions support :seek and :redrive; workers use /v1/{collection}:pull")),
        }
    }

    fn operation(path: &str, segment: &str) -> Result<Self, Refusal> {
        let Some((id, verb)) = segment.split_once(':') else {
            return Ok(Self::Operation { id: number(segment, "operation")? });
        };
        let control = match verb {
            "pause" => Control::Pause,
            "resume" => Control::Resume,
            "cancel" => Control::Cancel,
            _ => {
                let known = "operations support :pause, :resume and :cancel";
                return Err(no_such_path(path).detail(known));
            }
        };
        Ok(Self::OperationControl { id: number(id, "operation")?, control })
    }

    fn node(path: &str, segment: &str) -> Result<Self, Refusal> {
        let (id, change) = match segment.split_once(':') {
            Some((id, "drain")) => (id, NodeChange::Drain),
            Some((id, "undrain")) => (id, NodeChange::Undrain),
            Some((id, "remove")) => (id, NodeChange::Remove),
            Some(_) | None => {
                let known = "nodes support :drain, :undrain and :remove; /admin/v1/cluster shows their state";
                return Err(no_such_path(path).detail(known));
            }
        };
        Ok(Self::NodeChange { id: number(id, "node")?, change })
    }

    fn shard(path: &str, segment: &str) -> Result<Self, Refusal> {
        let Some((text, verb @ ("split" | "merge"))) = segment.split_once(':') else {
            let known = "shards support :split and :merge; /admin/v1/cluster shows their state";
            return Err(no_such_path(path).detail(known));
        };
        let id = text.parse().ok().filter(|_| !text.starts_with('+')).ok_or_else(|| {
            let detail = format!("\"shard\" must be an integer from 0 to {}, not {text:?}", u32::MAX);
            Refusal::new(ProblemType::BadId, detail).field("shard")
        })?;
        Ok(Self::Reshard { id, merge: verb == "merge" })
    }

    fn collection(path: &str, segment: &'a str) -> Result<Self, Refusal> {
        let worker = |name, method| Ok(Self::Worker { collection: decode(name, "collection")?, method });
        match segment.split_once(':') {
            None if segment.is_empty() => Err(no_such_path(path)),
            None => Ok(Self::Collection { collection: decode(segment, "collection")? }),
            Some((name, "watch")) => Ok(Self::Watch { collection: decode(name, "collection")? }),
            Some((name, "batchGet")) => Ok(Self::BatchGet { collection: decode(name, "collection")? }),
            Some((name, "batchWrite")) => Ok(Self::BatchWrite { collection: decode(name, "collection")? }),
            Some((name, "count")) => Ok(Self::Count { collection: decode(name, "collection")? }),
            Some((name, "query")) => Ok(Self::Query { collection: decode(name, "collection")?, id: None }),
            Some((name, "aggregate")) => {
                Ok(Self::Aggregate { collection: decode(name, "collection")?, id: None })
            }
            Some((name, verb @ ("updateMany" | "deleteMany"))) => {
                let collection = decode(name, "collection")?;
                Ok(Self::WriteMany { collection, id: None, deletes: verb == "deleteMany" })
            }
            Some((name, "size")) => Ok(Self::Size { collection: decode(name, "collection")?, id: None }),
            Some((name, "pull")) => worker(name, WorkerMethod::Pull),
            Some((name, "acknowledge")) => worker(name, WorkerMethod::Acknowledge),
            Some((name, "extendLease")) => worker(name, WorkerMethod::ExtendLease),
            Some((_, method)) => Err(no_such_path(path).detail(&format!(
                "unknown method {method:?}: collections support :batchGet, :batchWrite, :count, :query, :aggregate, \
                 :updateMany, :deleteMany, :size, :watch, :pull, :acknowledge and :extendLease"
            ))),
        }
    }
}

/// The id of a node or an operation.
fn number(text: &str, field: &'static str) -> Result<u64, Refusal> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let id = text.parse().ok().filter(|&id: &u64| digits && id > 0);
    id.ok_or_else(|| {
        Refusal::new(ProblemType::BadId, format!("{field:?} must be a positive integer, not {text:?}"))
            .field(field)
    })
}

pub fn no_such_path(path: &str) -> Refusal {
    Refusal::new(ProblemType::NotFound, format!("unknown path {path:?} (see /docs or /openapi.json)"))
}

/// 404 for a path outside `/v1/`, with a suggestion if it seems to lack only the version.
fn outside_api(path: &str) -> Refusal {
    let refusal = no_such_path(path);
    let (prefix, rest) =
        path.strip_prefix("/admin/").map_or(("", path.trim_start_matches('/')), |rest| ("/admin", rest));
    let first = rest.split(['/', ':']).next().unwrap_or_default();
    let is_version =
        |segment: &str| segment.strip_prefix('v').is_some_and(|number| number.parse::<u8>().is_ok());
    if !valid_collection_name(first) && first != "partitions" || rest.split('/').any(is_version) {
        return refusal;
    }
    refusal.detail(&format!("did you mean {prefix}/v1/{rest}?"))
}

/// A raw `:` after an id starts a custom method.
fn no_colon(id: &str) -> Result<(), Refusal> {
    if id.contains(':') {
        let detail = "a `:` in an id must be percent-encoded as %3A; the only custom methods are POST :query, :aggregate, :add, :update, :updateMany, :deleteMany, :deleteInSteps and :deleteAll, and GET :list, :size";
        let refusal = Refusal::new(ProblemType::BadId, detail).field("id");
        let hint = "to watch one id, use /v1/partitions/{id}:watch";
        return Err(if id.ends_with(":watch") { refusal.detail(hint) } else { refusal });
    }
    Ok(())
}

/// An id or a sort key: percent-decoded, not empty, UTF-8, within its limit.
fn key<'a>(segment: &'a str, field: &'static str, bytes_max: usize) -> Result<Cow<'a, str>, Refusal> {
    let text = decode(segment, field)?;
    check_key(&text, field, bytes_max)?;
    Ok(text)
}

fn decode<'a>(segment: &'a str, field: &'static str) -> Result<Cow<'a, str>, Refusal> {
    if !segment.contains('%') {
        return Ok(Cow::Borrowed(segment));
    }
    let bad = |what: &str| Refusal::new(ProblemType::BadId, format!("{field:?} {what}")).field(field);
    let bytes = unescape(segment.as_bytes())
        .ok_or_else(|| bad("has an invalid escape; write a literal `%` as %25"))?;
    String::from_utf8(bytes).map(Cow::Owned).map_err(|_| bad("is not UTF-8 once percent-decoded"))
}

/// Percent-decoding that refuses a broken escape instead of keeping it.
pub fn unescape(text: &[u8]) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.iter();
    while let Some(&byte) = rest.next() {
        if byte == b'%' {
            let (high, low) = (digit(*rest.next()?)?, digit(*rest.next()?)?);
            bytes.push(high << 4 | low);
        } else {
            bytes.push(byte);
        }
    }
    Some(bytes)
}

/// The path of a document. `None` if a key is `.` or `..`, which clients would resolve to another path (RFC 3986 §5.2.4).
pub fn document_path(collection: &str, id: &str, sort: Option<&str>) -> Option<String> {
    let bytes = "/v1//".len() + collection.len() + id.len() + sort.map_or(0, |sort| sort.len() + 1);
    let mut path = String::with_capacity(bytes);
    path.extend(["/v1/", collection]);
    for key in std::iter::once(id).chain(sort) {
        if matches!(key, "." | "..") {
            return None;
        }
        path.push('/');
        path.push_str(&escape(key));
    }
    Some(path)
}

/// `text` as a path segment that `Target::parse` reads back.
pub fn escape(text: &str) -> Cow<'_, str> {
    percent_encoding::utf8_percent_encode(text, SEGMENT).into()
}

/// All but RFC 3986's unreserved characters.
const SEGMENT: &percent_encoding::AsciiSet =
    &percent_encoding::NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn document<'a>(collection: &'a str, id: &'a str) -> Target<'a> {
        Target::Document { collection: collection.into(), id: id.into() }
    }

    #[test]
    fn every_resource_is_told_apart() {
        let users = || Cow::Borrowed("users");
        let table = [
            ("/v1/users", Target::Collection { collection: users() }),
            ("/v1/users:batchGet", Target::BatchGet { collection: users() }),
            ("/v1/users:batchWrite", Target::BatchWrite { collection: users() }),
            ("/v1/users/a%2Fb%3Ac", document("users", "a/b:c")),
            ("/v1/users/%00", document("users", "\0")),
            ("/v1/users/+", document("users", "+")),
            ("/v1/users/%E2%82%AC", document("users", "€")),
            ("/v1/posts/a/b", Target::Item { collection: "posts".into(), id: "a".into(), sort: "b".into() }),
            ("/v1/partitions/a%3Ab:transact", Target::Transact { id: "a:b".into() }),
            ("/admin/v1/cluster", Target::Cluster),
            ("/admin/v1/collections/x", Target::AdminCollection { name: "x".into() }),
            ("/admin/v1/shards/0:split", Target::Reshard { id: 0, merge: false }),
            ("/admin/v1/shards/33:merge", Target::Reshard { id: 33, merge: true }),
        ];
        for (path, target) in table {
            assert_eq!(Target::parse(path).ok(), Some(target), "{path}");
        }
    }

    #[test]
    fn bad_ids_are_400_and_unknown_resources_404() {
        let long = format!("/v1/users/{}", "x".repeat(257));
        for path in [
            "/v1/users/",
            "/v1/users/%ff",
            "/v1/users/%2",
            "/v1/users/%zz",
            "/v1/users/a:b",
            "/v1/posts//s",
            "/admin/v1/shards/+1:split",
            "/admin/v1/shards/4294967296:merge",
            &long,
        ] {
            assert_eq!(Target::parse(path).unwrap_err().status(), 400, "{path}");
        }
        for path in [
            "/",
            "/v1",
            "/v1/",
            "/v2/users",
            "/v1/users:drop",
            "/v1/a/b/c/d",
            "/v1/partitions/a",
            "/admin/v1/x",
            "/admin/v1/shards/1",
        ] {
            assert_eq!(Target::parse(path).unwrap_err().status(), 404, "{path}");
        }
    }

    proptest! {
        #[test]
        fn every_id_survives_its_path(id in "\\PC{1,60}") {
            prop_assume!(id.len() <= ID_BYTES_MAX);
            let path = format!("/v1/users/{}", escape(&id));
            prop_assert_eq!(Target::parse(&path).ok(), Some(document("users", &id)));
        }

        #[test]
        fn no_path_panics(path in "\\PC{0,80}", tail in "[/:%a-f0-9.]{0,40}") {
            let _ = Target::parse(&path);
            let _ = Target::parse(&format!("/v1/{tail}"));
        }
    }
}
