//! Indexes on the command line, and in exports and imports.

use anyhow::Result;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::Value;

use crate::commands::transfer::borough;

pub async fn round_trip(http: &Http) -> Result<()> {
    borough(http, "import parts -", "id,sku,price\n1,a,30\n2,b,10\n3,c,20\n", 0).await?;
    borough(http, "list parts --filter price>10", "", 1).await?.says("borough index create")?;
    borough(http, "query parts --filter price>10", "", 1).await?.says("add --scan")?;
    borough(http, "list parts --filter sku!=null", "", 1).await?.says("`borough query COLLECTION")?;
    borough(http, "index create parts bad --field price:date", "", 2).await?.says("unknown type")?;
    borough(http, "index create parts bad --field sku,price", "", 2).await?.says("repeat --field")?;
    borough(http, "index create parts bySku --field sku --unique --ignore-case", "", 0).await?;
    let created = borough(http, "index create parts byPrice --field price:number --wait", "", 0).await?.out;
    check_eq!(serde_json::from_str::<Value>(&created)?["state"], "ready");
    let listed = borough(http, "list parts --filter price>10 --order-by price --limit 1", "", 0).await?.out;
    check_eq!(listed, "{\"id\":3,\"sku\":\"c\",\"price\":20}\n");

    let quiet = borough(http, "query parts --scan --filter Price=10", "", 0).await?;
    check_eq!(quiet.out, "");
    quiet.says("warning: \"Price\"")?;
    borough(http, "aggregate parts --group-by $sku", "", 0).await?.says("as in sku")?;

    let backup = borough(http, "export parts --full", "", 0).await?.out;
    borough(http, "import spares -", &backup, 0).await?;
    check_eq!(borough(http, "index list spares", "", 0).await?.out.matches("ready").count(), 2);
    check_eq!(borough(http, "export spares --full", "", 0).await?.out, backup.replace("parts", "spares"));
    check_eq!(borough(http, "count spares --filter price>10", "", 0).await?.out, "2\n");
    borough(http, "import spares -", "id,sku\n4,A\n", 1).await?.says("must be unique")?;
    borough(http, "import spares - --verify", &backup, 0).await?;
    borough(http, "index delete spares bySku", "", 0)
        .await?
        .says("no longer keeps values in spares unique")?;
    borough(http, "index delete spares bySku", "", 1).await?.says("has no index")?;
    borough(http, "import spares - --verify", &backup, 1).await?.says("has no index")?;
    borough(http, "index create spares bySku --field other", "", 0).await?;
    http.delete("/v1/spares/1").expect(204).await?;
    borough(http, "import spares -", &backup, 1).await?.says("another definition")?;
    http.get("/v1/spares/1").expect(404).await?;
    Ok(())
}

pub async fn check(http: &Http) -> Result<()> {
    let report = borough(http, "cluster check --indexes --wait-seconds 60", "", 0).await?.out;
    check_eq!(report.matches("consistent").count(), 4, "{report}");
    Ok(())
}
