//! Ids find their documents, and a path is read as it was meant or explained with the right spelling.

use anyhow::{Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::http::{Call, Http, segment};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use self::Verdict::{Refused, Right, Warned};
use super::{index_path, indexed, load, members, read};

pub async fn run(http: &Http) -> Result<()> {
    let mut cases = Cases::new();
    cases.run("a reported id finds its document", ids(http)).await;
    cases.run("misread paths in queries", queries(http)).await;
    cases.run("first-day mistakes are refused or get a warning", first_day(http)).await;
    cases.run("a mistake widens no write by filter", guarded_writes(http)).await;
    cases.run("a mistyped key, element or list value widens no write", mistyped_writes(http)).await;
    cases.run("a mistaken type is refused on every route", mistyped(http)).await;
    cases.run("definitions get the warnings of queries", doubted_definitions(http)).await;
    cases.run("misread paths in writes", writes(http)).await;
    cases.run("misread paths in definitions", definitions(http)).await;
    cases.finish()
}

/// The sorted ids of the matches, joined.
async fn found(http: &Http, collection: &str, query: &Value) -> Result<String> {
    let page = http.post(&format!("/v1/{collection}:query"), query).expect(200).await?.json()?;
    let mut ids: Vec<_> = members(&page, "id").iter().filter_map(Value::as_str).map(str::to_owned).collect();
    ids.sort();
    Ok(ids.concat())
}

async fn shows(call: Call<'_>, kind: ProblemType, spelling: &str) -> Result<()> {
    let detail = call.refused(kind).await?.detail.clone();
    ensure!(detail.contains(spelling), "{spelling} is not in: {detail}");
    Ok(())
}

/// What a query gets by default, with a part of the advice.
#[derive(Clone, Copy)]
pub enum Verdict<'a> {
    Right,
    Warned(&'a str),
    Refused(&'a str),
}

/// Posts a request with each value of `strict`, which makes any mistake a refusal or a warning. Returns the items.
pub async fn judged(http: &Http, path: &str, body: &Value, verdict: Verdict<'_>) -> Result<Value> {
    let (mut body, mut items) = (body.clone(), Value::Null);
    for strict in [None, Some(true), Some(false)] {
        body["strict"] = json!(strict);
        let advice = match (verdict, strict) {
            (Right, _) => None,
            (Warned(advice), None) | (Warned(advice) | Refused(advice), Some(false)) => Some(advice),
            (Warned(advice) | Refused(advice), _) => {
                shows(http.post(path, &body), ProblemType::BadParameter, advice).await?;
                continue;
            }
        };
        let mut reply = http.post(path, &body).expect(200).await?.json()?;
        let warning = reply["warnings"][0].as_str();
        ensure!(
            advice.map_or(warning.is_none(), |advice| warning.is_some_and(|text| text.contains(advice))),
            "{body}: {reply}"
        );
        items = reply["items"].take();
    }
    Ok(items)
}

fn deletion<'a>(http: &'a Http, keys: &Value) -> Call<'a> {
    http.post("/v1/parcels:query", keys).header("prefer", "deletion")
}

async fn first_day(http: &Http) -> Result<()> {
    indexed(http, "parcels", &json!({"fields": [{"field": "sent"}]})).await?;
    let at = "2024-01-05T10:30:00Z";
    let parcel = json!({"status": "new", "addr": {"city": "Rome"}, "at": at, "sent": at, "day": "2024-01-05",
        "createdAt": at, "user_id": 7, "größe": 1, "total": 2, "cost": 1, "price": "9.50", "due date": at, "my tags": ["a"],
        "items": [{"sku": "x"}], "active": true});
    load(http, "parcels", [parcel]).await?;
    let whole_day = r#"at >= TIMESTAMP "2024-01-05" AND at <= TIMESTAMP "2024-01-05 23:59:59.999999""#;
    for (filter, matches, verdict) in [
        (r#"Status = "new""#, 0, Warned("as in status")),
        ("Addr.City = null", 1, Warned("as in addr.city")),
        (r#"o.status = "new""#, 0, Warned("as in status")),
        (r#"addr/city = "Rome""#, 0, Warned("as in addr.city")),
        (r#"addr = "Rome""#, 0, Refused("addr.city = VALUE")),
        (r#"at = "2024-01-05""#, 0, Refused(whole_day)),
        (r#"at < "2024-01-05 11:00""#, 0, Refused(r#"write TIMESTAMP "2024-01-05 11:00""#)),
        (r#"at > "01/05/2024""#, 1, Warned("the year first")),
        (r#"at > "20240101""#, 0, Refused("as text")),
        ("created_at = 1", 0, Warned("as in createdAt")),
        ("userId = 7", 0, Warned("as in user_id")),
        ("GRÖSSE = 1", 0, Warned("as in größe")),
        (r#"parcels.status = "new""#, 0, Warned("as in status")),
        (r#"data.status = "new""#, 0, Warned("as in status")),
        ("total-cost > 0", 0, Warned("no expressions")),
        (r#"id = "0" AND total = "2""#, 0, Refused("write the value as 2")),
        (r#""due date" = "2024-01-05""#, 0, Refused(r#"write .["due date"] >= TIMESTAMP"#)),
        ("dueDate = 1", 0, Warned(r#"as in .["due date"]"#)),
        (r#""my tags" = "a""#, 0, Refused(r#"write .["my tags"]:VALUE"#)),
        (r#".["due date"] >= TIMESTAMP "2024-01-05" AND .["my tags"]:"a""#, 1, Right),
        (whole_day, 1, Right),
        (r#"day = "2024-01-05" AND at >= "2024-01-05" AND at < "2024-01-05T11:00:00Z""#, 1, Right),
        ("deletedAt = null AND sender.status = null AND .Status = null", 1, Right),
        (r#"addr = "Rome" OR addr.city = "Rome""#, 1, Right),
    ] {
        let items =
            judged(http, "/v1/parcels:query", &json!({"filter": filter, "scan": true}), verdict).await?;
        check_eq!(items.as_array().map(Vec::len), Some(matches), "{filter}");
    }
    let unindexed = json!({"filter": r#"Sent = "x""#});
    shows(http.post("/v1/parcels:query", &unindexed), ProblemType::NoIndex, "sent in place of Sent").await?;
    // The index finds nothing, so the query itself reads no document.
    judged(http, "/v1/parcels:query", &json!({"filter": r#"sent = "2024-01-05""#}), Refused("the whole day"))
        .await?;
    judged(http, "/v1/parcels:query", &json!({"orderBy": "At", "scan": true}), Warned("as in at")).await?;
    let groups =
        judged(http, "/v1/parcels:aggregate", &json!({"groupBy": ["$status"]}), Warned("as in status"))
            .await?;
    check_eq!(groups[0]["group"], json!({"$status": null}));
    let counted =
        http.get("/v1/parcels:count?filter=id%3D%220%22%20AND%20Status%3D1").expect(200).await?.json()?;
    ensure!(counted["count"] == 0 && counted["warnings"].to_string().contains("as in status"), "{counted}");

    judged(
        http,
        "/v1/parcels:query",
        &json!({"orderBy": "created_at", "scan": true}),
        Warned("as in createdAt"),
    )
    .await?;
    for (field, verdict) in [("price", Warned("store numbers")), ("total", Right), ("status", Right)] {
        judged(http, "/v1/parcels:aggregate", &json!({"select": {"top": {"max": field}}}), verdict).await?;
    }
    for route in ["/v1/parcels", "/v1/parcels:count"] {
        for filter in ["sent%3D%222024-01-05%22", "sent%20IN%20(%222024-01-05%22)"] {
            shows(http.get(&format!("{route}?filter={filter}")), ProblemType::BadParameter, "the whole day")
                .await?;
        }
        check_eq!(
            read(http, &format!("{route}?filter=sent%3E%222024-01-05%22"), "warnings").await?,
            Value::Null
        );
    }
    for filter in [
        r#"at < "2024/02/01""#,
        r#"ci.status = null AND at < "Feb 1, 2024""#,
        r#""total * cost" != 2"#,
        "ci.status = null",
        "Status = null",
        "total-cost = null",
        r#""total * cost" = null"#,
        r#"_id NOT IN ("1")"#,
        r#"NOT items.sku:"x""#,
        r#"items.sku != "x""#,
        "items.sku = null",
        r#""my tags" != "a""#,
        r#"user_id != "7""#,
        r#"active != "true""#,
        r#"a != true AND b != true AND c != true AND d != true AND user_id != "7""#,
        r#"Status != "paid""#,
        r#"ci.status != "ok" AND userId != 7"#,
        "total-cost != 0",
        r#"data.status != "ok""#,
        r#"NOT total >= TIMESTAMP "2020-01-01""#,
        r#"at != "2024-01-05""#,
        r#"status NOT LIKE "n*""#,
        "Status = null AND total = 9",
        r#"created_at < "2024-02-01" OR total = 2"#,
    ] {
        let mut keys = json!({"filter": filter, "scan": true, "fields": []});
        shows(deletion(http, &keys), ProblemType::BadParameter, "strict: false").await?;
        keys["strict"] = json!(false);
        let reply = deletion(http, &keys).expect(200).await?.json()?;
        ensure!(reply.get("warnings").is_some(), "{filter}: {reply}");
    }

    // Advice comes only from the documents that the request may read.
    http.create_collection("depots", &json!({"sortKey": true})).await?;
    http.put("/v1/depots/own/1", &json!({"n": 1})).expect(201).await?;
    http.put("/v1/depots/other/1", &json!({"status": "new", "at": at})).expect(201).await?;
    for (filter, verdict) in
        [(r#"Status = "new""#, Warned("as in status")), (r#"at = "2024-01-05""#, Refused("the whole day"))]
    {
        judged(http, "/v1/depots/own:query", &json!({"filter": filter}), Right).await?;
        judged(http, "/v1/depots/other:query", &json!({"filter": filter}), verdict).await?;
    }
    Ok(())
}

async fn guarded_writes(http: &Http) -> Result<()> {
    const PATH: &str = "/v1/signups:query";
    http.create_collection("signups", &json!({})).await?;
    let signup = |n: usize| match n {
        0 => json!({"verifiedAt": 1, "note": null, "lines": [{}, {"sku": "b"}], "source": "ad"}),
        _ => json!({"source": "mail"}),
    };
    load(http, "signups", (0..100).map(signup)).await?;
    let keys = |filter: &str| json!({"filter": filter, "scan": true, "fields": [], "pageSize": 30});

    let refusal = Some("no document was found with");
    for (filter, changes, advice) in [
        (r#"stauts != "paid""#, "", refusal),
        (".stauts = null", "", refusal),
        (r#"NOT .lines[].skew:"a""#, "", refusal),
        (r#"stauts != "paid""#, "status", refusal),
        ("plan.name = null", "plan.tier", refusal),
        (r#"sorce = "ad""#, "", Some("as in source")),
        (r#"source != "ad" OR verifiedAt != "yes""#, "", Some("is no string")),
        ("source > 1", "", Some("is a string")),
        // One document has each of these, whichever page it is on.
        (r#"verifiedAt = null AND note = null AND NOT .lines[].sku:"a""#, "", None),
        // These match nothing, and only the last has known fields.
        ("expired = true", "", refusal),
        ("stauts = null AND verifiedAt = 2", "", refusal),
        ("note = null AND verifiedAt = 2", "", None),
        // A backfill, and migrations that run again.
        ("plan.name = null", "a&plan", None),
        (r#".["a,b"] = null"#, "a%2Cb", None),
        ("Source != null", "Source", None),
        (r#"verifiedAt = "1""#, "verifiedAt", None),
    ] {
        let mut query = keys(filter);
        let update = format!("any-order, handling=strict, changes={changes}");
        for prefer in
            [update.as_str(), "any-order, deletion"].into_iter().take(1 + usize::from(changes.is_empty()))
        {
            let call = http.post(PATH, &query).header("prefer", prefer);
            if let Some(advice) = advice {
                shows(call, ProblemType::BadParameter, advice).await?;
            } else {
                check_eq!(call.expect(200).await?.json()?["warnings"], Value::Null, "{filter}");
            }
        }
        query["strict"] = json!(false);
        http.post(PATH, &query).header("prefer", "any-order, deletion").expect(200).await?;
    }
    // A read may ask for a field that no document has yet.
    check_eq!(judged(http, PATH, &keys(r#"sorce = "ad""#), Right).await?, json!([]));

    http.create_collection("passes", &json!({"sortKey": true})).await?;
    let delete = |body: &Value| http.post("/v1/passes/a:query", body).header("prefer", "any-order, deletion");
    let mut expired =
        json!({"filter": r#"until = null OR until < "31/12/2024""#, "fields": [], "pageSize": 1});
    // An empty partition has no field, but nothing to lose either.
    delete(&expired).expect(200).await?;
    http.put("/v1/passes/a/1", &json!({})).expect(201).await?;
    http.put("/v1/passes/a/2", &json!({})).expect(201).await?;
    shows(delete(&expired), ProblemType::BadParameter, "no document was found with").await?;
    // Another partition shows that the name is right. Only the second page shows how times are written.
    http.put("/v1/passes/b/1", &json!({"until": null})).expect(201).await?;
    let page = delete(&expired).expect(200).await?.json()?;
    http.put("/v1/passes/a/2", &json!({"until": "2030-01-05T10:00:00Z"})).send().await?;
    shows(delete(&expired), ProblemType::BadParameter, "the year first").await?;
    expired["pageToken"] = page["nextPageToken"].clone();
    shows(delete(&expired), ProblemType::BadParameter, "the year first").await
}

/// Checks the number of documents that a deletion finds, or a part of its refusal.
async fn selects(http: &Http, path: &str, filter: &str, expected: Result<usize, &str>) -> Result<()> {
    let keys = json!({"filter": filter, "scan": true, "fields": []});
    let call = http.post(path, &keys).header("prefer", "any-order, deletion");
    match expected {
        Ok(count) => {
            let page = call.expect(200).await?.json()?;
            check_eq!(members(&page, "id").len(), count, "{filter}");
            Ok(())
        }
        Err(advice) => shows(call, ProblemType::BadParameter, advice).await,
    }
}

async fn mistyped_writes(http: &Http) -> Result<()> {
    http.create_collection("marks", &json!({"sortKey": true})).await?;
    let by_age = json!({"fields": [{"field": "age", "type": "number"}], "scope": "partition"});
    jepsen_tests::cluster::indexes::create(http, "marks", "byAge", &by_age).await?;
    for n in 1..=3 {
        let mark =
            json!({"n": n, "age": n, "ok": n == 1, "t": [0, n], "g": [n.to_string()], "l": [{"q": n}]});
        http.put(&format!("/v1/marks/7/{n}"), &mark).expect(201).await?;
    }
    selects(http, "/v1/marks:query", "id != 7", Err(r#"as "7""#)).await?;
    for (filter, expected) in [
        ("sort != 1", Err(r#"as "1""#)),
        ("sort NOT IN (1, 2)", Err(r#"as "1""#)),
        ("sort = 1", Err(r#"as "1""#)),
        ("sort > 1", Err("in quotes")),
        (r#"NOT t:"1""#, Err("as 1")),
        (r#"NOT t:"x""#, Err("is no string")),
        ("NOT g:1", Err(r#"as "1""#)),
        (r#"NOT .l[].q:"1""#, Err("as 1")),
        (r#".l[0].q != "1""#, Err("as 1")),
        (r#"n NOT IN (1, "2")"#, Err("as 2")),
        (r#"n NOT IN (1, "1", "2")"#, Err("as 2")),
        (r#"n != 1 AND n != "2""#, Err("as 2")),
        (r#"ok != false AND ok != "true""#, Err("as true")),
        (r#"age != 1 AND age != "2""#, Err("as 2")),
        (r#"age IN ("3", 30)"#, Err("as 3")),
        (r#"sort != "1""#, Ok(2)),
        (r#"sort NOT IN (1, "1")"#, Ok(2)),
        (r#"NOT t:1 AND NOT g:"2" AND NOT .l[].q:9"#, Ok(1)),
        (r#"NOT t:1 AND NOT t:"1""#, Ok(2)),
        ("t != 1 AND NOT t:1", Ok(2)),
        (r#"n != 3 AND n != "3""#, Ok(2)),
        (r#"age NOT IN (3, "3", "none")"#, Ok(2)),
        (r#"age IN (3, "3")"#, Ok(1)),
        (r#"age IN (3, "none")"#, Ok(1)),
    ] {
        selects(http, "/v1/marks/7:query", filter, expected).await?;
    }
    judged(http, "/v1/marks/7:query", &json!({"filter": "sort = 1"}), Refused(r#"as "1""#)).await?;
    // These items store their sort keys as numbers.
    for n in 1..=2 {
        http.put(&format!("/v1/marks/8/{n}"), &json!({"sort": n})).expect(201).await?;
    }
    selects(http, "/v1/marks/8:query", "sort != 1", Ok(1)).await
}

async fn mistyped(http: &Http) -> Result<()> {
    http.create_collection("pupils", &json!({"sortKey": true})).await?;
    let class = json!({"field": "classId", "to": "parcels"});
    let declared = http.put("/admin/v1/collections/pupils/references/class", &class).send().await?;
    ensure!(declared.status < 300, "{}", declared.json()?);
    let by_year = json!({"fields": [{"field": "year", "type": "number"}], "scope": "partition"});
    jepsen_tests::cluster::indexes::create(http, "pupils", "byYear", &by_year).await?;
    let pupil = json!({"age": 9, "tags": ["a"], "pets": [{"kind": "cat"}], "at": "2024-01-05T10:00:00Z", "classId": "0"});
    let odd =
        json!({"age": "9", "tags": "b", "pets": {"kind": "dog"}, "at": "2024-01-05", "class": {"name": "b"}});
    for (key, document) in [("all/1", &pupil), ("mixed/1", &pupil), ("mixed/2", &odd)] {
        http.put(&format!("/v1/pupils/{key}"), document).expect(201).await?;
    }
    for (filter, advice, is_proven) in [
        (r#"age > "98""#, "write 98 without quotes", false),
        (r#"age > 1 AND age < "30""#, "write 30 without quotes", false),
        (r#"tags = "a""#, "tags:VALUE", false),
        (r#"pets.kind = "cat""#, ".pets[].kind:VALUE", false),
        (r#"at = "2024-01-06""#, "the whole day", false),
        (r#"class.name = "a""#, "past the reference", false),
        (r#"year != "1""#, "write the value as 1", true),
        (r#"classId.name != "a""#, "past the reference", true),
    ] {
        let count = json!({"filter": filter, "select": {"n": {"count": true}}});
        // One odd document makes the filter right for its partition, and an empty partition shows no mistake.
        for partition in ["all", "mixed", "empty"] {
            let is_refused = is_proven || partition == "all";
            let verdict = if is_refused { Refused(advice) } else { Right };
            judged(http, &format!("/v1/pupils/{partition}:query"), &json!({"filter": filter}), verdict)
                .await?;
            judged(http, &format!("/v1/pupils/{partition}:aggregate"), &count, verdict).await?;
            for route in ["pupils", "pupils:count"] {
                let url =
                    format!("/v1/{route}?filter={}", segment(&format!("id = {partition:?} AND {filter}")));
                if is_refused {
                    shows(http.get(&url), ProblemType::BadParameter, advice).await?;
                } else {
                    http.get(&url).expect(200).await?;
                }
            }
        }
    }
    for field in ["classId.name", "class.name"] {
        let verdict = Refused("past the reference");
        judged(http, "/v1/pupils/all:query", &json!({"orderBy": field}), verdict).await?;
        judged(http, "/v1/pupils/all:aggregate", &json!({"groupBy": [field]}), verdict).await?;
    }
    Ok(())
}

async fn doubted_definitions(http: &Http) -> Result<()> {
    const PATH: &str = "/admin/v1/collections/logins";
    http.create_collection("logins", &json!({})).await?;
    load(http, "logins", [json!({"userName": "a", "deleted": false, "at": "2030-01-06T10:00:00Z"})]).await?;
    for (name, definition, advice) in [
        ("a", json!({"fields": [{"field": "user_name"}]}), Some("as in userName")),
        ("b", json!({"fields": [{"field": "userName"}], "where": "deleted = 0"}), Some("as false")),
        ("c", json!({"fields": [{"field": "nickname"}], "where": "leftAt = null"}), None),
    ] {
        let index = http.put(&format!("{PATH}/indexes/{name}"), &definition).expect(202).await?.json()?;
        ensure!(index["warnings"].to_string().contains(advice.unwrap_or("null")), "{index}");
    }
    let by_time = json!({"fields": [{"field": "at", "type": "timestamp"}]});
    jepsen_tests::cluster::indexes::create(http, "logins", "byTime", &by_time).await?;
    let late = json!({"rules": {"late": r#"at > "2030-01-05 12:00" OR deleted = 0"#}});
    let changed = http.patch(PATH, &late).expect(200).await?.json()?;
    check_eq!(changed["warnings"].as_array().map(Vec::len), Some(2), "{changed}");
    let rules = json!({"rules": {"kept": "Deleted != true", "named": "userName IS STRING"}});
    let changed = http.patch(PATH, &rules).expect(200).await?.json()?;
    check_eq!(changed["warnings"].as_array().map(Vec::len), Some(1), "{changed}");
    ensure!(changed["warnings"].to_string().contains("as in deleted"), "{changed}");
    let repeated = http.patch(PATH, &rules).expect(200).await?.json()?;
    ensure!(repeated.get("warnings").is_none(), "{repeated}");
    http.patch(PATH, &json!({"rules": null})).expect(200).await.map(drop)
}

async fn ids(http: &Http) -> Result<()> {
    indexed(http, "numbered", &json!({"fields": [{"field": "id", "type": "number"}]})).await?;
    load(http, "numbered", (0..3).map(|id| json!({"id": id}))).await?;
    for (filter, scan, expected) in [
        (r#"id NOT IN ("0", "1")"#, true, "2"),
        (r#"id IN ("0", 1)"#, false, "01"),
        (r#"id > 0 AND id != "1""#, false, "2"),
    ] {
        check_eq!(
            found(http, "numbered", &json!({"filter": filter, "scan": scan})).await?,
            expected,
            "{filter}"
        );
    }
    let quoted = json!({"filter": r#"id > 0 AND id < "10""#});
    shows(http.post("/v1/numbered:query", &quoted), ProblemType::BadParameter, "write 10 without quotes")
        .await?;
    check_eq!(read(http, "/v1/numbered:count?filter=id%3D%221%22", "count").await?, 1);
    for (condition, status) in [(r#"id != "1""#, 412), (r#"id = "1" AND id = 1"#, 200)] {
        http.post("/v1/numbered/1:update", &json!({"add": {"n": 1}, "if": condition})).expect(status).await?;
    }
    Ok(())
}

async fn queries(http: &Http) -> Result<()> {
    indexed(http, "baskets", &json!({"fields": [{"field": "code"}], "unique": true})).await?;
    let basket = json!({"code": "a", "items": [{"sku": "pen", "qty": 1}], "tags": ["x"], "price": 2, "by": [{"name": "a"}]});
    load(http, "baskets", [basket, json!({"code": "b", "tags[0]": 1, "price * 2": 4, "by": {"name": "b"}})])
        .await?;
    for (query, spelling) in [
        (json!({"filter": r#"NOT items[].sku:"pen""#, "scan": true}), ".items[].sku:VALUE"),
        (json!({"orderBy": "items[0].qty desc", "scan": true}), "as in .items[0].qty"),
    ] {
        shows(http.post("/v1/baskets:query", &query), ProblemType::BadParameter, spelling).await?;
    }
    for (query, verdict) in [
        (
            json!({"filter": r#"items.sku != "pen""#, "scan": true, "orderBy": "price"}),
            Warned(".items[].sku:VALUE"),
        ),
        (json!({"filter": r#"code = "a" AND items.0.qty = 1"#}), Refused("as in .items[0].qty")),
        (json!({"filter": r#"tags != "x""#, "scan": true}), Warned("tags:VALUE")),
        (json!({"filter": r#"_id = "0""#, "scan": true}), Warned("as in id")),
        (json!({"filter": r#""$.price" = 2"#, "scan": true}), Warned("as in price")),
    ] {
        judged(http, "/v1/baskets:query", &query, verdict).await?;
    }
    // One document has the literal name, and another an array.
    let mixed = json!({"filter": "tags[0] = 1", "scan": true});
    judged(http, "/v1/baskets:query", &mixed, Warned("as in .tags[0]")).await?;
    let unindexed = json!({"filter": "items[0].qty = 1"});
    shows(http.post("/v1/baskets:query", &unindexed), ProblemType::NoIndex, "as in .items[0].qty").await?;
    for aggregate in [json!({"select": {"t": {"sum": "qty * price"}}}), json!({"groupBy": ["round(price)"]})]
    {
        shows(http.post("/v1/baskets:aggregate", &aggregate), ProblemType::BadParameter, "no expressions")
            .await?;
    }
    // Another document has these names, or the dot says that they are meant.
    for (filter, expected) in [
        (r#"code = "a" AND by.name = null AND "price * 2" = null"#, "0"),
        (r#"code = "b" AND tags[0] = 1"#, "1"),
        (r#"code = "a" AND .["tags[0]"] = null AND .items.sku = null"#, "0"),
    ] {
        check_eq!(found(http, "baskets", &json!({"filter": filter})).await?, expected, "{filter}");
    }
    let projected = json!({"filter": r#"code = "a""#, "fields": ["items[0].qty"]});
    let page = http.post("/v1/baskets:query", &projected).expect(200).await?.json()?;
    check_eq!(members(&page, "document"), [json!({"items": [{"qty": 1}]})]);
    Ok(())
}

async fn writes(http: &Http) -> Result<()> {
    http.create_collection("trolleys", &json!({})).await?;
    load(http, "trolleys", [json!({"items": [{"qty": 1}], "own": [], "own[0]": 1})]).await?;
    for (action, body) in [
        ("add", json!({"add": {"items[0].qty": 1}})),
        ("update", json!({"add": {"a": 1}, "set": {"items[0].qty": 1}})),
        ("update", json!({"append": {"items[0].qty": [1]}})),
        ("update", json!({"set": {"items.0.qty": 1}})),
    ] {
        let call = http.post(&format!("/v1/trolleys/0:{action}"), &body);
        shows(call, ProblemType::InvalidMerge, "as in .items[0].qty").await?;
    }
    let guarded = json!({"add": {"a": 1}, "if": "items[0].qty != 1"});
    shows(http.post("/v1/trolleys/0:update", &guarded), ProblemType::BadRequest, "as in .items[0].qty")
        .await?;
    let literal = json!({"add": {"own[0]": 1, "new[0]": 1}, "if": "own[0] = 1"});
    let stored = http.post("/v1/trolleys/0:update", &literal).expect(200).await?.json()?;
    check_eq!(stored, json!({"id": "0", "items": [{"qty": 1}], "own": [], "own[0]": 2, "new[0]": 1}));
    Ok(())
}

async fn definitions(http: &Http) -> Result<()> {
    let mistaken = json!({"fields": [{"field": "emails[].address", "array": true}], "unique": true});
    let (user, spelling) = (json!({"emails": [{"address": "a"}]}), "write .emails[].address");
    indexed(http, "accounts", &mistaken).await?;
    shows(http.put("/v1/accounts/a", &user), ProblemType::IndexValue, spelling).await?;
    until(HEAL_LIMIT, "the condition", || async {
        let conditions = read(http, "/admin/v1/cluster", "conditions").await?.to_string();
        ensure!(conditions.contains("index accounts/main may have no effect"), "{conditions}");
        Ok(())
    })
    .await?;
    http.delete(&index_path("accounts")).expect(204).await?;
    http.put("/v1/accounts/a", &user).expect(201).await?;
    let again = "/admin/v1/collections/accounts/indexes/again";
    shows(http.put(again, &mistaken), ProblemType::BadRequest, spelling).await?;
    let created =
        http.put(again, &json!({"fields": [{"field": "emails.address"}]})).expect(202).await?.json()?;
    ensure!(created["warnings"].to_string().contains(spelling), "{created}");
    let rules = json!({"rules": {"real": r#"NOT emails[].address:"x""#}});
    http.patch("/admin/v1/collections/accounts", &rules).expect(200).await?;
    shows(http.put("/v1/accounts/b", &user), ProblemType::RuleViolation, spelling).await?;
    http.patch("/admin/v1/collections/accounts", &json!({"rules": null})).expect(200).await.map(drop)
}
