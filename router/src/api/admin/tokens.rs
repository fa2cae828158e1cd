//! Catalog tokens, `whoami`, and the calls that turn authentication on.

use axum::body::Body;
use axum::response::Response;
use borough_net::exchange::cluster_time;
use borough_proto::cluster::{format, token};
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{
    CreatedToken, Token, TokenList, TokenRequest, UsableCollection, Whoami, check_token_name,
};
use borough_proto::wire::security_change::Action;
use borough_proto::{ClusterMap, wire};
use http::header::LOCATION;
use http::{HeaderValue, Method, StatusCode};

use super::guard::{Guard, expecting};
use super::reached;
use crate::api::call::Call;
use crate::api::preconditions::{check_post, check_unversioned};
use crate::auth::{Principal, Right, Source};
use crate::http::answer::{empty, json_value};
use crate::http::path::Target;
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;
use crate::routes::Spec;

/// `GET` and `POST` of `/admin/v1/tokens`.
///
/// # Errors
/// 400, 409, 503, 504.
pub async fn all(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    match call.head.method {
        Method::GET | Method::HEAD => Ok(json_value(StatusCode::OK, &listed(call).await?)),
        Method::POST => create(call, body).await,
        _ => Err(Refusal::method("GET, HEAD, POST", "use GET to list tokens or POST to create one")),
    }
}

pub(super) async fn listed(call: &Call<'_>) -> Result<TokenList, Refusal> {
    let mut list = TokenList::default();
    list.items.extend(call.map_of_any_format().await?.security().tokens.iter().map(Token::from));
    let auth = call.app.security.auth.load();
    list.items
        .extend(auth.config.tokens.iter().map(|token| Token::from_file(token.name.clone(), token.grant())));
    list.items.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(list)
}

async fn create(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    check_post(&call.head.headers)?;
    let body = call.body(body, DOCUMENT_BYTES_MAX, &["application/json"]).await?;
    let request: TokenRequest = call.parse(&body).await?;
    let secret = token::generate();
    let info = token::record(request, &secret, cluster_time::now_ms())
        .map_err(|error| Refusal::new(ProblemType::BadRequest, error.to_string()).field(error.field))?;
    not_in_file(call, &info.name)?;
    reauthorize(call).await?;
    let created = CreatedToken::new(Token::from(&info), secret);
    let mut guard = Guard::new(call, &body, None).await?;
    let create =
        |guard| call.app.cluster.change_security(Action::CreateToken(info.clone()), guard, call.deadline);
    let seen = reached(call, guard.send(call, create).await?.epoch).await;
    // The secret cannot be shown again, so without a key it is returned even if this router's map lags.
    if guard.may_repeat {
        seen?;
        if !call.app.forwarder.watch().map().security().tokens.contains(&info) {
            let detail = format!(
                "an earlier request with this idempotency key created the token {:?}, whose secret cannot be shown again",
                info.name
            );
            return Err(Refusal::new(ProblemType::Conflict, detail));
        }
    }
    let mut response = json_value(StatusCode::CREATED, &created);
    if let Ok(location) = HeaderValue::try_from(format!("/admin/v1/tokens/{}", created.info.name)) {
        response.headers_mut().insert(LOCATION, location);
    }
    Ok(response)
}

/// Checks the caller against the current catalog. With an outdated map, a revoked token could create its successor.
async fn reauthorize(call: &Call<'_>) -> Result<(), Refusal> {
    call.app.catalog.catch_up(call.arrived, call.deadline).await?;
    call.app.authorize(call.head, Some(&Spec::of(&Target::Tokens, &call.head.method))).await.map(drop)
}

fn not_in_file(call: &Call<'_>, name: &str) -> Result<(), Refusal> {
    if call.app.security.auth.load().config.tokens.iter().any(|token| token.name == name) {
        let detail =
            format!("token {name:?} is defined in this router's auth.tokens setting; change it there");
        return Err(Refusal::new(ProblemType::Conflict, detail));
    }
    Ok(())
}

/// `DELETE /admin/v1/tokens/{name}`.
///
/// # Errors
/// 400, 404, 409, 503, 504.
pub async fn revoke(call: &Call<'_>, name: &str) -> Result<Response, Refusal> {
    if call.head.method != Method::DELETE {
        return Err(Refusal::method(
            "DELETE",
            "a token can only be revoked; GET /admin/v1/tokens lists them",
        ));
    }
    let expected = Query::parse(call.head.uri.query(), &[Param::Expect])?.expect;
    check_unversioned(&call.head.headers)?;
    reauthorize(call).await?;
    let created = |map: &ClusterMap| {
        let mut tokens = map.security().tokens.iter();
        tokens.find(|token| token.name == name).and_then(|token| Token::from(token).created)
    };
    if created(&*call.map_of_any_format().await?).is_none() {
        if Guard::new(call, &[], None).await?.was_applied(call).await? {
            return Ok(empty(StatusCode::NO_CONTENT));
        }
        not_in_file(call, name)?;
        check_token_name(name).map_err(|rule| Refusal::new(ProblemType::BadId, rule).field("name"))?;
        // An unknown name may be a token given by mistake, so it is not repeated or sent to a node.
        return Err(Refusal::new(ProblemType::NotFound, "there is no token of this name").field("name"));
    }
    let condition = expecting(expected, "the token's creation time", |map| {
        created(map).unwrap_or_else(|| "none".to_owned())
    });
    let revoke =
        |guard| call.app.cluster.change_security(Action::RevokeToken(name.to_owned()), guard, call.deadline);
    reached(call, Guard::new(call, &[], condition).await?.send(call, revoke).await?.epoch).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `POST /admin/v1/auth:require`, or `/admin/v1/cluster:secure` with `guard`.
///
/// # Errors
/// 409 if the caller or this router would be locked out; 503, 504.
pub async fn require(call: &Call<'_>, guard: bool) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    check_post(&call.head.headers)?;
    let map = call.map().await?;
    // Identified again, because its rights are ignored while tokens are not required.
    let caller = call.app.security.auth.load_full().identify(&call.head.headers, &map).await;
    if !caller.is_ok_and(|caller| {
        caller.source == Source::Catalog && caller.granting(Right::Admin, None).next().is_some()
    }) {
        let detail = "send this request with an admin token from `borough token create NAME --right admin`, \
                      so that it cannot lock you out";
        return Err(Refusal::new(ProblemType::Conflict, detail));
    }
    if guard && call.app.config.is_exposed() {
        let detail = "this router would not start in a guarded cluster: set tls.cert or tls.behind-proxy on every router first";
        return Err(Refusal::new(ProblemType::Conflict, detail));
    }
    let action = Action::RequireTokens(wire::RequireTokens { guard });
    reached(call, call.app.cluster.change_security(action, None, call.deadline).await?.epoch).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `GET /admin/v1/whoami`. It needs only this router's memory, so it works without a quorum.
///
/// # Errors
/// 400 for a query parameter.
pub async fn whoami(call: &Call<'_>) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), &[Param::Collections])?;
    let anyone = Principal::new("anonymous", Source::Anonymous, Vec::new(), &[], None).unrestricted();
    let principal = call.caller.0.unwrap_or(&anyone);
    let rights = Right::ALL.iter().filter(|&&right| principal.granting(right, None).next().is_some());
    let mut shown = Whoami::default();
    shown.name.clone_from(&principal.name);
    shown.source = principal.source.name().to_owned();
    shown.rights = rights.map(|right| right.name().to_owned()).collect();
    shown.grants.clone_from(&principal.grants);
    shown.tokens_required = call.app.requires_tokens();
    let map = call.app.forwarder.watch().map();
    shown.guarded = map.security().guarded;
    shown.data_format = (map.epoch() > 0).then(|| format::of(&map));
    if query.collections {
        // Another router may have created one just now. Without a quorum, this router's map will do.
        let until = call.arrived + (call.deadline - call.arrived) / 4;
        let _ = call.app.catalog.catch_up(call.arrived, until).await;
        shown.collections = Some(usable_collections(call, principal, &call.app.forwarder.watch().map()));
    }
    Ok(json_value(StatusCode::OK, &shown))
}

/// A grant for one id in every collection lists none, because their names are not that user's business.
fn usable_collections(call: &Call<'_>, principal: &Principal, map: &ClusterMap) -> Vec<UsableCollection> {
    let lists_all =
        [Right::Admin, Right::Schema, Right::Read].into_iter().any(|right| call.caller.has(right));
    let is_usable = |name: &str| {
        let mut grants =
            [Right::Read, Right::Write].into_iter().flat_map(|right| principal.granting(right, Some(name)));
        lists_all || grants.any(|grant| grant.collections.is_some())
    };
    let usable = map.wire().collections.iter().filter(|info| is_usable(&info.name));
    let mut all = Vec::from_iter(usable.map(|info| {
        let references = map.references_of(info.id).map(|own| own.shown_reference(map.wire()));
        let references = references.filter(|reference| is_usable(&reference.to)).collect();
        UsableCollection { name: info.name.clone(), sort_key: info.sort_key, references }
    }));
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}
