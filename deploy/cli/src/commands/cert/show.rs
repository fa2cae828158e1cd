//! `borough cert show`: describes certificates and runs the checks of a starting server on them.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use borough_launch::ca::read_certificates;
use borough_net::tls::{Certificate, Credentials, Role, verify};
use borough_proto::cluster::token::now_ms;
use borough_proto::rest::http_api::format_time;

use crate::exit::print;

pub fn run(files: &[PathBuf]) -> Result<()> {
    let mut failed = 0;
    for path in files {
        print(&format!("{}\n", path.display()))?;
        let chain = read_certificates(path);
        chain.iter().flatten().try_for_each(|certificate| print(&describe(certificate)))?;
        if let Err(problem) = chain.and_then(|chain| check(path, &chain)) {
            failed += 1;
            print(&format!("  problem: {problem}\n"))?;
        }
    }
    ensure!(failed == 0, "found a problem in {failed} of {} files", files.len());
    Ok(())
}

fn describe(certificate: &Certificate) -> String {
    let or_none = |text: String| if text.is_empty() { "none".to_owned() } else { text };
    format!(
        "  subject: {}\n  role:    {}\n  names:   {}\n  issuer:  {}\n  expires: {} ({} days left)\n",
        certificate.subject,
        or_none(certificate.roles().into_iter().map(Role::name).collect::<Vec<_>>().join(", ")),
        or_none(certificate.names.join(", ")),
        certificate.issuer,
        format_time(certificate.not_after_ms),
        certificate.not_after_ms.saturating_sub(now_ms()) / 86_400_000,
    )
}

fn check(path: &Path, chain: &[Certificate]) -> Result<()> {
    chain.iter().try_for_each(Certificate::check_dates).map_err(anyhow::Error::msg)?;
    // A CA has no names, and its file may list several.
    let Some(leaf) = chain.first().filter(|leaf| !leaf.names.is_empty()) else { return Ok(()) };
    let (key, ca) = (path.with_extension("key"), path.with_file_name("ca.crt"));
    if File::open(&key).is_ok() {
        Credentials::rest(path, &key)?;
    }
    for role in leaf.roles().into_iter().filter(|_| ca.exists()) {
        verify(chain, &read_certificates(&ca)?, role).map_err(anyhow::Error::msg)?;
    }
    Ok(())
}
