//! The first machine's files for others: `admin.env` for an operator's shell, and the folder `backup` for workers.
//!
//! They follow the address and the directory's path. The operator may take them away, and they do not come back.

use anyhow::{Context as _, Result};
use borough_launch::ca;
use borough_launch::shell::quoted;
use borough_proto::secret::Secret;
use borough_proto::token;

use super::directory::{Directory, create_private, update as update_file};
use crate::text;

const HEADER: &str = "# Load it with `. admin.env`. `borough serve` keeps the URL and the paths current.\n";
const TOKEN: &str = "export BOROUGH_TOKEN=";

/// `text` with each of `lines` in place of the line that sets the same variable, or else at the end.
fn with_lines(text: &str, lines: &[String]) -> String {
    let mut all: Vec<&str> = text.lines().collect();
    for line in lines {
        let name = |line: &str| line.split_once('=').map(|(name, _)| name.trim().to_owned());
        match all.iter_mut().find(|old| name(old) == name(line)) {
            Some(old) => *old = line,
            None => all.push(line),
        }
    }
    all.join("\n") + "\n"
}

/// Updates the files for the API at `url`. If the cluster is `founding`, it creates them and returns the admin token,
/// which is then on disk before the cluster learns it.
pub(super) fn update(dir: &Directory, url: &str, founding: bool) -> Result<Option<Secret>> {
    if founding {
        create_private(&dir.backup())?;
    }
    update_backup(dir, Some(url))?;
    let (path, certs) = (dir.admin_env(), dir.certs());
    let old = match (path.exists(), founding) {
        (true, _) => text::read_file(&path)?,
        (false, true) => format!("{HEADER}{TOKEN}{}\n", token::generate().reveal()),
        (false, false) => return Ok(None),
    };
    let values = [
        ("BOROUGH_ROUTER", url.to_owned()),
        ("BOROUGH_CA", certs.file("ca.crt").display().to_string()),
        ("BOROUGH_CERT_DIR", certs.0.display().to_string()),
    ];
    let lines = values.map(|(name, value)| format!("export {name}={}", quoted(&value)));
    update_file(&path, &with_lines(&old, &lines), ca::PRIVATE)?;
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
pub fn update_backup(dir: &Directory, url: Option<&str>) -> Result<()> {
    let (folder, certs) = (dir.backup(), dir.certs());
    if !folder.exists() || !certs.knows_cluster() {
        return Ok(());
    }
    for (name, mode) in [("ca.crt", ca::PUBLIC), ("backup.key", ca::PRIVATE), ("backup.crt", ca::PUBLIC)] {
        if certs.file(name).exists() {
            update_file(&folder.join(name), &text::read_file(&certs.file(name))?, mode)?;
        }
    }
    let path = folder.join("cluster.conf");
    let old = if path.exists() { text::read_file(&path)? } else { String::new() };
    let mut lines = vec![format!("BOROUGH_NODES={}", certs.cluster()?.nodes.join(","))];
    lines.extend(url.map(|url| format!("BOROUGH_ROUTER={url}")));
    update_file(&path, &with_lines(&old, &lines), ca::PUBLIC)
}
