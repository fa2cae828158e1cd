//! What each route needs. The match has no wildcard, so a new route does not compile without a rule.

use http::Method;

use super::caller::{Caller, Ids, Right, Source};
use super::denied::Denied;
use crate::http::path::{ANY_COLLECTION, Target};

/// Checks what the path tells. Handlers check the collections and ids in a body with `Call::may_access`.
///
/// # Errors
/// 401 or 403.
pub fn authorize(caller: Caller<'_>, target: &Target<'_>, method: &Method) -> Result<(), Denied> {
    let reads = matches!(*method, Method::GET | Method::HEAD);
    let right = if reads { Right::Read } else { Right::Write };
    match target {
        Target::Livez | Target::Readyz | Target::Metrics => Ok(()),
        Target::Whoami => any_token(caller),
        Target::Document { collection, id } | Target::Item { collection, id, .. } => {
            caller.may(right, Some(collection), Ids::One(id))
        }
        Target::Collection { collection } => {
            caller.may(right, Some(collection), if reads { Ids::All } else { Ids::InBody })
        }
        Target::Count { collection } => caller.may(Right::Read, Some(collection), Ids::All),
        Target::Worker { collection, .. } if collection == ANY_COLLECTION => {
            caller.may(Right::Read, None, Ids::InBody)
        }
        Target::Worker { collection, .. } => caller.may(Right::Read, Some(collection), Ids::All),
        Target::Add { collection, id, .. } => caller.may(Right::Write, Some(collection), Ids::One(id)),
        Target::BatchGet { collection } => caller.may(Right::Read, Some(collection), Ids::InBody),
        Target::BatchWrite { collection } => caller.may(Right::Write, Some(collection), Ids::InBody),
        // A transaction of checks alone changes nothing, but is ordered like a write and needs that right.
        Target::Transact { id } => caller.may(Right::Write, None, Ids::One(id)),
        Target::Watch { collection } => caller.may(Right::Read, Some(collection), Ids::All),
        // The feed leaves out the collections that the caller may not read.
        Target::WatchPartition { id } => caller.may(Right::Read, None, Ids::One(id)),
        Target::Transaction => caller
            .may(Right::Read, None, Ids::InBody)
            .or_else(|_| caller.may(Right::Write, None, Ids::InBody)),
        Target::Cluster
        | Target::HotKeys
        | Target::Diagnostics
        | Target::Indexes { .. }
        | Target::Index { .. }
        | Target::AdminCollections
        | Target::AdminCollection { .. }
        | Target::Rebalances
        | Target::Subscriptions
        | Target::Subscription { .. }
        | Target::Seek { .. }
        | Target::Operations
        | Target::Operation { .. }
        | Target::OperationControl { .. }
        | Target::NodeChange { .. }
        | Target::Reshard { .. }
        | Target::Tokens
        | Target::Token { .. }
        | Target::RequireTokens { .. } => caller.may(Right::Admin, None, Ids::All),
    }
}

/// Checks a path that is no route, so that only callers with a token learn which routes exist.
///
/// # Errors
/// 401 or 403.
pub fn authorize_unknown(caller: Caller<'_>, path: &str) -> Result<(), Denied> {
    if path.starts_with("/admin/") { caller.may(Right::Admin, None, Ids::All) } else { any_token(caller) }
}

fn any_token(caller: Caller<'_>) -> Result<(), Denied> {
    if caller.0.is_some_and(|principal| principal.source == Source::Anonymous) {
        Err(Denied::missing())
    } else {
        Ok(())
    }
}
