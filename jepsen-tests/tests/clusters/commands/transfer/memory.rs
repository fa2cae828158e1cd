//! The memory of an import does not grow with its input, in any format.

use std::io::{BufWriter, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;

/// Name, opening, row and closing. In a row, `#` stands for the id and `*` for padding; in the closing, `#` is the count.
const FORMATS: [[&str; 4]; 8] = [
    ["array", "[", r#"{"id":#,"v":"*"},"#, "]"],
    ["gzip", "[", r#"{"id":#,"v":"*"},"#, "]"],
    ["ndjson", "", "{\"id\":#,\"v\":\"*\"}\n", ""],
    ["pretty", "", "{\n \"id\": #,\n \"v\": \"*\"\n}\n", ""],
    ["csv", "id,v\n", "#,*\n", ""],
    ["utf16", "\u{feff}id\tv\r", "#\t*\r", ""],
    ["json-csv", "", "\"{\"\"id\"\":#,\"\"v\"\":\"\"*\"\"}\"\n", ""],
    [
        "full",
        "{\"boroughExport\":{\"version\":1,\"all\":false}}\n{\"collection\":{\"name\":\"c\",\"options\":{}}}\n",
        "{\"record\":{\"id\":\"#\",\"document\":{\"v\":\"*\"}}}\n",
        r#"{"end":{"collections":1,"documents":#}}"#,
    ],
];

fn peak_mib(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).context("no VmHWM")?;
    Ok(kib.parse::<u64>()? >> 10)
}

/// Pipes `rows` rows of `kib` KiB into an import. Returns its peak memory in MiB after a quarter and after all of them.
fn import(
    [name, opening, row, closing]: [&str; 4],
    rows: usize,
    kib: usize,
    flags: &[&str],
) -> Result<(u64, u64)> {
    let mut command = Command::new(jepsen_tests::cluster::binary::path()?);
    command
        .args(["import", "c", "-"])
        .args(flags)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let mut pipe: Box<dyn Write> = Box::new(BufWriter::new(child.stdin.take().context("no stdin")?));
    if name == "gzip" {
        // Uncompressed blocks, so that the pipe cannot hold much of the input.
        pipe = Box::new(GzEncoder::new(pipe, Compression::none()));
    }
    let encode = |text: &str| match name {
        "utf16" => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        _ => text.as_bytes().to_vec(),
    };
    let (before, after) = row.split_once('#').context("no id")?;
    let after = encode(&after.replace('*', &"x".repeat(kib << 10)));
    let mut feed = || {
        let mut early = 0;
        pipe.write_all(&encode(opening))?;
        for n in 0..rows {
            // Ids repeat to keep the cluster small.
            pipe.write_all(&encode(&format!("{before}{}", n % 5000)))?;
            pipe.write_all(&after)?;
            if n == rows / 4 {
                early = peak_mib(child.id())?;
            }
        }
        pipe.write_all(&encode(&closing.replace('#', &rows.to_string())))?;
        anyhow::Ok((early, peak_mib(child.id())?))
    };
    let peaks = feed();
    drop(pipe);
    let output = child.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success() && said.replace(',', "").contains(&format!("{rows} rows:")),
        "{name}: {said}"
    );
    println!("{name}: {peaks:?} MiB");
    peaks
}

#[test]
fn memory_does_not_grow_with_the_input() -> Result<()> {
    for format in FORMATS {
        let (early, late) = import(format, 32 << 10, 1, &["--dry-run", "--batch", "1"])?;
        ensure!(late < early + 12, "{format:?}: from {early} to {late} MiB over 24 MiB of input");
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: reads 1 GiB in every format"]
    async fn a_gigabyte_is_imported_in_bounded_memory() -> Result<()> {
        let cluster = crate::commands::transfer::single_node().await?;
        let http = cluster.http();
        for format @ [name, ..] in FORMATS {
            // Only reading depends on the format, so two of them are enough to cover sending.
            let flags: &[&str] = if matches!(name, "array" | "gzip") {
                &["--replace", "--router", http.base()]
            } else {
                &["--dry-run"]
            };
            let (_, peak) = import(format, 128 << 10, 8, flags)?;
            ensure!(peak < 400, "{name}: {peak} MiB");
        }
        Ok(())
    }
}
