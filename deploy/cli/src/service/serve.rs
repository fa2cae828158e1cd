//! `borough serve`: a node with an embedded router, which sets up its own directory and cluster.
//!
//! A start checks all that it can, then records what it is about to do, and then does it. Every step can be repeated,
//! so a start that was killed is finished by the next one.

use std::fs::File;
use std::net::{IpAddr, TcpListener};
use std::sync::Arc;

use anyhow::anyhow;
use borough_launch::{ca, git};
use borough_net::metrics::recorder;
use borough_node_storage::identity::{self, DataDir};
use borough_router::SettingsSource;

use super::{earlier_settings, embedded, follow, reload};
use crate::build_info;
use crate::cli::ServeArgs;
use crate::exit::{Failure, print, warn};
use crate::settings::NodeSettings;

pub mod certs;
pub mod directory;
mod install;
mod intent;
pub mod invitation;
pub mod members;
pub mod owner;
mod renewals;
mod settings;
pub(crate) mod start;
pub mod variables;

use directory::{Directory, Stage, State};
use invitation::{Invitation, Kind};
use start::Start;

/// The port of every machine's gRPC address, unless its settings name another.
pub const NODE_PORT: u16 = 7070;

/// A directory that is locked and ready to run from.
pub struct Server {
    pub settings: NodeSettings,
    source: Option<SettingsSource>,
    start: Start,
    lock: File,
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Does all that comes before the node starts. `None` if that was all there is to do.
///
/// # Errors
/// A directory, file, address or setting that cannot be used.
pub fn prepare(args: ServeArgs) -> Result<Option<Server>, Failure> {
    let invitation = args.join.as_deref().map(|path| Invitation::read(path, Kind::Invitation)).transpose()?;
    let renewal = args.install.as_deref().map(|path| Invitation::read(path, Kind::Renewal)).transpose()?;
    let dir = Directory::new(&args.data_dir)?;
    owner::adopt(dir.path())?;
    // After the change of user, which would undo it.
    follow(args.common.die_with_parent)?;
    if let Some(renewal) = renewal {
        return renew(&args, &dir, &renewal).map(|()| None);
    }
    let lock = dir.lock()?;
    let recorded = match lock {
        Some(_) => install::resume(&dir).and_then(|()| dir.state())?,
        None => None,
    };
    let (state, invitation) = intent::decide(&args, &dir, recorded.clone(), invitation)?;
    let loaded = settings::load_at_start(&args, &dir, &state)?;
    check_ports(&dir, &loaded, &state)?;
    // Without an address, only this machine can reach it, as when somebody tries Borough.
    if let Some(warning) = build_info::warning().filter(|_| state.address.is_some()) {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = loaded.node.memory_warning() {
        tracing::warn!("{warning}");
    }

    let lock = lock.map_or_else(|| dir.create(), Ok)?;
    if recorded.is_none() {
        dir.make_private()?;
    }
    // It was empty at its first start, so it is no folder of the user's.
    git::ignore_all(dir.path());
    if let Some(invitation) = &invitation {
        install::run(&dir, invitation)?;
    } else if recorded.as_ref() != Some(&state) {
        dir.record(&state)?;
    }
    if state.address.is_some() && loaded.node.renew_certificates {
        renewals::at_start(&dir, &loaded.node);
    }
    let url = settings::url(&state, &loaded);
    let mut token = None;
    if let Some((address, url)) = state.address.as_deref().zip(url.as_deref()) {
        install::own_certificate(&dir, &state, address, &args.names)?;
        dir.certs().remember(&loaded.node.advertise, &state)?;
        let router_cert = &loaded.router.as_ref().ok_or_else(|| anyhow!(NO_ROUTER))?.tls.cert;
        token = variables::update(&dir, url, address, router_cert, state.stage.is_founding())?;
        members::add_stored(&dir);
    }
    recorder::note_serve_address(state.address.as_deref().unwrap_or(settings::LOOPBACK));
    if args.prepare && !state.stage.is_founding() {
        let has = if state.stage == Stage::Joining { "joins at its next start" } else { "has its cluster" };
        return print(&format!("prepared: {} {has}\n", dir.path().display()))
            .map(|()| None)
            .map_err(Into::into);
    }
    if let Some(invitation) = state.invitation.as_ref().filter(|_| !identity::exists(&dir.node())) {
        let used = DataDir::open(&dir.node()).and_then(|mut node| node.use_invitation(invitation));
        used.map_err(|error| Failure::DataDir(error.to_string()))?;
    }
    let start = Start::new(dir.clone(), state.clone(), &loaded.node, url, token, args.prepare);
    let is_file = reload::has_file(&args.common);
    let source: SettingsSource = Arc::new(move || {
        let loaded = settings::load(&args, &dir, &state).map_err(|error| reload::one_line(&error))?;
        loaded.router.ok_or_else(|| NO_ROUTER.to_owned())
    });
    Ok(Some(Server { settings: loaded, source: is_file.then_some(source), start, lock }))
}

const NO_ROUTER: &str = "router.listen: must be set";

/// Runs until it is told to end or, with `--prepare`, until the cluster exists.
///
/// # Errors
/// Whatever ended the node or the router.
pub async fn run(server: Server) -> Result<(), Failure> {
    earlier_settings::compare(&server.settings);
    let Server { settings: NodeSettings { node, router, advertise, .. }, source, start, lock: _lock } =
        server;
    let router = router.ok_or_else(|| anyhow!(NO_ROUTER))?;
    Box::pin(embedded::run(node, router, advertise, source, Some(&start))).await
}

/// `--install`. With another `--address`, it also moves the machine there.
fn renew(args: &ServeArgs, dir: &Directory, renewal: &Invitation) -> Result<(), Failure> {
    let state = dir.state()?;
    let Some(own) = state.as_ref().and_then(|state| state.address.as_ref()) else {
        return Err(dir.error("it has no certificate to renew; check --data-dir"));
    };
    if *args.address.as_ref().unwrap_or(own) != renewal.address {
        return Err(Failure::Security(format!(
            "this renewal is for {0}, but this machine is {1}. Make one with `borough invite {1} --renew`, or, if the \
             machine's address has changed, add --address {0}",
            renewal.address,
            args.address.as_ref().unwrap_or(own),
        )));
    }
    if !dir.certs().trusts(renewal)? {
        return Err(Failure::Security("this renewal is from the CA of another cluster".to_owned()));
    }
    let expires = renewal.check_dates()?;
    let new = certs::leaf(&renewal.node_cert)?;
    if renewals::is_revoked(dir, &new)? {
        return Err(Failure::Security(format!(
            "this renewal was revoked; make a new one with `borough invite {} --renew`",
            renewal.address
        )));
    }
    let moves = *own != renewal.address;
    let mut names = dir.certs().own_names(own);
    names.retain(|name| name != own);
    let dropped: Vec<&str> =
        names.iter().filter(|&name| !new.names.contains(name)).map(String::as_str).collect();
    // `borough invite` knows no names for a new address or in a new CA's folder, so nobody chose to drop these.
    if !dropped.is_empty() && (moves || dir.certs().own(own).is_some_and(|old| old.issuer != new.issuer)) {
        return Err(Failure::Security(format!(
            "this renewal lacks the machine's names {0}; repeat `borough invite` with `--name {1}`. To drop a name, \
             renew again afterwards with only the --name flags that remain, or with `--name {2}` if none does",
            dropped.join(", "),
            names.join(" --name "),
            renewal.address
        )));
    }
    let _lock = if moves { dir.lock()? } else { None };
    if let Some(state) = state.clone().filter(|_| moves) {
        let moved = State { address: Some(renewal.address.clone()), ..state };
        check_ports(dir, &settings::load(args, dir, &moved)?, &moved)?;
    }
    install::run(dir, renewal)?;
    if !dropped.is_empty() {
        warn(&format!(
            "the new certificate is not for {}; if clients connect there, renew again with `borough invite --name`",
            dropped.join(", ")
        ));
    }
    let when =
        if moves { "the next start uses that address" } else { "a running server uses it within 10 seconds" };
    print(&format!("installed the certificate of {}, valid until {expires}; {when}\n", renewal.address))?;
    let backup = dir.backup().join("backup.crt");
    let offered = renewal.backup_cert.as_deref().map(certs::leaf).transpose()?;
    let held = ca::read_certificates(&backup).unwrap_or_default();
    // One for another key, as from a new CA, was not taken.
    if offered.zip(held.first()).is_some_and(|(offered, held)| offered.key() == held.key()) {
        print(&format!("copy {} to your backup workers again\n", backup.display()))?;
    }
    Ok(())
}

/// Finds a wrong address or port before it is recorded.
fn check_ports(dir: &Directory, settings: &NodeSettings, state: &State) -> Result<(), Failure> {
    let node = &settings.node;
    let ports = [
        settings.router.as_ref().map(|router| (router.listen, "router.listen", "--port")),
        (!node.listen_may_move).then_some((node.listen, "listen", "--set listen=HOST:PORT")),
        (!node.admin_listen_may_move).then_some((
            node.admin_listen,
            "admin-listen",
            "--set admin-listen=HOST:PORT",
        )),
    ];
    // They stay bound, so that two of them cannot have the same port.
    let mut bound = Vec::new();
    for (addr, setting, flag) in ports.into_iter().flatten() {
        bound.push(TcpListener::bind(addr).map_err(|error| match error.kind() {
            std::io::ErrorKind::AddrNotAvailable => {
                let is_meant = |invited: &&String| invited.parse::<IpAddr>().ok().is_none_or(|ip| ip == addr.ip());
                let problem = match state.address.as_ref().filter(is_meant) {
                    Some(invited) if state.stage == Stage::Joining => format!(
                        "the invitation is for {invited}, which is not an address of this machine. Use it there, or \
                         make one for this machine with `borough invite ADDRESS --out FILE`"
                    ),
                    Some(name) if name.parse::<IpAddr>().is_err() => format!(
                        "{} is not an address of this machine. Correct the DNS record of {name}, or the setting \
                         `{setting}`",
                        addr.ip()
                    ),
                    Some(old) if state.stage == Stage::Member => format!(
                        "{old} is not an address of this machine. If its address has changed to NEW, {}",
                        dir.renewal_advice("NEW")
                    ),
                    Some(_) => format!("{} is not an address of this machine", addr.ip()),
                    None => format!("{} is not an address of this machine; correct the setting `{setting}`", addr.ip()),
                };
                anyhow!("{problem}. Behind NAT, set `listen` and `router.listen` to a local address")
            }
            _ => anyhow!("cannot listen on {addr}: {error}; choose another port with {flag}"),
        })?);
    }
    Ok(())
}
