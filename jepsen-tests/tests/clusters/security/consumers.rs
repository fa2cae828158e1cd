//! Who may consume a subscription, and what anonymous grants show of a collection's changes.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

use anyhow::{Context as _, Result};
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::jwt::{READ, hs256, shared_secret_issuer};
use super::{LIMIT, Shell, bearer, one_node, router_with};

const SEARCH: &str = "/admin/v1/subscriptions/search";
const GRANTS: &str = "when = { role = 'worker' }
[[auth.jwt.grants]]
when = { role = 'editor' }
rights = ['read', 'write']
collections = ['products']
[[auth.anonymous]]
collections = ['products']
[[auth.anonymous]]
collections = ['news']
watch = true
";

/// One router that requires no tokens, and one that does.
struct Routers<'a> {
    open: &'a Http,
    guarded: &'a Http,
    admin: Shell,
}

#[tokio::test]
async fn only_consumers_take_events_and_anonymous_grants_can_exclude_feeds() -> Result<()> {
    let cluster = one_node().await?;
    let (open, admin) = (&cluster.http(), Shell::of(&cluster.router));
    for name in ["products", "news"] {
        open.create_collection(name, &json!({"changes": {"images": "after"}})).await?;
    }
    admin.ok("subscription create search --collection products").await?;
    for name in ["products", "news"] {
        open.put(&format!("/v1/{name}/1"), &json!({"in": name})).expect(201).await?;
    }
    let issuer = shared_secret_issuer(cluster.dir())?;
    let partner = issuer.replace("'issuer'", "'partner'") + &READ.replace('*', "news");
    let router = router_with(&cluster, &format!("{partner}{issuer}{READ}{GRANTS}")).await?;
    let routers = Routers { open, guarded: &router.http, admin };
    routers.anonymous_grants_do_not_consume().await?;
    routers.feeds_can_be_closed().await?;
    routers.only_stored_writers_need_no_naming().await?;
    routers.consumers_are_named().await?;
    routers.one_of_two_issuers_is_named().await
}

fn by<'a>(token: Option<&str>, call: Call<'a>) -> Call<'a> {
    match token {
        Some(token) => call.header("authorization", &bearer(token)),
        None => call,
    }
}

impl Routers<'_> {
    async fn token(&self, flags: &str) -> Result<String> {
        let token = self.admin.ok(&format!("token create {flags}")).await?;
        until(LIMIT, "the token", || by(Some(&token), self.guarded.get("/admin/v1/whoami")).expect(200))
            .await?;
        Ok(token)
    }

    async fn shown(&self) -> Result<Value> {
        self.open.get(SEARCH).expect(200).await?.json()
    }

    /// Expects `status` from every method of a worker.
    async fn work(&self, token: Option<&str>, subscription: &str, status: u16) -> Result<()> {
        for (method, mut body) in [
            ("pull", json!({})),
            ("acknowledge", json!({"ackIds": []})),
            ("extendLease", json!({"ackIds": [], "lease": "0s"})),
        ] {
            body["subscription"] = subscription.into();
            for collection in ["products", "-"] {
                by(token, self.guarded.post(&format!("/v1/{collection}:{method}"), &body))
                    .expect(status)
                    .await?;
            }
        }
        Ok(())
    }

    async fn anonymous_grants_do_not_consume(&self) -> Result<()> {
        let (user, writer) = (hs256(&json!({})), self.token("writer --right write").await?);
        let partition = self.token("one --right read --partition 1").await?;
        for (token, status) in
            [(None, 401), (Some(&*user), 403), (Some(&*writer), 403), (Some(&*partition), 403)]
        {
            by(token, self.guarded.get("/v1/products")).expect(200).await?;
            for name in ["search", "absent"] {
                self.work(token, name, status).await?;
            }
        }
        let other = self.token("other --right read --collection users").await?;
        self.work(Some(&other), "search", 403).await?;
        let backlog = self.shown().await?["backlog"].take();
        assert_eq!((&backlog["events"], &backlog["leased"]), (&json!(1), &json!(0)));
        Ok(())
    }

    async fn feeds_can_be_closed(&self) -> Result<()> {
        let (user, worker) = (hs256(&json!({})), hs256(&json!({"role": "worker"})));
        let watch = |token, path: &str| by(token, self.guarded.get(path));
        let page = watch(Some(&*worker), "/v1/products:watch?from=oldest").expect(200).await?.json()?;
        assert_eq!(page["items"][0]["subject"], "1");
        let resume = format!("pageToken={}", page["nextPageToken"].as_str().context("page token")?);
        for (token, status) in [(None, 401), (Some(&*user), 403)] {
            for query in ["from=oldest", "from=now", &resume] {
                watch(token, &format!("/v1/products:watch?{query}")).expect(status).await?;
            }
            for path in ["/v1/news:watch?from=oldest", "/v1/partitions/1:watch?from=oldest"] {
                let page = watch(token, path).expect(200).await?.json()?;
                let events = page["items"].as_array().context("items")?;
                let shown: Vec<_> = events.iter().map(|event| &event["data"]["document"]["in"]).collect();
                assert_eq!(shown, ["news"], "{path}");
            }
        }
        Ok(())
    }

    async fn only_stored_writers_need_no_naming(&self) -> Result<()> {
        let viewer = self.token("viewer --right read").await?;
        let [worker, editor] = ["worker", "editor"].map(|role| hs256(&json!({"role": role})));
        for (token, name) in [(&viewer, "viewer"), (&worker, "jwt:42"), (&editor, "jwt:42")] {
            self.work(Some(token), "search", 403).await?;
            let pull = self.guarded.post("/v1/products:pull", &json!({"subscription": "search"}));
            let refused = by(Some(token), pull).expect(403).await?.json()?;
            let step = format!("subscription create search --collection products --consumer {name}`");
            assert!(refused["detail"].to_string().contains(&step), "{refused}");
        }
        assert_eq!(self.shown().await?["backlog"]["leased"], 0);
        Ok(())
    }

    /// A pull that is waiting during `change` ends with `status`.
    async fn waiting_pull_ends(
        &self,
        token: &str,
        status: u16,
        change: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let body = json!({"subscription": "search", "wait": "60s"});
        let waiting = by(Some(token), self.guarded.post("/v1/products:pull", &body)).expect(status);
        let changing = async {
            until(LIMIT, "the pull to wait", || async {
                let page = String::from_utf8(self.guarded.get("/metrics").expect(200).await?.body)?;
                anyhow::ensure!(page.contains(r#"limit_used_ratio{limit="watches"} 0.0"#), "{page}");
                Ok(())
            })
            .await?;
            change.await
        };
        tokio::try_join!(waiting, changing).map(drop)
    }

    /// Both issuers can read `news`, but only one can read `products`.
    async fn one_of_two_issuers_is_named(&self) -> Result<()> {
        let consumers = "--consumer jwt:robot --consumer jwt@issuer#indexer";
        self.admin
            .exits(&format!("subscription create digest --collection news {consumers}"), 0, "not checked")
            .await?;
        for (issuer, sub, status) in [
            ("issuer", "indexer", 200),
            ("partner", "indexer", 403),
            ("issuer", "robot", 403),
            ("partner", "robot", 403),
        ] {
            let token = hs256(&json!({"iss": issuer, "role": "worker", "sub": sub}));
            let pull = self.guarded.post("/v1/news:pull", &json!({"subscription": "digest"}));
            let answer = by(Some(&token), pull).expect(status).await?.json()?;
            let step = format!("--consumer jwt@{issuer}#{sub}`");
            assert_eq!(answer["detail"].to_string().contains(&step), status == 403, "{answer}");
        }
        Ok(())
    }

    async fn consumers_are_named(&self) -> Result<()> {
        let indexer = self.token("indexer --right read --collection products").await?;
        let (reader, blind) =
            (self.token("reader --right read,admin").await?, self.token("blind --right write").await?);
        let jwt = |sub: &str| hs256(&json!({"role": "worker", "sub": sub}));
        let create = "subscription create search --collection products";
        let wanted = json!(["indexer", "blind", "jwt:robot"]);
        self.admin
            .exits(&format!("{create} --consumer indexer,blind --consumer jwt:robot"), 0, "not checked")
            .await?;
        self.admin.ok(&format!("{create} --retry-delay 1s")).await?;
        assert_eq!(self.shown().await?["consumers"], wanted);
        // A token that is created later arrives with a map that has the list.
        let robot = self.token("robot --right read").await?;
        for token in [&reader, &blind, &robot, &jwt("indexer"), &jwt("jwt:robot")] {
            self.work(Some(token), "search", 403).await?;
        }
        assert_eq!(self.shown().await?["backlog"]["leased"], 0);
        for token in [&indexer, &jwt("robot")] {
            self.work(Some(token), "search", 200).await?;
        }

        self.admin.ok("subscription seek search --time now").await?;
        let revoke = async { self.admin.ok("token revoke doomed").await.map(drop) };
        self.admin.ok(&format!("{create} --consumer indexer,doomed")).await?;
        self.waiting_pull_ends(&self.token("doomed --right read").await?, 401, revoke).await?;
        let options = json!({"collection": "products", "consumers": ["reader"]});
        let replace =
            async { by(Some(&reader), self.guarded.put(SEARCH, &options)).expect(200).await.map(drop) };
        self.waiting_pull_ends(&indexer, 403, replace).await?;

        self.admin.ok(&format!("{create} --any-consumer")).await?;
        assert_eq!(self.shown().await?.get("consumers"), None);
        let application = self.token("application --right read,write --collection products").await?;
        self.work(Some(&indexer), "search", 403).await?;
        self.work(Some(&application), "search", 200).await
    }
}
