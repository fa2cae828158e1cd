//! Restores leave out what was erased after their point.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use jepsen_tests::http::Http;
use serde_json::json;

use super::Shell;
use super::moments::moment;

const LEFT_OUT: &str = "left out 1 document that was erased";

pub async fn run(source: &Cluster, target: &Cluster) -> Result<()> {
    let (shell, http) = (&Shell::new(source, "erased"), &source.http());
    for line in [
        "collection create patients",
        "collection create charts",
        "collection create invoices",
        "subscription create reminders --collection patients",
        "put patients 42 {}",
        "put patients 43 {}",
        "put charts 42 {}",
        "put invoices 42 {}",
    ] {
        shell.ok(line).await?;
    }
    let reference = json!({"field": "id", "to": "patients", "onDelete": "cascade"});
    http.put("/admin/v1/collections/charts/references/patient", &reference).expect(202).await?;
    super::references::shows(http, "/admin/v1/collections/charts/references/patient", r#""enforced""#)
        .await?;
    diagnose(http).await?;
    shell.ok("backup run --to @").await?;
    let before = moment().await?;
    // The erasure goes by the collection's name, although this changes its id.
    shell.ok("restore --from @ --cut 1 --collection patients --replace").await?;
    shell.ok("delete-all 42 --collection patients --erase").await?;

    // First only the cluster has its record, and then a backup.
    for point in ["--cut 1".to_owned(), format!("--at {before}")] {
        let line = format!("restore --from @ {point} --collection patients --replace");
        let printed = shell.says(&line, LEFT_OUT).await?;
        ensure!(!printed.contains("cannot all be searched"), "{printed}");
        lacks_the_patient(http).await?;
    }
    ensure!(!diagnose(http).await?.contains("asthma"), "the stored response has the document");
    shell.says("restore --from @ --cut 1 --collection patients --as former-patients", LEFT_OUT).await?;
    check_eq!(http.document("/v1/former-patients/42").await?, None);
    shell.ok("restore --from @ --cut 1 --collection invoices --replace").await?;
    shell.ok("get invoices 42").await?;
    shell.says("restore --from @ --cut 1 --collection charts --replace", "orphans (1): 42").await?;
    shell.ok("collection delete charts").await?;

    let other = Shell::new(target, &shell.backup);
    let printed = other.says("restore --from @ --cut 1 --collection patients", LEFT_OUT).await?;
    ensure!(printed.contains("to now cannot all be searched"), "{printed}");
    lacks_the_patient(&target.http()).await?;
    ensure!(!diagnose(&target.http()).await?.contains("asthma"), "the restored response has the document");
    other.ok("restore --from @ --cut 1 --collection patients --replace --even-if-erased").await?;
    other.says("get patients 42", "asthma").await?;

    // These backups end before the erasure, whose record the cluster keeps for other reasons.
    let single = Shell::new(source, "erased-once");
    single.ok("backup run --to @ --one-off").await?;
    shell.ok("delete-all 43 --all-collections --erase").await?;
    single.says("restore --from @ --collection patients --replace", LEFT_OUT).await?;
    Ok(())
}

/// Returns the response to a patch under an idempotency key.
async fn diagnose(http: &Http) -> Result<String> {
    let answer =
        http.patch("/v1/patients/42", &json!({"has": "asthma"})).key("diagnosis").expect(200).await?;
    Ok(String::from_utf8_lossy(&answer.body).into_owned())
}

async fn lacks_the_patient(http: &Http) -> Result<()> {
    check_eq!(http.document("/v1/patients/42").await?, None);
    http.get("/v1/patients/43").expect(200).await?;
    let pull = json!({"subscription": "reminders", "max": 10, "wait": "5s"});
    let events = http.post("/v1/patients:pull", &pull).expect(200).await?.json()?.to_string();
    ensure!(events.contains(r#""43""#) && !events.contains(r#""42""#), "{events}");
    Ok(())
}
