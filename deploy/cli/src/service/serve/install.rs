//! Installs an invitation or a renewal.
//!
//! That changes several files, so the whole of it is first stored in one. A start that finds this file finishes the
//! work, and so never meets a key without its certificate.

use std::fs::{self, File};

use borough_launch::ca;

use super::directory::{Directory, State};
use super::invitation::{Invitation, Kind};
use super::variables;
use crate::cli::CERTIFICATE_DAYS;
use crate::exit::Failure;
use crate::text;

/// `--install` runs beside the server, which has the directory's lock. Before `certs` exists, nothing runs beside it.
fn lock(dir: &Directory) -> Result<Option<File>, Failure> {
    let Ok(folder) = File::open(dir.certs().0) else { return Ok(None) };
    folder.lock().map_err(|error| dir.error(format!("cannot lock certs: {error}")))?;
    Ok(Some(folder))
}

pub(super) fn run(dir: &Directory, file: &Invitation) -> Result<(), Failure> {
    let _lock = lock(dir)?;
    ca::write(&dir.pending(), &file.text()?, ca::PRIVATE).map_err(|error| dir.error(error))?;
    finish(dir, file)
}

/// Finishes an installation that was interrupted, if there is one.
pub(super) fn resume(dir: &Directory) -> Result<(), Failure> {
    let _lock = lock(dir)?;
    if !dir.pending().exists() {
        return Ok(());
    }
    let file = text::read_file(&dir.pending()).and_then(|text| Invitation::parse(&text));
    finish(dir, &file.map_err(|error| dir.error(format!("{}: {error:#}", dir.pending().display())))?)
}

fn finish(dir: &Directory, file: &Invitation) -> Result<(), Failure> {
    dir.certs().take(file).map_err(|error| dir.error(error))?;
    match file.kind {
        Kind::Invitation => dir.record(&file.joining())?,
        Kind::Renewal => {
            let address = Some(file.address.clone());
            if let Some(state) = dir.state()?.filter(|state| state.address != address) {
                dir.record(&State { address, ..state })?;
            }
            variables::update_backup(dir).map_err(|error| dir.error(error))?;
        }
    }
    let removed = fs::remove_file(dir.pending()).and_then(|()| ca::sync_parent(&dir.pending()));
    removed.map_err(|error| dir.error(error))
}

/// Makes sure that the machine has a valid certificate for `address` and `names`. The first machine issues its own.
pub(super) fn own_certificate(
    dir: &Directory,
    state: &State,
    address: &str,
    names: &[String],
) -> Result<(), Failure> {
    let certs = dir.certs();
    if state.stage.is_founding() {
        certs.found().map_err(|error| dir.error(error))?;
    }
    let own = certs.own(address).filter(|own| names.iter().all(|name| own.names.contains(name)));
    let problem = match own.map(|own| own.check_dates()) {
        Some(Ok(())) => return Ok(()),
        // At boot the clock may be wrong for a while, so a supervisor must not give up.
        Some(Err(why)) => {
            return Err(Failure::Failed(anyhow::anyhow!(
                "{}: {why}. If this machine's clock is right, {}",
                certs.file("node.crt").display(),
                dir.renewal_advice(address)
            )));
        }
        None if certs.own(address).is_some_and(|own| !own.is_from_borough()) => {
            return Err(Failure::Security(format!(
                "{}: it lacks a name of --name, and is from another issuer. Get a certificate with that name from \
                 the issuer, or leave out --name",
                certs.file("node.crt").display()
            )));
        }
        None if certs.has_ca_key() => {
            let names = [&certs.own_names(address)[..], names].concat();
            let (mut renewal, _) = certs.issue(address, &names, CERTIFICATE_DAYS, "own")?;
            // As with `borough invite --renew`.
            if !state.stage.is_founding() {
                certs.renew_roles(&mut renewal, CERTIFICATE_DAYS)?;
            }
            return run(dir, &renewal);
        }
        None if certs.own(address).is_some() => {
            "it lacks a name of --name, which `borough invite` must be given too".to_owned()
        }
        None => format!("it is missing, damaged or not for {address}"),
    };
    Err(Failure::Security(format!(
        "{}: {problem}. For a new certificate, {}",
        certs.file("node.crt").display(),
        dir.renewal_advice(address)
    )))
}
