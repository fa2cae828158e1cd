//! The routes of release 0.3. A program may match this enum without a wildcard, so it cannot grow with the router's own.

use std::borrow::Cow;

use borough_proto::wire::Control;
use http::Method;

use crate::http::path::{self, NodeChange, WorkerMethod, no_such_path};
use crate::http::refusal::Refusal;

type Text<'a> = Cow<'a, str>;

macro_rules! released {
    ($($variant:ident $({ $($field:ident: $kind:ty),* })?,)*) => {
        /// A path, with its segments decoded.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Target<'a> {
            $($variant $({ $($field: $kind),* })?,)*
        }

        fn released<'a>(target: path::Target<'a>, path: &str) -> Result<Target<'a>, Refusal> {
            Ok(match target {
                $(path::Target::$variant $({ $($field),* })? => Target::$variant $({ $($field),* })?,)*
                path::Target::Definitions | path::Target::SetEngine | path::Target::Purge | path::Target::RepairTime | path::Target::Revive | path::Target::Mark { .. } | path::Target::Aggregate { .. } | path::Target::QueryShapes
                | path::Target::References { .. } | path::Target::Reference { .. } | path::Target::DeleteInSteps { .. } => {
                    return Err(no_such_path(path));
                }
            })
        }
    };
}

released! {
    Collection { collection: Text<'a> },
    BatchGet { collection: Text<'a> },
    BatchWrite { collection: Text<'a> },
    Document { collection: Text<'a>, id: Text<'a> },
    Item { collection: Text<'a>, id: Text<'a>, sort: Text<'a> },
    Transact { id: Text<'a> },
    Watch { collection: Text<'a> },
    WatchPartition { id: Text<'a> },
    Transaction,
    Partition { collection: Text<'a>, id: Text<'a> },
    BatchGetKeys,
    Query { collection: Text<'a>, id: Option<Text<'a>> },
    Count { collection: Text<'a> },
    Size { collection: Text<'a>, id: Option<Text<'a>> },
    Add { collection: Text<'a>, id: Text<'a>, sort: Option<Text<'a>> },
    Update { collection: Text<'a>, id: Text<'a>, sort: Option<Text<'a>> },
    DeleteAll { collection: Option<Text<'a>>, id: Text<'a> },
    Indexes { name: Text<'a> },
    Index { name: Text<'a>, index: Text<'a> },
    Worker { collection: Text<'a>, method: WorkerMethod },
    Subscriptions,
    Subscription { name: Text<'a> },
    Seek { name: Text<'a> },
    Redrive { name: Text<'a> },
    Cluster, SetReplicas, Upgrade, HotKeys, Diagnostics, Findings, Events, AdminCollections,
    AdminCollection { name: Text<'a> },
    Rebalances, Tokens,
    Token { name: Text<'a> },
    Whoami,
    RequireTokens { guard: bool },
    Operations,
    Operation { id: u64 },
    OperationControl { id: u64, control: Control },
    NodeChange { id: u64, change: NodeChange },
    Reshard { id: u32, merge: bool },
    Livez, Readyz, Metrics,
}

impl<'a> Target<'a> {
    /// Like [`Self::parse`], but recognizes `:add` and `:update` in a POST.
    ///
    /// # Errors
    /// Those of [`Self::parse`].
    pub fn of(method: &Method, path: &'a str) -> Result<Self, Refusal> {
        released(path::Target::of(method, path)?, path)
    }

    /// Takes the raw path of a request apart.
    ///
    /// # Errors
    /// 404 for an unknown path or a newer route, 400 for an id or sort key that cannot be one.
    pub fn parse(path: &'a str) -> Result<Self, Refusal> {
        released(path::Target::parse(path)?, path)
    }
}
