//! `borough invite`: writes an invitation or a renewal, from the folder `certs`.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use borough_launch::shell::quoted;
use borough_launch::{ca, git};
use borough_proto::rest::http_api::format_time;

use crate::cli::{DATA_DIR, InviteArgs};
use crate::exit::{print, warn};
use crate::service::serve::certs::{Certs, is_at};
use crate::service::serve::directory::Directory;
use crate::service::serve::invitation::{Invitation, Kind};
use crate::service::serve::{members, owner, variables};

/// The data directory of the systemd unit.
const UNIT_DIR: &str = "/var/lib/borough";
const IF_KEY_IS_LOST: &str = "If the CA's key is lost, follow \"Replace the CA\" in the manual: run `borough cert ca --dir \
     new`, copy any machine's certs/cluster.toml into `new`, append new/ca.crt to ca.crt on every machine and client, and \
     renew each machine with `borough invite ADDRESS --renew --cert-dir new --out FILE`";
/// The hour by which a certificate is backdated counts too.
const APPLE_DAYS_MAX: u32 = 825;

pub async fn run(args: &InviteArgs) -> Result<()> {
    let (out, (certs, dir)) = (args.out.display(), locate(args)?);
    ensure!(args.out.symlink_metadata().is_err(), "{out} already exists; delete it, or choose another --out");
    members::refresh(&certs).await?;
    // Created first, so that no certificate is issued for a file that cannot be written. Only its owner can read it.
    let folder = args.out.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let cannot_write = || format!("cannot write {out}");
    let mut file = tempfile::NamedTempFile::new_in(folder).with_context(cannot_write)?;
    let (invitation, kept) = owner::act_as(&certs.0, || issue(args, &certs, dir.as_ref()))?;
    file.write_all(invitation.text()?.as_bytes()).with_context(cannot_write)?;
    // Whoever ran sudo has to copy the file.
    let id = |name| std::env::var(name).ok().and_then(|id| id.parse().ok());
    if nix::unistd::geteuid().is_root()
        && let Err(error) = std::os::unix::fs::fchown(file.as_file(), id("SUDO_UID"), id("SUDO_GID"))
    {
        warn(&format!("{out} belongs to root: {error}"));
    }
    file.as_file().sync_all().with_context(cannot_write)?;
    file.persist_noclobber(&args.out).map_err(|error| error.error).with_context(cannot_write)?;
    ca::sync_parent(&args.out).with_context(cannot_write)?;
    super::keep_out_of_git(&args.out);

    let flag = if args.renew { "--install" } else { "--join" };
    let name = quoted(&args.out.file_name().unwrap_or_default().to_string_lossy());
    // Without these flags, a machine with the unit would spend its invitation on another directory.
    let command = if dir.is_some_and(|dir| dir.path() == Path::new(UNIT_DIR)) {
        let prepare = if args.renew { "" } else { " --prepare" };
        format!("sudo borough serve --data-dir {UNIT_DIR} {flag} {name}{prepare}")
    } else {
        format!("borough serve {flag} {name}")
    };
    print(&format!(
        "wrote {out}, which is as secret as an admin token. Copy it to {}, and run there:\n  \
         {command}\nif it leaks, pass its certificate to `borough cert revoke`:\n  {}\n",
        args.address,
        kept.display()
    ))
}

/// Says which clients will refuse the certificate in the file `issued` before it expires.
fn warn_of_lifetime(certs: &Certs, issued: &Path, days: u32) -> Result<()> {
    let (chain, cas) = (ca::read_certificates(issued)?, ca::read_certificates(&certs.file("ca.crt"))?);
    let leaf = chain.first().context("no certificate")?;
    let ca_ends_ms = cas.iter().filter(|ca| ca.subject == leaf.issuer).map(|ca| ca.not_after_ms).max();
    if let Some(ends_ms) = ca_ends_ms.filter(|&ends_ms| ends_ms < leaf.not_after_ms) {
        warn(&format!(
            "the certificate outlives the CA, which expires at {}; run `borough cert ca --renew` before then",
            format_time(ends_ms)
        ));
    }
    if days >= APPLE_DAYS_MAX {
        warn(&format!("Apple's systems refuse a server's certificate that lasts over {APPLE_DAYS_MAX} days"));
    }
    Ok(())
}

/// The folder with the CA, and the data directory if it is in one.
fn locate(args: &InviteArgs) -> Result<(Certs, Option<Directory>)> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cert_dir = args.cert_dir.clone().or_else(|| variable("BOROUGH_CERT_DIR"));
    let open =
        |path: &Path| Directory::new(path).map_err(|_| anyhow::anyhow!("cannot use the path {path:?}"));
    if let Some(path) = cert_dir.filter(|_| args.data_dir.is_none()) {
        let certs = Certs(open(&path)?.path().to_owned());
        let dir = certs.0.parent().map(open).transpose()?;
        let dir =
            dir.filter(|dir| dir.certs().0 == certs.0 && dir.state().is_ok_and(|state| state.is_some()));
        return Ok((certs, dir));
    }
    let path =
        args.data_dir.clone().or_else(|| variable("BOROUGH_DATA_DIR")).unwrap_or_else(|| DATA_DIR.into());
    let dir = open(&path)?;
    Ok((dir.certs(), Some(dir)))
}

fn issue(args: &InviteArgs, certs: &Certs, dir: Option<&Directory>) -> Result<(Invitation, PathBuf)> {
    let (address, folder) = (&args.address, certs.0.display());
    if let Err(error) = std::fs::read_dir(&certs.0)
        && error.kind() == std::io::ErrorKind::PermissionDenied
    {
        bail!("cannot read {folder}: {error}; run this as its owner, or with sudo");
    }
    if dir.and_then(|dir| dir.state().ok()?).is_some_and(|state| state.address.is_none()) {
        bail!(
            "this database listens only on loopback; give it an address first: stop it, and start it with `borough \
             serve --address HOST`"
        );
    }
    ensure!(
        certs.knows_cluster(),
        "{folder} is not a folder that `borough serve --address` has made; pass the first machine's --data-dir, or \
         a copy of its folder `certs` with --cert-dir. {IF_KEY_IS_LOST}"
    );
    ensure!(
        certs.has_ca_key(),
        "{folder} has no ca.key; run this on the first machine, or with --cert-dir where you have moved the key. \
         {IF_KEY_IS_LOST}"
    );
    // The folder may be a copy, without the data directory's `.gitignore`.
    git::ignore(&certs.0, &super::cert::KEYS);
    let mut cluster = certs.cluster()?;
    let known = cluster.nodes.len();
    cluster.nodes.retain(|node| !is_at(node, address));
    ensure!(
        args.renew || !cluster.nodes.is_empty(),
        "{address} is the cluster's only machine; give the new machine's address, or --renew to renew this one"
    );
    if args.renew && cluster.nodes.len() == known {
        warn(&format!("{folder} knows no machine at {address}; a renewal does not let a new one join"));
    }
    let names =
        if args.renew && args.names.is_empty() { certs.names_of(address) } else { args.names.clone() };
    let (mut invitation, kept) =
        certs.issue(address, &names, args.days, if args.renew { "renewal" } else { "invitation" })?;
    warn_of_lifetime(certs, &kept, args.days)?;
    if args.renew {
        certs.renew_roles(&mut invitation, args.days)?;
    } else {
        invitation =
            Invitation { kind: Kind::Invitation, port: cluster.port, seeds: cluster.nodes, ..invitation };
    }
    if let Some(dir) = dir {
        variables::update_backup(dir)?;
    }
    Ok((invitation, kept))
}
