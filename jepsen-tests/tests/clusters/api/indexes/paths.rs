//! Ids find their documents, and a path is read as it was meant or explained with the right spelling.

use anyhow::{Result, ensure};
use borough_proto::error::ProblemType;
use borough_proto::problem::ProblemKind;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{index_path, indexed, load, members, read};

pub async fn run(http: &Http) -> Result<()> {
    let mut cases = Cases::new();
    cases.run("a reported id finds its document", ids(http)).await;
    cases.run("misread paths in queries", queries(http)).await;
    cases.run("first-day mistakes get a warning", first_day(http)).await;
    cases.run("a mistake widens no write by filter", guarded_writes(http)).await;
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

async fn shows(call: Call<'_>, kind: impl Into<ProblemKind> + Copy, spelling: &str) -> Result<()> {
    let detail = call.refused(kind).await?.detail;
    ensure!(detail.contains(spelling), "{spelling} is not in: {detail}");
    Ok(())
}

/// Posts a request that gets a warning with this `advice`, and a refusal if it is strict. Returns the items.
pub async fn warns(http: &Http, path: &str, body: &Value, advice: Option<&str>) -> Result<Value> {
    let mut reply = http.post(path, body).expect(200).await?.json()?;
    let mut strict = body.clone();
    strict["strict"] = json!(true);
    if let Some(advice) = advice {
        ensure!(reply["warnings"][0].as_str().is_some_and(|text| text.contains(advice)), "{body}: {reply}");
        shows(http.post(path, &strict), ProblemType::BadParameter, advice).await?;
    } else {
        ensure!(reply.get("warnings").is_none(), "{body}: {reply}");
        http.post(path, &strict).expect(200).await?;
    }
    Ok(reply["items"].take())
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
    for (filter, matches, advice) in [
        (r#"Status = "new""#, 0, Some("as in status")),
        ("Addr.City = null", 1, Some("as in addr.city")),
        (r#"o.status = "new""#, 0, Some("as in status")),
        (r#"addr/city = "Rome""#, 0, Some("as in addr.city")),
        (r#"addr = "Rome""#, 0, Some("addr.city = VALUE")),
        (r#"at = "2024-01-05""#, 0, Some(whole_day)),
        (r#"at < "2024-01-05 11:00""#, 0, Some(r#"write TIMESTAMP "2024-01-05 11:00""#)),
        (r#"at > "01/05/2024""#, 1, Some("the year first")),
        (r#"at > "20240101""#, 0, Some("as text")),
        ("created_at = 1", 0, Some("as in createdAt")),
        ("userId = 7", 0, Some("as in user_id")),
        ("GRÖSSE = 1", 0, Some("as in größe")),
        (r#"parcels.status = "new""#, 0, Some("as in status")),
        (r#"data.status = "new""#, 0, Some("as in status")),
        ("total-cost > 0", 0, Some("no expressions")),
        (r#"id = "0" AND total = "2""#, 0, Some("write the value as 2")),
        (r#""due date" = "2024-01-05""#, 0, Some(r#"write .["due date"] >= TIMESTAMP"#)),
        ("dueDate = 1", 0, Some(r#"as in .["due date"]"#)),
        (r#""my tags" = "a""#, 0, Some(r#"write .["my tags"]:VALUE"#)),
        (r#".["due date"] >= TIMESTAMP "2024-01-05" AND .["my tags"]:"a""#, 1, None),
        (whole_day, 1, None),
        (r#"day = "2024-01-05" AND at >= "2024-01-05" AND at < "2024-01-05T11:00:00Z""#, 1, None),
        ("deletedAt = null AND sender.status = null AND .Status = null", 1, None),
        (r#"addr = "Rome" OR addr.city = "Rome""#, 1, None),
    ] {
        let items =
            warns(http, "/v1/parcels:query", &json!({"filter": filter, "scan": true}), advice).await?;
        check_eq!(items.as_array().map(Vec::len), Some(matches), "{filter}");
    }
    let unindexed = json!({"filter": r#"Sent = "x""#});
    shows(http.post("/v1/parcels:query", &unindexed), ProblemKind::NO_INDEX, "sent in place of Sent").await?;
    // The index finds nothing, so the query itself reads no document.
    warns(http, "/v1/parcels:query", &json!({"filter": r#"sent = "2024-01-05""#}), Some("the whole day"))
        .await?;
    warns(http, "/v1/parcels:query", &json!({"orderBy": "At", "scan": true}), Some("as in at")).await?;
    let groups =
        warns(http, "/v1/parcels:aggregate", &json!({"groupBy": ["$status"]}), Some("as in status")).await?;
    check_eq!(groups[0]["group"], json!({"$status": null}));
    let counted =
        http.get("/v1/parcels:count?filter=id%3D%220%22%20AND%20Status%3D1").expect(200).await?.json()?;
    ensure!(counted["count"] == 0 && counted["warnings"].to_string().contains("as in status"), "{counted}");

    warns(
        http,
        "/v1/parcels:query",
        &json!({"orderBy": "created_at", "scan": true}),
        Some("as in createdAt"),
    )
    .await?;
    for (field, advice) in [("price", Some("store numbers")), ("total", None), ("status", None)] {
        warns(http, "/v1/parcels:aggregate", &json!({"select": {"top": {"max": field}}}), advice).await?;
    }
    for route in ["/v1/parcels", "/v1/parcels:count"] {
        for (filter, is_doubtful) in [
            ("sent%3D%222024-01-05%22", true),
            ("sent%20IN%20(%222024-01-05%22)", true),
            ("sent%3E%222024-01-05%22", false),
        ] {
            let reply = http.get(&format!("{route}?filter={filter}")).expect(200).await?.json()?;
            check_eq!(
                reply["warnings"].to_string().contains("the whole day"),
                is_doubtful,
                "{route} {filter}"
            );
        }
    }
    for (filter, is_refused) in [
        (r#"at < "2024/02/01""#, true),
        (r#"ci.status = null AND at < "Feb 1, 2024""#, true),
        (r#""total * cost" != 2"#, true),
        ("ci.status = null", true),
        ("Status = null", true),
        ("total-cost = null", true),
        (r#""total * cost" = null"#, true),
        (r#"_id NOT IN ("1")"#, true),
        (r#"NOT items.sku:"x""#, true),
        (r#"items.sku != "x""#, true),
        ("items.sku = null", true),
        (r#""my tags" != "a""#, true),
        (r#"user_id != "7""#, true),
        (r#"active != "true""#, true),
        (r#"a != true AND b != true AND c != true AND d != true AND user_id != "7""#, true),
        (r#"Status != "paid""#, true),
        (r#"ci.status != "ok" AND userId != 7"#, true),
        ("total-cost != 0", true),
        (r#"data.status != "ok""#, true),
        (r#"NOT total >= TIMESTAMP "2020-01-01""#, true),
        (r#"at != "2024-01-05""#, true),
        (r#"status NOT LIKE "n*""#, true),
        ("Status = null AND total = 9", false),
        (r#"created_at < "2024-02-01" OR total = 2"#, false),
    ] {
        let mut keys = json!({"filter": filter, "scan": true, "fields": []});
        if is_refused {
            shows(deletion(http, &keys), ProblemType::BadParameter, "strict: false").await?;
            keys["strict"] = json!(false);
        }
        let reply = deletion(http, &keys).expect(200).await?.json()?;
        ensure!(reply.get("warnings").is_some(), "{filter}: {reply}");
    }
    // No document has the number 3, so nothing shows that it was meant.
    deletion(http, &json!({"filter": r#"total != "3""#, "scan": true, "fields": []})).expect(200).await?;

    // Advice comes only from the documents that the request may read.
    http.create_collection("depots", &json!({"sortKey": true})).await?;
    http.put("/v1/depots/own/1", &json!({"n": 1})).expect(201).await?;
    http.put("/v1/depots/other/1", &json!({"status": "new", "at": at})).expect(201).await?;
    let prying = json!({"filter": r#"Status = "new" OR at = "2024-01-05""#});
    warns(http, "/v1/depots/own:query", &prying, None).await?;
    warns(http, "/v1/depots/other:query", &prying, Some("as in status")).await?;
    Ok(())
}

async fn guarded_writes(http: &Http) -> Result<()> {
    const PATH: &str = "/v1/signups:query";
    http.create_collection("signups", &json!({})).await?;
    let signup = |n: usize| if n == 0 { json!({"verifiedAt": 1, "note": null}) } else { json!({}) };
    load(http, "signups", (0..100).map(signup)).await?;
    let keys = |filter: &str| json!({"filter": filter, "scan": true, "fields": [], "pageSize": 30});

    // Only one document shows the mistake, whichever page it is on.
    let mut query = keys("verified_at = null");
    loop {
        let answer = http.post(PATH, &query).header("prefer", "any-order, deletion").send().await?;
        let page = answer.json()?;
        if answer.status == 400 {
            ensure!(page["detail"].to_string().contains("as in verifiedAt"), "{page}");
            break;
        }
        ensure!(page["nextPageToken"].is_string() && !members(&page, "id").contains(&json!("0")), "{page}");
        query["pageToken"] = page["nextPageToken"].clone();
    }

    // The first page shows neither mistake.
    http.create_collection("passes", &json!({"sortKey": true})).await?;
    http.put("/v1/passes/a/1", &json!({})).expect(201).await?;
    http.put("/v1/passes/a/2", &json!({})).expect(201).await?;
    let mut first =
        json!({"filter": r#"paid_at = null AND NOT until > "31/12/2040""#, "fields": [], "pageSize": 1});
    let page =
        http.post("/v1/passes/a:query", &first).header("prefer", "any-order").expect(200).await?.json()?;
    http.put("/v1/passes/a/2", &json!({"paidAt": 1, "until": "2030-01-05T10:00:00Z"})).send().await?;
    let mut second = first.clone();
    second["pageToken"] = page["nextPageToken"].clone();
    let page =
        http.post("/v1/passes/a:query", &second).header("prefer", "any-order").expect(200).await?.json()?;
    check_eq!(page["warnings"].as_array().map(Vec::len), Some(2), "{page}");
    first["filter"] = json!(r#"until = null OR until < "31/12/2024""#);
    let refused = http.post("/v1/passes/a:query", &first).header("prefer", "any-order, deletion");
    shows(refused, ProblemType::BadParameter, "the year first").await?;

    for (filter, is_refused) in [
        (r#"stauts != "paid""#, true),
        (".stauts = null", true),
        ("verifiedAt = null AND note = null", false),
        (r#"stauts = "paid" OR verifiedAt = 1"#, false),
        ("stauts = null AND verifiedAt = 2", false),
    ] {
        let mut query = keys(filter);
        let strict = http.post(PATH, &query).header("prefer", "any-order, handling=strict");
        if is_refused {
            shows(strict, ProblemType::BadParameter, "no document was found with").await?;
        } else {
            strict.expect(200).await?;
        }
        http.post(PATH, &query).header("prefer", "any-order, deletion").expect(200).await?;
        // A read may ask for a field that no document has yet.
        query["strict"] = json!(true);
        http.post(PATH, &query).expect(200).await?;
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
        (r#"id > 0 AND id < "10""#, false, "12"),
    ] {
        check_eq!(
            found(http, "numbered", &json!({"filter": filter, "scan": scan})).await?,
            expected,
            "{filter}"
        );
    }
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
    for (query, spelling) in [
        (json!({"filter": r#"items.sku != "pen""#, "scan": true, "orderBy": "price"}), ".items[].sku:VALUE"),
        (json!({"filter": r#"code = "a" AND items.0.qty = 1"#}), "as in .items[0].qty"),
        (json!({"filter": r#"tags != "x""#, "scan": true}), "tags:VALUE"),
        (json!({"filter": r#"_id = "0""#, "scan": true}), "as in id"),
        (json!({"filter": r#""$.price" = 2"#, "scan": true}), "as in price"),
    ] {
        warns(http, "/v1/baskets:query", &query, Some(spelling)).await?;
    }
    // One document has the literal name, and another an array.
    let mixed = json!({"filter": "tags[0] = 1", "scan": true});
    warns(http, "/v1/baskets:query", &mixed, Some("as in .tags[0]")).await?;
    let unindexed = json!({"filter": "items[0].qty = 1"});
    shows(http.post("/v1/baskets:query", &unindexed), ProblemKind::NO_INDEX, "as in .items[0].qty").await?;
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
    shows(http.put("/v1/accounts/a", &user), ProblemKind::INDEX_VALUE, spelling).await?;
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
    shows(http.put("/v1/accounts/b", &user), ProblemKind::RULE_VIOLATION, spelling).await?;
    http.patch("/admin/v1/collections/accounts", &json!({"rules": null})).expect(200).await.map(drop)
}
