//! Responses from other servers are never taken as statements about the data.

use borough_client::{Client, Error, Outcome, ProblemType};

use crate::support::{ANN, Scripted, Step, User, ann, foreign, ok, problem, with};

fn always(step: impl Fn() -> Step) -> impl Iterator<Item = Step> {
    std::iter::repeat_with(step).take(100)
}

/// The error of each kind of call. All of them must fail.
async fn errors(client: &Client) -> Vec<Error> {
    let (users, admin) = (client.collection::<User>("users"), client.admin());
    vec![
        users.get("1").await.unwrap_err(),
        users.put("1", &ann()).if_absent().await.unwrap_err(),
        users.create(&ann()).await.unwrap_err(),
        users.patch("1", &ann()).await.unwrap_err(),
        users.delete("1").await.unwrap_err(),
        users.list().page().await.unwrap_err(),
        users.batch_get(["1"]).await.unwrap_err(),
        users.batch_write().delete("1").await.unwrap_err(),
        client.partition("1").transact().delete("users").commit().await.unwrap_err(),
        admin.collection("users").await.unwrap_err(),
        admin.delete_collection("users").await.unwrap_err(),
        admin.get("cluster").await.unwrap_err(),
    ]
}

#[tokio::test]
async fn every_call_fails_and_names_the_address() {
    let lookalike = r#"{"type":"urn:other","title":"","status":404,"detail":"","outcome":"unknown"}"#;
    let replies =
        [(200, ANN), (204, ""), (301, ""), (304, ""), (404, "nginx"), (404, lookalike), (409, ""), (412, "")];
    let cases = replies.map(|(status, body)| async move {
        let server = Scripted::start(always(|| foreign(status, &[("etag", "\"1\"")], body))).await;
        for error in errors(&server.client()).await {
            assert!(matches!(error, Error::NotBorough(_)), "{error:?}");
            assert_eq!(error.status(), Some(status));
            assert!(error.to_string().contains(&server.url()), "{error}");
            assert!(!error.to_string().contains("Ann"), "a document is quoted: {error}");
        }
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn an_unknown_path_is_not_a_missing_document() {
    let router = Scripted::start(always(|| problem(ProblemType::NotFound, Outcome::NotApplied))).await;
    for error in errors(&router.client()).await {
        assert!(matches!(error, Error::Invalid(_)) && error.to_string().contains(&router.url()), "{error:?}");
    }
    assert!(matches!(router.client().admin().operation("7").await, Err(Error::NotFound(_))));
}

#[tokio::test]
async fn an_error_page_substituted_by_a_proxy_is_quoted() {
    let proxy = Scripted::start(always(|| with(404, &[], "<html>\r\n nginx\x1b"))).await;
    let error = proxy.client().raw("users").get("1").await.unwrap_err();
    assert!(error.to_string().contains(r"<html> nginx\u{1b}"), "{error}");
}

#[tokio::test]
async fn gateway_errors_keep_their_meaning() {
    let gateway = Scripted::start([502, 503, 429, 401].map(|status| foreign(status, &[], ""))).await;
    let error = gateway.client().raw("users").get("1").await.unwrap_err();
    assert!(
        matches!(error, Error::Unauthorized(_)) && error.to_string().contains(&gateway.url()),
        "{error:?}"
    );
}

#[tokio::test]
async fn calls_fail_over_to_a_real_router() {
    let wrong = Scripted::start(always(|| foreign(404, &[], ""))).await;
    let router = Scripted::start(always(|| ok(200, "\"1\"", ANN))).await;
    let client = Client::builder().routers([wrong.url(), router.url()]).build().unwrap();
    for _ in 0..4 {
        assert!(client.raw("users").get("1").await.unwrap().is_some());
    }
    assert!(!wrong.seen().is_empty());
}

#[tokio::test]
async fn a_write_that_may_have_been_forwarded_has_an_unknown_outcome() {
    for status in [400, 404] {
        let proxy = Scripted::start([Step::Cut].into_iter().chain(always(|| foreign(status, &[], "")))).await;
        let users = proxy.client().raw("users");
        assert_eq!(users.delete("1").await.unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(users.delete("1").await.unwrap_err().outcome(), Outcome::NotApplied);
    }
    let proxy = Scripted::start(always(|| foreign(204, &[], ""))).await;
    let client = Client::builder().router(proxy.url()).idempotency_keys(false).build().unwrap();
    assert_eq!(client.raw("users").delete("1").await.unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!(proxy.seen().len(), 1, "a write without a key must not be repeated");
}
