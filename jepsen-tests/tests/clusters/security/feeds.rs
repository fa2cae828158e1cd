//! Rights on change feeds, including streams that outlive their token.

use anyhow::Result;
use borough_proto::cluster::token::now_ms;
use jepsen_tests::http::Method;
use serde_json::json;

use super::jwt::{READ_OWN, hs256, shared_secret_issuer};
use super::{Shell, bearer, one_node, router_with};
use crate::events::watch::record;
use crate::events::watch::streams::{SSE, Stream};

const ORIGIN: (&str, &str) = ("origin", "https://app.example");

#[tokio::test]
async fn a_stream_shows_only_what_its_token_may_read_and_ends_with_it() -> Result<()> {
    let cluster = one_node().await?;
    let (open, shell) = (&cluster.http(), Shell::of(&cluster.router));
    record(open, "users").await?;
    record(open, "private").await?;
    let service = bearer(&shell.ok("token create feed --right read --collection private").await?);
    let grants = format!("{READ_OWN}[cors]\norigins = ['{}']", ORIGIN.1);
    let router = router_with(&cluster, &(shared_secret_issuer(cluster.dir())? + &grants)).await?;
    let (http, user) = (&router.http, bearer(&hs256(&json!({}))));
    let stream = async |path: &str, token: &str| {
        Stream::open(http, path, &[SSE, ORIGIN, ("authorization", token)]).await
    };

    for path in ["/v1/users:watch", "/v1/private:watch", "/v1/partitions/43:watch"] {
        http.get(path).header("authorization", &user).expect(403).await?;
        http.get(path).expect(401).await?;
    }
    let preflight = http.call(Method::OPTIONS, "/v1/partitions/42:watch");
    let preflight =
        preflight.headers(&[ORIGIN, ("access-control-request-method", "GET")]).expect(204).await?;
    assert!(preflight.need("access-control-allow-headers")?.contains("Last-Event-ID"));
    let mut own = stream("/v1/partitions/42:watch", &user).await?;
    assert_eq!(own.response.headers()["access-control-allow-origin"], ORIGIN.1);
    let keys = [("private", "42"), ("users", "4"), ("users", "420"), ("users", "43"), ("users", "42")];
    for (collection, id) in keys {
        open.put(&format!("/v1/{collection}/{id}"), &json!({"in": collection})).expect(201).await?;
    }
    let oldest = stream("/v1/partitions/42:watch?from=oldest", &user).await?.events(1).await?;
    let listed = stream("/v1/partitions/42:watch?from=documents", &user).await?.events(2).await?;
    for events in [own.events(1).await?, oldest, listed] {
        let documents: Vec<_> = events.iter().filter_map(|event| event.pointer("/data/document")).collect();
        assert_eq!(documents, [&json!({"id": "42", "in": "users"})]);
    }

    // Routers allow a minute of clock skew, so this expires in four seconds.
    let brief = bearer(&hs256(&json!({"exp": now_ms() / 1000 - 56})));
    let mut expiring = stream("/v1/partitions/42:watch", &brief).await?;
    let mut revoked = stream("/v1/private:watch", &service).await?;
    shell.ok("token revoke feed").await?;
    assert_eq!(revoked.problem().await?["status"], 401);
    assert_eq!(expiring.problem().await?["status"], 401);
    Ok(())
}
