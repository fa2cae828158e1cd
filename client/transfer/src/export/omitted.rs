//! Finds what an export leaves out. A lookup that fails never fails the export.

use borough_client::{Client, Error};

use super::format::Quotas;

/// The options, indexes and references that a plain export of `name` omits, as phrases. "Any" marks what could not be checked.
pub async fn settings(client: &Client, name: &str) -> Vec<String> {
    let found = match client.admin().collection(name).await {
        Ok(Some(found)) => found,
        Ok(None) => return Vec::new(),
        // Reading them needs the `admin` right, which a plain export does not.
        Err(_) => {
            return ["any collection options", "any indexes", "any references"].map(str::to_owned).into();
        }
    };
    let mut omitted = Vec::new();
    if found.sort_key || found.default_ttl.is_some() || found.require_preconditions {
        omitted.push("the collection's options".to_owned());
    }
    if !Quotas::of(&found).is_empty() {
        omitted.push("the collection's quotas".to_owned());
    }
    if !found.rules.is_empty() {
        omitted.push("the collection's rules".to_owned());
    }
    if found.changes.is_some() {
        omitted.push("the `changes` option".to_owned());
    }
    match client.admin().indexes(name).await.map(|indexes| indexes.len()) {
        Ok(0) => {}
        Ok(1) => omitted.push("1 index".to_owned()),
        Ok(count) => omitted.push(format!("{count} indexes")),
        Err(_) => omitted.push("any indexes".to_owned()),
    }
    match client.admin().references(name).await.map_or(0, |references| references.len()) {
        0 => {}
        1 => omitted.push("1 reference".to_owned()),
        count => omitted.push(format!("{count} references")),
    }
    omitted
}

/// A warning about the subscriptions of `collection`, or of all collections. No export contains them.
pub async fn subscriptions(client: &Client, collection: Option<&str>) -> Option<String> {
    let found = match client.admin().subscriptions().await {
        Ok(found) => found,
        // Only a plain export gets this far, and it has already warned that it may omit settings.
        Err(Error::Forbidden(_)) => return None,
        Err(error) => return Some(format!("warning: this export omits any subscriptions ({error})")),
    };
    let names: Vec<_> = found
        .into_iter()
        .filter(|subscription| collection.is_none_or(|name| subscription.collection == name))
        .map(|subscription| subscription.name)
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "warning: this export omits subscriptions and their backlogs ({}); after an import, create them with \
             `borough subscription create`",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use borough_proto::rest::error::{Problem, ProblemType};
    use serde_json::json;
    use tokio_util::task::TaskTracker;

    use super::*;

    /// A client of a router that has `routes` and forbids all other requests.
    async fn serve(routes: Router) -> Client {
        let kind = ProblemType::Forbidden;
        let status = StatusCode::from_u16(kind.status()).unwrap();
        let app = routes
            .fallback(move || async move { (status, Json(Problem::new(kind, "as scripted"))) })
            .layer(axum::middleware::map_response(crate::testing::as_router));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        TaskTracker::new().spawn(async move { axum::serve(listener, app).await });
        Client::builder().router(url).build().unwrap()
    }

    #[tokio::test]
    async fn a_read_only_token_is_told_what_may_be_missing() {
        let client = serve(Router::new()).await;
        assert_eq!(settings(&client, "c").await, ["any collection options", "any indexes", "any references"]);
        assert_eq!(subscriptions(&client, Some("c")).await, None);
    }

    #[tokio::test]
    async fn either_quota_is_reported() {
        for quota in ["maxBytes", "maxPartitionBytes"] {
            let collection = json!({"name": "c", "sortKey": false, "requirePreconditions": false, quota: 1});
            let routes =
                Router::new().route("/admin/v1/collections/c", get(move || async move { Json(collection) }));
            let client = serve(routes).await;
            assert_eq!(settings(&client, "c").await, ["the collection's quotas", "any indexes"], "{quota}");
        }
    }
}
