//! The collection option, and the feed as pages.

use anyhow::{Result, ensure};
use borough_client::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::streams::{NDJSON, Stream};
use super::{configure, drain, kinds, record, text, write_round};

pub async fn option(http: &Http) -> Result<()> {
    let plain = configure(http, "options", json!({"sortKey": true, "defaultTtl": "60s"})).await?;
    http.get("/v1/options:watch").refused(ProblemType::ChangesNotRecorded).await?;
    let mut recorded = plain.clone();
    recorded["changes"] = json!({"images": "after"});
    check_eq!(configure(http, "options", json!({"changes": {}})).await?, recorded);
    check_eq!(configure(http, "options", json!({"sortKey": true, "defaultTtl": "60s"})).await?, recorded);
    http.get("/v1/options:watch?images=both").refused(ProblemType::ChangesNotRecorded).await?;
    for changes in [json!(true), json!([]), json!({"images": "all"}), json!({"image": "both"})] {
        let answer =
            http.put("/admin/v1/collections/options", &json!({"changes": changes})).expect(400).await?;
        ensure!(text(&answer.json()?["field"]).starts_with("changes"), "{answer}");
    }
    check_eq!(configure(http, "options", json!({"changes": null})).await?, plain);
    Ok(())
}

pub async fn events(http: &Http) -> Result<()> {
    let start = record(http, "kinds").await?;
    let etag = http.put("/v1/kinds/a", &json!({"n": 1})).expect(201).await?.etag()?;
    http.put("/v1/kinds/a", &json!({})).header("if-none-match", "*").expect(412).await?;
    http.put("/v1/kinds/a", &json!({"n": 2})).expect(200).await?;
    http.patch("/v1/kinds/a", &json!({"m": 3})).expect(200).await?;
    http.delete("/v1/kinds/a").expect(204).await?;
    let (events, end) = drain(http, "/v1/kinds:watch?pageSize=1", &start).await?;
    check_eq!(kinds(&events), ["created", "replaced", "merged", "deleted"]);
    check_eq!(events[0]["etag"], etag);
    check_eq!(
        events[2]["data"],
        json!({"document": {"id": "a", "n": 2, "m": 3}, "previous": {"id": "a", "n": 2}})
    );
    check_eq!(drain(http, "/v1/kinds:watch?from=oldest", "").await?.0, events);
    let keys = drain(http, "/v1/kinds:watch?images=none", &start).await?.0;
    check_eq!(keys[2]["data"], json!({"document": null, "previous": null}));

    let poll = |token: &str| http.get(&format!("/v1/kinds:watch?wait=20s&pageSize=1&pageToken={token}"));
    let mut page = poll(&end).header("borough-timeout-ms", "200").expect(200).await?.json()?;
    check_eq!(page["items"], json!([]));
    http.put("/v1/kinds/b?ttl=0.2s", &json!({})).expect(201).await?;
    for expected in ["borough.document.created", "borough.document.expired"] {
        page = poll(text(&page["nextPageToken"])).expect(200).await?.json()?;
        check_eq!(page["items"][0]["type"], expected);
    }
    Ok(())
}

/// Three slices, whose boundaries lie inside the four shards.
pub async fn slices(http: &Http) -> Result<()> {
    let ids = |events: &[Value]| {
        let mut ids: Vec<u32> =
            events.iter().filter_map(|event| text(&event["subject"]).parse().ok()).collect();
        ids.sort_unstable();
        ids
    };
    configure(http, "sliced", json!({})).await?;
    write_round(http, "sliced", 60, 0).await?;
    record(http, "sliced").await?;
    let mut all = Vec::new();
    for number in 1..=3 {
        let path = format!("/v1/sliced:watch?from=documents&pageSize=7&slice={number}/3");
        let (listed, token) = drain(http, &path, "").await?;
        let count = ids(&listed).len();
        check_eq!(kinds(&listed), [vec!["current"; count], vec!["complete"]].concat());
        let mut live = Stream::open(http, &format!("{path}&pageToken={token}"), &[NDJSON]).await?;
        write_round(http, "sliced", 60, number).await?;
        check_eq!(ids(&drain(http, &path, &token).await?.0), ids(&listed));
        check_eq!(ids(&live.events(count).await?), ids(&listed));
        all.extend(listed);
    }
    check_eq!(ids(&all), Vec::from_iter(0..60));

    // A watch of all ids continues in slices, in the middle of its listing and in the middle of the changes.
    let mut token = String::new();
    for (round, kind) in [(None, "current"), (Some(4), "replaced")] {
        if let Some(round) = round {
            write_round(http, "sliced", 60, round).await?;
        }
        let whole = "/v1/sliced:watch?from=documents&pageSize=25";
        let page = http.get(&format!("{whole}&pageToken={token}")).expect(200).await?.json()?;
        let (mut events, middle) =
            (page["items"].as_array().cloned().unwrap_or_default(), text(&page["nextPageToken"]));
        for number in 1..=5 {
            events.extend(drain(http, &format!("{whole}&slice={number}/5"), middle).await?.0);
        }
        check_eq!(ids(&events), Vec::from_iter(0..60));
        check_eq!(kinds(&events).iter().filter(|found| **found == kind).count(), 60);
        token = drain(http, whole, middle).await?.1;
    }
    Ok(())
}

pub async fn partition(http: &Http) -> Result<()> {
    const PATH: &str = "/v1/partitions/a%2Fb:watch?";
    record(http, "owners").await?;
    let start = drain(http, PATH, "").await?.1;
    let mut live = Stream::open(http, PATH, &[NDJSON]).await?;
    configure(http, "pets", json!({"sortKey": true, "changes": {}})).await?;
    write_round(http, "owners", 20, 0).await?;
    let ops = json!({"ops": [
        {"collection": "owners", "put": {}}, {"collection": "pets", "sort": "cat", "put": {}}, {"collection": "users", "put": {}},
    ]});
    http.post("/v1/partitions/a%2Fb:transact", &ops).expect(200).await?;
    let (events, token) = drain(http, PATH, &start).await?;
    let shown: Value = events.iter().map(|event| json!([event["sortkey"], event["unit"]])).collect();
    check_eq!(shown, json!([[null, null], ["cat", "last"]]));
    check_eq!(live.events(2).await?, events);
    let listed = drain(http, &format!("{PATH}from=documents&pageSize=1"), "").await?.0;
    check_eq!(kinds(&listed), ["current", "current", "complete"]);

    configure(http, "pets", json!({"changes": null})).await?;
    record(http, "pets").await?;
    http.get(&format!("{PATH}pageToken={token}")).refused(ProblemType::PositionExpired).await?;
    check_eq!(live.problem().await?["status"], 410);
    check_eq!(drain(http, &format!("{PATH}from=oldest&pageSize=1"), "").await?.0.len(), 1);
    Ok(())
}

/// None of these watchers has had an event of the collection.
pub async fn paused(http: &Http) -> Result<()> {
    const PATH: &str = "/v1/partitions/quiet:watch?";
    const BUSY: &str = "/v1/partitions/busy:watch?";
    let (earlier, unread) = (drain(http, PATH, "").await?.1, drain(http, BUSY, "").await?.1);
    record(http, "paused").await?;
    http.put("/v1/paused/busy", &json!({})).expect(201).await?;
    let joined = drain(http, PATH, &earlier).await?.1;
    let oldest = drain(http, &format!("{PATH}from=oldest"), "").await?.1;
    configure(http, "paused", json!({"changes": null})).await?;
    http.put("/v1/paused/quiet", &json!({})).expect(201).await?;
    record(http, "paused").await?;
    for (path, token) in [(PATH, joined), (PATH, oldest), (BUSY, unread)] {
        http.get(&format!("{path}pageToken={token}")).refused(ProblemType::PositionExpired).await?;
    }
    Ok(())
}

pub async fn refusals(http: &Http) -> Result<()> {
    let token = record(http, "gaps").await?;
    for query in
        ["from=then", "wait=61s", "wait=-1s", "slice=0/2", "slice=3/2", "slice=1", "images=all", "since=1"]
    {
        let problem = http.get(&format!("/v1/gaps:watch?{query}")).refused(ProblemType::BadParameter).await?;
        check_eq!(problem.field.as_deref(), query.split('=').next());
    }
    for path in ["users:watch?pageToken=", "gaps:watch?pageToken=A", "gaps?pageToken="] {
        http.get(&format!("/v1/{path}{token}")).refused(ProblemType::BadPageToken).await?;
    }
    let half = drain(http, "/v1/gaps:watch?slice=1/2", &token).await?.1;
    for slice in ["", "slice=2/2&", "slice=2/3&"] {
        let path = format!("/v1/gaps:watch?{slice}pageToken={half}");
        http.get(&path).refused(ProblemType::BadPageToken).await?;
    }
    configure(http, "gaps", json!({"changes": null})).await?;
    let later = record(http, "gaps").await?;
    is_expired(http, "gaps", &token, "turned off").await?;
    http.delete("/admin/v1/collections/gaps").expect(204).await?;
    http.get(&format!("/v1/gaps:watch?pageToken={later}")).refused(ProblemType::CollectionNotFound).await?;
    record(http, "gaps").await?;
    is_expired(http, "gaps", &later, "recreated or restored").await
}

/// Checks that every form of the feed answers 410 with the cause and the remedy.
pub async fn is_expired(http: &Http, name: &str, token: &str, cause: &str) -> Result<()> {
    for (wait, accept) in [("0s", "*/*"), ("20s", "*/*"), ("0s", "text/event-stream")] {
        let call =
            http.get(&format!("/v1/{name}:watch?wait={wait}&pageToken={token}")).header("accept", accept);
        let detail = call.refused(ProblemType::PositionExpired).await?.detail.clone();
        ensure!(detail.contains(cause) && detail.contains("from=documents"), "{detail}");
    }
    Ok(())
}
