//! Fills the collection `users` with `borough import`.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use borough_benches::options::Options;
use borough_launch::local_cluster::LocalCluster;
use tokio::time::Instant;

use crate::Usage;

/// Imports the documents of `load`, and prints the rate.
pub async fn run(cluster: &LocalCluster, binary: &Path, load: &Options) -> Result<()> {
    let count = load.keys;
    let path = cluster.data_dir().join("documents.ndjson");
    let mut file = BufWriter::new(File::create(&path).context("make the file to import")?);
    for number in 0..count {
        let head = format!(r#"{{"id":"load-{number}","n":{number},"text":""#);
        let rest = load.value_bytes.saturating_sub(head.len() + 2);
        // Hardly two are alike, so nothing is won by compressing them.
        let mut text = String::with_capacity(rest);
        let mut state = number;
        while text.len() < rest {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            text.push_str(&format!("{:016x}", state ^ (state >> 29)));
        }
        text.truncate(rest);
        let line = format!("{head}{text}\"}}\n");
        file.write_all(line.as_bytes())?;
    }
    file.into_inner().context("write the file to import")?;
    let before = Usage::of(cluster)?;
    let begin = Instant::now();
    let status = tokio::process::Command::new(binary)
        .args(["import", "users"])
        .arg(&path)
        .args(["--id", "id", "--router", &cluster.router_url()])
        .stdout(std::process::Stdio::null())
        .status();
    ensure!(status.await.context("run borough import")?.success(), "the import failed");
    let seconds = begin.elapsed().as_secs_f64();
    let spent = Usage::of(cluster)?.since(&before);
    println!(
        "import: {count} documents of {} bytes in {seconds:.1} s, {:.0}/s; {:.1} µs of processor time in all servers for each",
        load.value_bytes,
        count as f64 / seconds,
        (spent.nodes() + spent.router()) * 1e6 / count as f64,
    );
    std::fs::remove_file(&path).context("remove the file that was imported")
}
