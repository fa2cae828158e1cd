//! Schemas of what no struct of the contract describes: documents, which travel as raw JSON, and texts with fixed values.

use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{
    AdditionalProperties, ArrayBuilder, Object, ObjectBuilder, OneOfBuilder, Schema, SchemaType, Type,
};
use utoipa::{PartialSchema, ToSchema};

use crate::data::subscription::TYPES;
use crate::rest::error::ProblemType;
use crate::wire::ChangeKind;

/// A document or a merge patch.
pub struct Document;

impl PartialSchema for Document {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(SchemaType::Type(Type::Object))
            .description(Some("A JSON object of at most 1 MiB. `id` (and `sort`) are added if missing."))
            .additional_properties(Some(AdditionalProperties::FreeForm(true)))
            .examples([serde_json::json!({"name": "Ada"})])
            .into()
    }
}

impl ToSchema for Document {}

/// The member `expand` of a read.
pub struct Expand;

impl PartialSchema for Expand {
    fn schema() -> RefOr<Schema> {
        let fields = ArrayBuilder::new().items(String::schema());
        let each: RefOr<Schema> =
            RefOr::T(Schema::OneOf(OneOfBuilder::new().item(bool::schema()).item(fields).build()));
        ObjectBuilder::new()
            .schema_type(SchemaType::Type(Type::Object))
            .description(Some("For the name of each reference to expand: `true`, or the fields to return."))
            .additional_properties(Some(each))
            .examples([serde_json::json!({"author": ["name"], "ticket": true})])
            .into()
    }
}

impl ToSchema for Expand {}

/// The member `expanded` of an item.
pub struct Expanded;

impl PartialSchema for Expanded {
    fn schema() -> RefOr<Schema> {
        let description = "For each reference in `expand`: its target, or an array of them if the field is an array. \
            Null stands for a null or missing field, a missing target, and one outside the caller's ids.";
        ObjectBuilder::new()
            .schema_type(SchemaType::Type(Type::Object))
            .description(Some(description))
            .additional_properties(Some(AdditionalProperties::FreeForm(true)))
            .into()
    }
}

impl ToSchema for Expanded {}

/// An operation of a transaction in one partition, whose path has the `id`.
pub struct TransactOp;

impl PartialSchema for TransactOp {
    fn schema() -> RefOr<Schema> {
        let mut schema = crate::rest::http_api::TransactionOp::schema();
        if let RefOr::T(Schema::Object(op)) = &mut schema {
            op.properties.retain(|name, _| name != "id");
        }
        schema
    }
}

impl ToSchema for TransactOp {}

/// A change of one document, as a CloudEvent 1.0.
#[derive(ToSchema)]
pub struct ChangeEvent {
    pub specversion: String,
    #[schema(rename = "type", schema_with = event_types)]
    pub kind: String,
    /// `/clusters/CLUSTER/collections/COLLECTION`.
    pub source: String,
    /// The document's id.
    pub subject: String,
    /// Identifies the event. A repeated delivery has the same one.
    pub id: String,
    /// Orders the events of one document id, when compared as text.
    pub sequence: String,
    /// The document's id.
    pub partitionkey: String,
    /// The sort key, in a sorted collection.
    #[schema(required = false)]
    pub sortkey: String,
    /// RFC 3339.
    pub time: String,
    pub datacontenttype: String,
    /// The document's new ETag. Absent if it was removed.
    #[schema(required = false)]
    pub etag: String,
    /// When the document expires, in RFC 3339.
    #[schema(required = false)]
    pub expires: String,
    /// Shared by the events of a transaction that spans shards.
    #[schema(required = false)]
    pub transaction: String,
    /// `true` if a restore in place made the change. Absent otherwise.
    #[schema(required = false)]
    pub restored: bool,
    /// `last` on the last event of an atomic write in its shard.
    #[schema(required = false)]
    pub unit: String,
    pub data: ChangeData,
}

/// The versions of the document that an event carries.
#[derive(ToSchema)]
pub struct ChangeData {
    /// The document after the change. `null` if it was removed, or `images` is `none`.
    #[schema(required = true)]
    pub document: Option<Document>,
    /// The document before the change. `null` if it is new, or `images` is not `both`.
    #[schema(required = true)]
    pub previous: Option<Document>,
}

/// A text in a response with these values today. It is no `enum`, because generated clients would fail on a new value.
fn one_of<'a>(values: impl IntoIterator<Item = &'a str>) -> Object {
    ObjectBuilder::new()
        .schema_type(SchemaType::Type(Type::String))
        .description(Some("One of the examples. Later releases may add values."))
        .examples(values)
        .build()
}

/// `type` of an event.
fn event_types() -> Object {
    let kinds = TYPES.iter().map(|&(_, kind)| kind).chain([ChangeKind::Current]);
    one_of(kinds.filter_map(ChangeKind::event_type))
}

/// `type` of a problem.
pub(crate) fn problem_types() -> Object {
    one_of(ProblemType::ALL.iter().copied().map(ProblemType::urn))
}

/// `state` of a node.
pub(crate) fn node_states() -> Object {
    one_of(["up", "starting", "suspect", "down", "draining", "removed"])
}

/// `kind` of an operation.
pub(crate) fn operation_kinds() -> Object {
    one_of(["rebalance", "drain", "repair", "index", "split", "merge", "replicas", "engine", "purge", "time"])
}

/// `state` of an operation.
pub(crate) fn operation_states() -> Object {
    one_of(["running", "paused", "done", "failed", "cancelled"])
}

/// `step` of a move.
pub(crate) fn move_steps() -> Object {
    one_of(["planned", "copying", "undoing", "done", "cancelled"])
}

/// `state` of a shard.
pub(crate) fn shard_states() -> Object {
    one_of(["healthy", "moving", "underReplicated", "unavailable"])
}
