//! The first machine's files for others: `admin.env` for an operator's shell, and the folder `backup` for workers.
//!
//! They follow the address, the members and the directory's path. The operator may take them away, and they do not come back.
//! A line of `admin.env` that the operator has changed or deleted stays so.

use std::path::Path;

use anyhow::{Context as _, Result};
use borough_launch::ca;
use borough_launch::shell::quoted;
use borough_net::tls::Role;
use borough_proto::cluster::token;
use borough_proto::text::secret::Secret;
use borough_transfer::cli::ALL_ROUTERS;
use data_encoding::HEXLOWER;

use super::certs::is_at;
use super::directory::{Directory, create_private, update as update_file};
use crate::text;

const HEADER: &str = "# Load it with `. admin.env`. `borough serve` keeps the URLs and the paths current, unless you change them.\n";
const TOKEN: &str = "export BOROUGH_TOKEN=";
/// Begins the comment with the digests of the lines that the last start chose. Other lines are the operator's.
const CHOSEN: &str = "# chosen-by-serve=";
/// The same for the list of routers, which also changes between starts.
const ROUTERS_CHOSEN: &str = "# routers-chosen-by-serve=";

fn name(line: &str) -> Option<&str> {
    line.split_once('=').map(|(name, _)| name.trim())
}

/// `text` with each of `lines` in place of the line that sets the same variable, or else at the end.
fn with_lines(text: &str, lines: &[String]) -> String {
    let mut all: Vec<&str> = text.lines().collect();
    for line in lines {
        match all.iter_mut().find(|old| name(old) == name(line)) {
            Some(old) => *old = line,
            None => all.push(line),
        }
    }
    all.join("\n") + "\n"
}

/// As [`with_lines`], but keeps what the operator has changed or deleted. A file without the comment `mark` takes all `lines`.
fn with_choices(text: &str, mark: &str, lines: &[String]) -> String {
    let digest = |line: &str| format!("{:.8}", HEXLOWER.encode(&token::digest(line)));
    let mut kept = lines.to_vec();
    if let Some(chosen) = text.lines().find_map(|line| line.strip_prefix(mark)) {
        kept.retain(|line| {
            let old = text.lines().find(|old| name(old) == name(line));
            old.is_some_and(|old| chosen.contains(digest(old).as_str()))
        });
    }
    let digests: Vec<String> = lines.iter().map(|line| digest(line)).collect();
    kept.push(format!("{mark}{}", digests.join(",")));
    with_lines(text, &kept)
}

/// The `text` of `admin.env` with the routers of all members.
fn with_routers(text: &str, dir: &Directory) -> Result<String> {
    let routers = dir.certs().recorded()?.routers().join(",");
    Ok(with_choices(text, ROUTERS_CHOSEN, &[format!("export {ALL_ROUTERS}={}", quoted(&routers))]))
}

/// Brings the routers in `admin.env` up to date, if that file exists.
pub(super) fn update_routers(dir: &Directory) -> Result<()> {
    let path = dir.admin_env();
    if !path.exists() {
        return Ok(());
    }
    let old = text::read_file(&path)?;
    let new = with_routers(&old, dir)?;
    if new == old { Ok(()) } else { ca::write(&path, &new, ca::PRIVATE) }
}

/// `url`, unless it has the machine's `address` and the router's certificate is only for other `names`. A public CA's
/// usually names no IP address.
pub(super) fn verifiable_url(url: &str, address: &str, names: &[String]) -> String {
    let wildcard = address.split_once('.').map(|(_, domain)| format!("*.{domain}")).unwrap_or_default();
    let is_named =
        names.iter().any(|name| name.eq_ignore_ascii_case(address) || name.eq_ignore_ascii_case(&wildcard));
    let is_own = url.strip_prefix("https://").is_some_and(|rest| is_at(rest, address));
    let other = names.iter().find(|name| !name.starts_with('*') && !name.ends_with(Role::DOMAIN));
    match other.zip(url.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok())) {
        Some((host, port)) if is_own && !is_named => format!("https://{}", super::with_port(host, port)),
        Some(_) | None => url.to_owned(),
    }
}

/// Updates the files for the API at `url`, on the machine at `address`, whose router presents `router_cert`. If the
/// cluster is `founding`, it creates them and returns the admin token, which is then on disk before the cluster learns it.
pub(super) fn update(
    dir: &Directory,
    url: &str,
    address: &str,
    router_cert: &Path,
    founding: bool,
) -> Result<Option<Secret>> {
    // If it is unusable, the router says why.
    let chain = ca::read_certificates(router_cert).unwrap_or_default();
    let url = chain.first().map_or_else(|| url.to_owned(), |leaf| verifiable_url(url, address, &leaf.names));
    if founding {
        create_private(&dir.backup())?;
    }
    // The server can run without that record.
    let _unwritable = dir.certs().remember_own_url(&url);
    update_backup(dir)?;
    let (path, certs) = (dir.admin_env(), dir.certs());
    let old = match (path.exists(), founding) {
        (true, _) => text::read_file(&path)?,
        (false, true) => format!("{HEADER}{TOKEN}{}\n", token::generate().reveal()),
        (false, false) => return Ok(None),
    };
    let cas = ca::read_certificates(&certs.file("ca.crt")).unwrap_or_default();
    let is_private =
        chain.is_empty() || chain.iter().any(|link| cas.iter().any(|ca| ca.subject == link.issuer));
    // An empty variable selects the system's roots, also in a shell that has loaded another cluster's file.
    let roots = if is_private { certs.file("ca.crt").display().to_string() } else { String::new() };
    let values =
        [("BOROUGH_ROUTER", url), ("BOROUGH_CA", roots), ("BOROUGH_CERT_DIR", certs.0.display().to_string())];
    let lines = values.map(|(name, value)| format!("export {name}={}", quoted(&value)));
    update_file(&path, &with_routers(&with_choices(&old, CHOSEN, &lines), dir)?, ca::PRIVATE)?;
    if !founding {
        return Ok(None);
    }
    let token = old.lines().find_map(|line| line.strip_prefix(TOKEN));
    let token = token.map(|token| token.trim().trim_matches(['"', '\''])).filter(|token| !token.is_empty());
    let token =
        token.with_context(|| format!("{} has no token; delete it to get a new one", path.display()))?;
    Ok(Some(token.to_owned().into()))
}

/// Brings the folder `backup` up to date with `certs`, if it exists.
///
/// # Errors
/// When a file cannot be read or written.
pub fn update_backup(dir: &Directory) -> Result<()> {
    let (folder, certs) = (dir.backup(), dir.certs());
    if !folder.exists() || !certs.knows_cluster() {
        return Ok(());
    }
    // Another caller that has read an older certificate must not write it last. Some file systems have no locks.
    let _lock = std::fs::File::open(&folder).ok().filter(|folder| folder.lock().is_ok());
    for (name, mode) in [("ca.crt", ca::PUBLIC), ("backup.key", ca::PRIVATE), ("backup.crt", ca::PUBLIC)] {
        if certs.file(name).exists() {
            update_file(&folder.join(name), &text::read_file(&certs.file(name))?, mode)?;
        }
    }
    let path = folder.join("cluster.conf");
    let old = if path.exists() { text::read_file(&path)? } else { String::new() };
    // It includes invited machines, because workers may get their copy before those have joined.
    let cluster = certs.cluster()?;
    let mut lines = vec![format!("BOROUGH_NODES={}", cluster.nodes.join(","))];
    if let Some(url) = &cluster.url {
        lines.extend([
            format!("BOROUGH_ROUTER={url}"),
            format!("{ALL_ROUTERS}={}", cluster.routers().join(",")),
        ]);
    }
    update_file(&path, &with_lines(&old, &lines), ca::PUBLIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_that_the_operator_has_left_alone_follow_the_server() {
        let lines = |value: u8| ["A", "B", "C"].map(|name| format!("export {name}={value}"));
        let first = with_choices("export A=0\n", CHOSEN, &lines(1));
        assert!(first.starts_with("export A=1\nexport B=1\nexport C=1\n#"), "{first}");
        assert_eq!(with_choices(&first, CHOSEN, &lines(1)), first);
        let mut text = first.replace("B=1", "B=mine").replace("export C=1\n", "");
        for value in [1, 2, 3] {
            text = with_choices(&text, CHOSEN, &lines(value));
            assert!(text.starts_with(&format!("export A={value}\nexport B=mine\n#")), "{text}");
            assert_eq!(text.lines().count(), 3, "{text}");
        }
    }

    #[test]
    fn the_url_has_a_name_of_the_certificate() {
        let names = ["router.borough.internal", "*.example.com", "example.com", "10.0.0.2"].map(String::from);
        for (url, address, expected) in [
            ("https://10.0.0.1:8080", "10.0.0.1", "https://example.com:8080"),
            ("https://[fd00::1]:443", "fd00::1", "https://example.com:443"),
            ("https://10.0.0.2:8080", "10.0.0.2", "https://10.0.0.2:8080"),
            ("https://db1.example.com:8080", "db1.example.com", "https://db1.example.com:8080"),
            ("https://proxy:8443", "10.0.0.1", "https://proxy:8443"),
        ] {
            assert_eq!(verifiable_url(url, address, &names), expected);
        }
    }
}
