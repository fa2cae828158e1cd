//! Imports that meet stored documents or a configured collection.

use anyhow::Result;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::json;

use super::{borough, expires};

pub async fn documents(http: &Http) -> Result<()> {
    http.create_collection("buyers", &json!({"defaultTtl": "3600s"})).await?;
    http.put("/v1/buyers/1", &json!({"name": "Ada"})).expect(201).await?;
    let rows = "id,name\n1,Eve\n2,Bo\n2,Bo\n2,Al\n";
    borough(http, "import buyers -", rows, 1)
        .await?
        .says("1 created, 0 replaced, 2 rejected, 1 already present")?
        .says("--replace")?;
    borough(http, "import buyers -", "id,name\n1,Ada\n2,Bo\n", 0).await?.says("2 already present")?;
    borough(http, "import buyers - --replace", rows, 0).await?;
    borough(http, "import buyers - --verify", "id,name\n1,Eve\n2,Al\n", 0).await?;

    // A write that was cut off can leave a document that expires a moment too late.
    let record =
        json!({"id": "3", "expires": "2100-01-01T00:00:00.002Z", "document": {"at": 4_102_444_800_u64}});
    let restore = json!({"writes": [{"restore": {"record": record}}]});
    http.post("/v1/buyers:batchWrite", &restore).expect(200).await?;
    let export = borough(http, "export buyers --full --partition 3", "", 0).await?.out;
    let later = export.replace("2100-01-01", "2101-01-01");
    borough(http, "import buyers -", &later, 1).await?.says("different expiry time")?;
    borough(http, "import buyers -", &export.replace(".002Z", ".001Z"), 0).await?;
    check_eq!(expires(http, "/v1/buyers/3").await?.as_deref(), Some("2100-01-01T00:00:00.001Z"));
    Ok(())
}

pub async fn options(http: &Http) -> Result<()> {
    let describe =
        async |name: &str| http.get(&format!("/admin/v1/collections/{name}")).expect(200).await?.json();
    http.create_collection("trial", &json!({"sortKey": true})).await?;
    http.put("/v1/trial/t/1", &json!({"text": "older than the rule"})).expect(201).await?;
    let limits = json!({"maxPartitionBytes": 10, "rules": {"named": "name IS STRING"}, "changes": {"images": "after"}});
    http.patch("/admin/v1/collections/trial", &limits).expect(200).await?;
    let export = borough(http, "export trial --full", "", 0).await?.out;

    http.create_collection("paying", &json!({"sortKey": true})).await?;
    let before = describe("paying").await?;
    let refused = borough(http, "import paying -", &export, 1).await?;
    refused.says("maxPartitionBytes")?.says("rules.named")?.says("changes")?.says("--keep-options")?;
    http.get("/v1/paying/t/1").expect(404).await?;
    for flag in ["--keep-options", "--if-absent"] {
        borough(http, &format!("import paying - {flag}"), &export, 0).await?;
        check_eq!(describe("paying").await?, before, "{flag}");
    }
    borough(http, "import paying - --keep-options=false", &export, 0).await?;
    borough(http, "import paying - --verify", &export, 0).await?;

    let cut: String = export.split_inclusive('\n').take(3).collect();
    borough(http, "import resumed -", &cut, 1).await?.says("1 created")?;
    for _ in 0..2 {
        borough(http, "import resumed -", &export, 0).await?.says("1 already present")?;
        check_eq!(
            borough(http, "export resumed --full", "", 0).await?.out,
            export.replace("trial", "resumed")
        );
    }
    Ok(())
}
