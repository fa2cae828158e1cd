//! Exports and imports of collections that have references.

use anyhow::Result;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::borough;

const SCHEMA: &str = r#"[collections.notes]
sortKey = true
references.org = { field = "id", to = "orgs", onDelete = "cascade" }
references.up = { field = "up", to = "notes", onDelete = "restrict" }

[collections.orgs]
"#;

pub async fn any_order(http: &Http) -> Result<()> {
    for prefix in ["src-", "live-"] {
        borough(http, &format!("apply - --prefix {prefix}"), SCHEMA, 0).await?;
    }
    // Each note comes before the one that it refers to.
    let note = |n: u32, up: &str| format!("{{\"id\":\"o\",\"sort\":\"n{n}\",\"up\":{up}}}\n");
    let notes: String =
        (0..5).map(|n| note(n, &format!("\"n{}\"", n + 1))).chain([note(5, "null")]).collect();
    let import = "import src-notes - --sort sort";
    borough(http, import, &notes, 1).await?.says("6 rejected")?.says("Import the targets")?;
    borough(http, "import src-orgs -", "{\"id\":\"o\"}", 0).await?;
    borough(http, import, &(note(6, "\"gone\"") + &notes), 1)
        .await?
        .says("6 created, 0 replaced, 1 rejected")?;
    borough(http, "export src-notes", "", 0).await?.says("2 references")?;

    // The referring collection comes first, into a new schema and into one that is enforced.
    let notes = borough(http, "export src-notes --full", "", 0).await?.out;
    let both = notes.clone() + &borough(http, "export src-orgs --full", "", 0).await?.out;
    for prefix in ["new-", "live-"] {
        let export = both.replace("src-", prefix);
        borough(http, "import --all -", &export, 0).await?.says("7 created, 0 replaced, 0 rejected")?;
        borough(http, "import --all - --verify", &export, 0).await?.says("7 equal")?;
        check_eq!(borough(http, &format!("apply --dump --prefix {prefix}"), "", 0).await?.out, SCHEMA);
    }
    let alone = notes.replace("src-orgs", "lone-orgs").replace("src-notes", "lone-notes");
    borough(http, "import lone-notes -", &alone, 1).await?.says("import lone-orgs and repeat")?;
    borough(http, "import lone-orgs -", "{\"id\":\"o\"}", 0).await?;
    borough(http, "import lone-notes -", &alone, 0).await?.says("6 already present")?;

    borough(http, "import renamed-notes -", &notes, 1).await?.says("--no-enforce-references")?;
    borough(http, "import renamed-notes - --enforce-references", &notes, 0).await?;
    borough(http, "collection delete renamed-notes --yes", "", 0).await?;
    borough(http, "import copied-notes - --no-enforce-references", &notes, 0).await?;
    for (name, on_delete) in [("org", Value::Null), ("up", json!("restrict"))] {
        let path = format!("/admin/v1/collections/copied-notes/references/{name}");
        check_eq!(
            http.get(&path).expect(200).await?.json()?.get("onDelete").unwrap_or(&Value::Null),
            &on_delete
        );
    }

    let all = borough(http, "export --all", "", 0).await?.out;
    let place = |name: &str| all.find(&format!("{{\"name\":\"{name}\""));
    check_eq!(place("src-orgs").zip(place("src-notes")).map(|(target, source)| target < source), Some(true));
    Ok(())
}
