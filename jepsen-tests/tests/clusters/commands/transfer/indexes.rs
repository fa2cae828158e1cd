//! Imports into collections that have indexes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use super::{LIMIT, borough};

const WRITER: &str = "writer-token-for-tests";
const CONFIG: &str = r#"
[[auth.tokens]]
name = "writer"
sha256 = "3ec690a55090d1c514fd22864f0fd56dc7b81c9f02b0c00c5845220e369c5b5a"
rights = ["write"]
"#;

pub async fn types(http: &Http) -> Result<()> {
    borough(http, "import shops -", "id,zip,floor\n1,01234,B\n", 0).await?;
    borough(http, "index create shops byZip --field zip --field open:boolean --wait", "", 0).await?;
    let rows = "id,zip,open,floor\n2,10001,t,1\n3,94107,maybe,2\n";
    borough(http, "import shops -", rows, 1).await?.says("comes from an index")?;
    check_eq!(
        http.document("/v1/shops/2").await?,
        Some(json!({"id": 2, "zip": "10001", "open": true, "floor": "1"}))
    );
    borough(http, "import shops - --verify", rows, 1).await?.says("1 equal")?;

    // Too few documents have the field for a sample to show it.
    let row = |id: u32| format!("{id},{}\n", if [700, 800, 900].contains(&id) { "02134" } else { "" });
    let rows: String = (1..1000).map(row).collect();
    borough(http, "import sparse -", &format!("id,zip\n{rows}"), 0).await?;
    borough(http, "import sparse -", "id,zip,floor\n2000,10001,1\n", 0).await?;
    check_eq!(http.document("/v1/sparse/2000").await?, Some(json!({"id": 2000, "zip": "10001", "floor": 1})));
    http.put("/v1/sparse/2001", &json!({"zip": 5})).expect(201).await?;
    borough(http, "import sparse -", "id,zip\n2002,10001\n", 1).await?.says("--columns zip:text")?;
    Ok(())
}

/// Random rows compete for few values in two indexes, with and without repeated keys.
pub async fn input_order(http: &Http) -> Result<()> {
    http.create_collection("desks", &json!({})).await?;
    borough(http, "index create desks bySeat --field seat:number --unique --wait", "", 0).await?;
    borough(http, "index create desks byName --field name --ignore-case --unique --wait", "", 0).await?;
    let seed = rand::random();
    let (mut random, mut model) = (StdRng::seed_from_u64(seed), BTreeMap::<u32, (u32, String)>::new());
    for repeats in [false, false, true] {
        let (mut text, mut rejected) = ("id,seat,name\n".to_owned(), 0);
        for row in 0..60 {
            let id = if repeats { random.random_range(0..60) } else { row };
            let (seat, name) = (random.random_range(0..60), format!("n{}", random.random_range(0..90)));
            let name = if random.random() { name.to_uppercase() } else { name };
            text.push_str(&format!("{id},{seat},{name}\n"));
            if model
                .iter()
                .any(|(&other, held)| other != id && (held.0 == seat || held.1.eq_ignore_ascii_case(&name)))
            {
                rejected += 1;
            } else {
                model.insert(id, (seat, name));
            }
        }
        let import =
            borough(http, "import desks - --replace --batch 5", &text, i32::from(rejected > 0)).await;
        import
            .and_then(|printed| printed.says(&format!(", {rejected} rejected")))
            .with_context(|| format!("seed {seed}"))?;
        let expected =
            model.iter().map(|(id, (seat, name))| json!({"id": id, "seat": seat, "name": name}).to_string());
        let stored = borough(http, "export desks", "", 0).await?.out;
        check_eq!(
            stored.lines().map(str::to_owned).collect::<BTreeSet<_>>(),
            expected.collect::<BTreeSet<_>>(),
            "seed {seed}"
        );
    }
    Ok(())
}

pub async fn without_admin(cluster: &Cluster) -> Result<()> {
    let config = cluster.dir().join("router-writer.toml");
    std::fs::write(&config, CONFIG)?;
    let args = ["--config", config.to_str().context("path")?];
    let router = cluster.start_router("router-writer", &args).await?;
    until(LIMIT, "the router to be ready", || async { router.http.get("/readyz").expect(200).await }).await?;
    let http = &cluster.http();
    let seats =
        |shift: u32| (0..20).fold("id,seat\n".to_owned(), |text, n| format!("{text}{n},s{}\n", n + shift));
    borough(http, "import seats -", &seats(1), 0).await?;
    borough(http, "index create seats bySeat --field seat --unique --wait", "", 0).await?;

    borough(&router.http, &format!("import seats - --token {WRITER}"), &seats(0), 1)
        .await?
        .says("`read` right")?;
    // Each row takes the seat that the row before it frees.
    let import = format!("import seats - --replace --token {WRITER}");
    borough(&router.http, &import, &seats(0), 0).await?.says("20 replaced")?;
    borough(http, "import seats - --verify", &seats(0), 0).await?;
    borough(&router.http, &import, "id,seat\na,s0\nb,free\n", 1).await?.says("1 created")?;
    borough(&router.http, &import, "id,seat\nc,7\n", 1).await?.says("--columns")?;
    let rivals = (0..10).fold("id,seat\n".to_owned(), |text, n| format!("{text}r{n},last\n"));
    borough(&router.http, &format!("{import} --batch 1 --concurrency 1"), &rivals, 1).await?;
    http.get("/v1/seats/r0").expect(200).await?;
    Ok(())
}
