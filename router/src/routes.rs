//! What the router knows about each route. Rights, metrics, traces and admission control all read it from here.
//!
//! The table has no wildcard, so a new [`Target`] does not compile without its row, and a test compares the rows
//! with `/openapi.json`.

use borough_proto::wire::Control;
use http::Method;

use crate::http::path::{ANY_COLLECTION, NodeChange, Target, WorkerMethod};
use crate::http::refusal::Refusal;
use crate::metrics::Route;

/// The description of one request's route.
#[derive(Debug, Clone, Copy)]
pub struct Spec<'a> {
    /// The path as `/openapi.json` and traces name it.
    pub template: &'static str,
    pub methods: Methods,
    /// Its group in metrics, logs and admission control.
    pub label: Route,
    pub need: Need,
    /// The collection whose documents it concerns, if the path names one.
    pub collection: Option<&'a str>,
    /// The id that it concerns, if the path names one.
    pub id: Option<&'a str>,
}

/// The methods that a route accepts.
#[derive(Debug, Clone, Copy)]
pub enum Methods {
    /// `GET` and `HEAD`.
    Get,
    Post,
    /// The handler tells them apart, and refuses the others.
    ByHandler,
}

/// What a grant allows. The last three are parts of `Admin`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    Read,
    Write,
    Admin,
    Monitor,
    Backup,
    Schema,
}

impl Right {
    pub const ALL: &[Self] =
        &[Self::Read, Self::Write, Self::Admin, Self::Monitor, Self::Backup, Self::Schema];

    /// As the configuration and challenges name it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
            Self::Monitor => "monitor",
            Self::Backup => "backup",
            Self::Schema => "schema",
        }
    }
}

/// What the caller needs while tokens are required. Rights apply to the collection and the id in the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Nothing,
    AnyToken,
    Admin,
    /// `admin`, or one of these parts of it.
    AdminOr(&'static [Right]),
    /// `read`, on all ids if the path names none.
    Read,
    /// `write`, likewise.
    Write,
    /// `read` on some id. The handler must check those in the body with `Call::may_access`.
    ReadInBody,
    /// `write`, likewise.
    WriteInBody,
    /// Either of the two.
    ReadOrWriteInBody,
    /// Like `Read`, but anonymous grants count only with `watch = true`.
    Watch,
    /// Like `Read`, but no anonymous grant counts. The handler must check the subscription in the body.
    Consume,
}

impl Methods {
    /// # Errors
    /// 405.
    pub fn check(self, method: &Method) -> Result<(), Refusal> {
        match self {
            Self::Get if !reads(method) => Err(Refusal::method("GET, HEAD", "this resource is read-only")),
            Self::Post if method != Method::POST => {
                Err(Refusal::method("POST", "this resource supports only POST"))
            }
            Self::Get | Self::Post | Self::ByHandler => Ok(()),
        }
    }
}

macro_rules! table {
    (|$method:ident| $($target:pat $(if $guard:expr)? => $template:literal, $spec:expr;)*) => {
        #[cfg(test)]
        pub const TEMPLATES: &[&str] = &[$($template),*];

        impl<'a> Spec<'a> {
            pub fn of(target: &'a Target<'_>, $method: &Method) -> Self {
                match target {
                    $($target $(if $guard)? => Self { template: $template, ..$spec },)*
                }
            }
        }
    };
}

use Methods::{ByHandler, Get, Post};
use Right::{Backup, Monitor, Schema};

table! { |method|
    Target::Collection { collection } if reads(method) => "/v1/{collection}",
        spec(ByHandler, Route::List, Need::Read).collection(collection);
    Target::Collection { collection } => "/v1/{collection}",
        spec(ByHandler, if method == Method::POST { Route::Post } else { Route::List }, Need::WriteInBody)
            .collection(collection);
    Target::Document { collection, id } => "/v1/{collection}/{id}",
        document(method).collection(collection).id(id);
    Target::Item { collection, id, .. } => "/v1/{collection}/{id}/{sort}",
        document(method).collection(collection).id(id);
    Target::Add { collection, id, sort: None } => "/v1/{collection}/{id}:add",
        spec(Post, Route::Add, Need::Write).collection(collection).id(id);
    Target::Add { collection, id, sort: Some(_) } => "/v1/{collection}/{id}/{sort}:add",
        spec(Post, Route::Add, Need::Write).collection(collection).id(id);
    Target::Update { collection, id, sort: None } => "/v1/{collection}/{id}:update",
        spec(Post, Route::Update, Need::Write).collection(collection).id(id);
    Target::Update { collection, id, sort: Some(_) } => "/v1/{collection}/{id}/{sort}:update",
        spec(Post, Route::Update, Need::Write).collection(collection).id(id);
    Target::DeleteInSteps { collection, id, sort: None } => "/v1/{collection}/{id}:deleteInSteps",
        spec(Post, Route::DeleteAll, Need::Write).collection(collection).id(id);
    Target::DeleteInSteps { collection, id, sort: Some(_) } => "/v1/{collection}/{id}/{sort}:deleteInSteps",
        spec(Post, Route::DeleteAll, Need::Write).collection(collection).id(id);
    Target::DeleteAll { collection: Some(collection), id } => "/v1/{collection}/{id}:deleteAll",
        spec(Post, Route::DeleteAll, Need::Write).collection(collection).id(id);
    // The handler checks every collection.
    Target::DeleteAll { collection: None, id } => "/v1/partitions/{id}:deleteAll",
        spec(Post, Route::DeleteAll, Need::Write).id(id);
    // The handler also checks `read`.
    Target::WriteMany { collection, id: None, deletes: false } => "/v1/{collection}:updateMany",
        spec(Post, Route::WriteMany, Need::Write).collection(collection);
    Target::WriteMany { collection, id: Some(id), deletes: false } => "/v1/{collection}/{id}:updateMany",
        spec(Post, Route::WriteMany, Need::Write).collection(collection).id(id);
    Target::WriteMany { collection, id: None, deletes: true } => "/v1/{collection}:deleteMany",
        spec(Post, Route::WriteMany, Need::Write).collection(collection);
    Target::WriteMany { collection, id: Some(id), deletes: true } => "/v1/{collection}/{id}:deleteMany",
        spec(Post, Route::WriteMany, Need::Write).collection(collection).id(id);
    Target::Partition { collection, id } => "/v1/{collection}/{id}:list",
        spec(Get, Route::Get, Need::Read).collection(collection).id(id);
    Target::Count { collection } => "/v1/{collection}:count",
        spec(Get, Route::Count, Need::Read).collection(collection);
    Target::Size { collection, id: None } => "/v1/{collection}:size",
        spec(Get, Route::Count, Need::Read).collection(collection);
    Target::Size { collection, id: Some(id) } => "/v1/{collection}/{id}:size",
        spec(Get, Route::Count, Need::Read).collection(collection).id(id);
    Target::Query { collection, id: None } => "/v1/{collection}:query",
        spec(Post, Route::List, Need::Read).collection(collection);
    Target::Query { collection, id: Some(id) } => "/v1/{collection}/{id}:query",
        spec(Post, Route::List, Need::Read).collection(collection).id(id);
    Target::Aggregate { collection, id: None } => "/v1/{collection}:aggregate",
        spec(Post, Route::Aggregate, Need::Read).collection(collection);
    Target::Aggregate { collection, id: Some(id) } => "/v1/{collection}/{id}:aggregate",
        spec(Post, Route::Aggregate, Need::Read).collection(collection).id(id);
    Target::BatchGetKeys => "/v1:batchGet", spec(Post, Route::BatchGet, Need::ReadInBody);
    Target::BatchGet { collection } => "/v1/{collection}:batchGet",
        spec(Post, Route::BatchGet, Need::ReadInBody).collection(collection);
    Target::BatchWrite { collection } => "/v1/{collection}:batchWrite",
        spec(Post, Route::BatchWrite, Need::WriteInBody).collection(collection);
    // A transaction of checks alone changes nothing, but is ordered like a write and needs that right.
    Target::Transact { id } => "/v1/partitions/{id}:transact", spec(Post, Route::Transact, Need::Write).id(id);
    Target::Transaction => "/v1:transact", spec(Post, Route::Transact, Need::ReadOrWriteInBody);

    Target::Watch { collection } => "/v1/{collection}:watch",
        spec(Get, Route::Watch, Need::Watch).collection(collection);
    // The feed leaves out the collections that the caller may not read.
    Target::WatchPartition { id } => "/v1/partitions/{id}:watch", spec(Get, Route::Watch, Need::Watch).id(id);
    Target::Worker { collection, method: WorkerMethod::Pull } => "/v1/{collection}:pull",
        worker(Route::Pull, collection);
    Target::Worker { collection, method: WorkerMethod::Acknowledge } => "/v1/{collection}:acknowledge",
        worker(Route::Lease, collection);
    Target::Worker { collection, method: WorkerMethod::ExtendLease } => "/v1/{collection}:extendLease",
        worker(Route::Lease, collection);

    Target::AdminCollections => "/admin/v1/collections", admin(Get).or(&[Schema]);
    Target::AdminCollection { .. } if method == Method::DELETE => "/admin/v1/collections/{name}", admin(ByHandler);
    Target::AdminCollection { .. } => "/admin/v1/collections/{name}", admin(ByHandler).or(&[Schema]);
    Target::Indexes { .. } => "/admin/v1/collections/{name}/indexes", admin(Get).or(&[Schema]);
    Target::Index { .. } => "/admin/v1/collections/{name}/indexes/{index}", admin(ByHandler).or(&[Schema]);
    Target::References { .. } => "/admin/v1/collections/{name}/references", admin(Get).or(&[Schema]);
    Target::Reference { .. } => "/admin/v1/collections/{name}/references/{reference}", admin(ByHandler).or(&[Schema]);
    Target::Definitions => "/admin/v1/definitions:batchChange", admin(Post).or(&[Schema]);
    Target::Subscriptions => "/admin/v1/subscriptions", admin(Get).or(&[Monitor, Schema]);
    Target::Subscription { .. } if reads(method) => "/admin/v1/subscriptions/{name}",
        admin(ByHandler).or(&[Monitor, Schema]);
    Target::Subscription { .. } => "/admin/v1/subscriptions/{name}", admin(ByHandler).or(&[Schema]);
    Target::Seek { .. } => "/admin/v1/subscriptions/{name}:seek", admin(Post);
    Target::Redrive { .. } => "/admin/v1/subscriptions/{name}:redrive", admin(Post);

    Target::Tokens => "/admin/v1/tokens", admin(ByHandler);
    Target::Token { .. } => "/admin/v1/tokens/{name}", admin(ByHandler);
    Target::Whoami => "/admin/v1/whoami", spec(Get, Route::Admin, Need::AnyToken);
    Target::RequireTokens { guard: false } => "/admin/v1/auth:require", admin(Post);
    Target::RequireTokens { guard: true } => "/admin/v1/cluster:secure", admin(Post);

    // A backup finds the nodes here.
    Target::Cluster => "/admin/v1/cluster", admin(Get).or(&[Monitor, Backup]);
    Target::Upgrade => "/admin/v1/cluster:upgrade", admin(Post);
    Target::SetReplicas => "/admin/v1/cluster:setReplicas", admin(Post);
    Target::SetEngine => "/admin/v1/cluster:setEngine", admin(Post);
    Target::Purge => "/admin/v1/cluster:purge", admin(Post);
    Target::RepairTime => "/admin/v1/cluster:repairTime", admin(Post);
    Target::Revive => "/admin/v1/cluster:revive", admin(Post);
    Target::HotKeys => "/admin/v1/hot-keys", admin(Get);
    Target::QueryShapes => "/admin/v1/query-shapes", admin(Get).or(&[Monitor]);
    Target::Diagnostics => "/admin/v1/diagnostics", admin(Get).or(&[Monitor]);
    Target::Findings => "/admin/v1/findings", admin(Get).or(&[Monitor]);
    Target::Events => "/admin/v1/events", admin(Get).or(&[Monitor]);
    Target::Mark { .. } => "/admin/v1/replicas/{id}:mark", admin(Post);
    Target::Rebalances => "/admin/v1/rebalances", admin(Post);
    Target::Operations => "/admin/v1/operations", admin(Get).or(&[Monitor]);
    // `borough apply` follows its index builds here.
    Target::Operation { .. } => "/admin/v1/operations/{id}", admin(Get).or(&[Monitor, Schema]);
    Target::OperationControl { control: Control::Pause, .. } => "/admin/v1/operations/{id}:pause", admin(Post);
    Target::OperationControl { control: Control::Resume, .. } => "/admin/v1/operations/{id}:resume", admin(Post);
    Target::OperationControl { control: Control::Cancel | Control::Unspecified, .. }
        => "/admin/v1/operations/{id}:cancel", admin(Post);
    Target::NodeChange { change: NodeChange::Drain, .. } => "/admin/v1/nodes/{id}:drain", admin(Post);
    Target::NodeChange { change: NodeChange::Undrain, .. } => "/admin/v1/nodes/{id}:undrain", admin(Post);
    Target::NodeChange { change: NodeChange::Remove, .. } => "/admin/v1/nodes/{id}:remove", admin(Post);
    Target::Reshard { merge: false, .. } => "/admin/v1/shards/{id}:split", admin(Post);
    Target::Reshard { merge: true, .. } => "/admin/v1/shards/{id}:merge", admin(Post);

    Target::Livez => "/livez", spec(Get, Route::Other, Need::Nothing);
    Target::Readyz => "/readyz", spec(Get, Route::Other, Need::Nothing);
    Target::Metrics => "/metrics", spec(Get, Route::Other, Need::Nothing);
}

impl<'a> Spec<'a> {
    fn collection(self, name: &'a str) -> Self {
        Self { collection: Some(name), ..self }
    }

    fn or(self, parts: &'static [Right]) -> Self {
        Self { need: Need::AdminOr(parts), ..self }
    }

    fn id(self, id: &'a str) -> Self {
        Self { id: Some(id), ..self }
    }
}

/// The table adds the template.
fn spec(methods: Methods, label: Route, need: Need) -> Spec<'static> {
    Spec { template: "", methods, label, need, collection: None, id: None }
}

fn admin(methods: Methods) -> Spec<'static> {
    spec(methods, Route::Admin, Need::Admin)
}

fn document(method: &Method) -> Spec<'static> {
    let (label, need) = match *method {
        Method::GET | Method::HEAD => (Route::Get, Need::Read),
        Method::PUT => (Route::Put, Need::Write),
        Method::PATCH => (Route::Patch, Need::Write),
        Method::DELETE => (Route::Delete, Need::Write),
        _ => (Route::Other, Need::Write),
    };
    spec(ByHandler, label, need)
}

fn worker(label: Route, collection: &str) -> Spec<'_> {
    let collection = Some(collection).filter(|&name| name != ANY_COLLECTION);
    Spec { collection, ..spec(Post, label, Need::Consume) }
}

/// Whether `method` is `GET` or `HEAD`.
pub fn reads(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}
