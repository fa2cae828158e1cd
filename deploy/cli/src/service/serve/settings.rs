//! The settings of `borough serve`: its own choices, the operator's on top of them, and a check of the result.
//!
//! The check reads the final values, so it holds whichever file, variable or flag a value came from.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::anyhow;
use borough_launch::ca;
use borough_net::tls::{ClusterTlsConfig, Role, is_reachable};
use borough_node::base::config::PlacementConfig;
use borough_node_storage::identity::ENGINE_DIR;

use super::directory::{Directory, Stage, State};
use super::variables::verifiable_url;
use super::{NODE_PORT, with_port};
use crate::cli::ServeArgs;
use crate::exit::Failure;
use crate::service::sources;
use crate::settings::{self, Advertise, Fault, Faults, Flag, FlagValue, NodeSettings, Origins};

pub(super) const LOOPBACK: &str = "127.0.0.1";
/// While every machine has all data, a split only makes transactions and queries dearer.
const FIRST_SPLIT_BYTES: u64 = 16 << 30;

pub(super) fn load(args: &ServeArgs, dir: &Directory, state: &State) -> Result<NodeSettings, Failure> {
    read(args, dir, state).map_err(refusal)
}

/// At boot, names may not resolve for a while. Unless the cluster has yet to be created, that is no wrong setting,
/// which a supervisor would give up on.
pub(super) fn load_at_start(
    args: &ServeArgs,
    dir: &Directory,
    state: &State,
) -> Result<NodeSettings, Failure> {
    read(args, dir, state).map_err(|faults| {
        if let Some(fault) = faults.only_unresolved().filter(|_| state.stage != Stage::Creating) {
            return Failure::Failed(anyhow!("{}", fault.what));
        }
        refusal(faults)
    })
}

fn refusal(faults: Faults) -> Failure {
    Failure::Config(faults.into_error("serve"))
}

fn read(args: &ServeArgs, dir: &Directory, state: &State) -> Result<NodeSettings, Faults> {
    let other = settings::defaults::<borough_router::Config>();
    let mut sources = sources(args.common.config.clone(), args.common.flags(), other);
    // It has become `--data-dir`.
    sources.environment.retain(|(name, _)| name != "BOROUGH_DATA_DIR");
    let mut loaded = settings::load_node_over(&choices(dir, state), &sources)?;
    let given = loaded.given.clone();
    let faults = faults(args, dir, state, &loaded, &given);
    if !faults.is_empty() {
        return Err(Faults::new(faults));
    }
    let node = &mut loaded.node;
    node.take_identity = args.take_identity;
    node.placement.first_split_bytes = first_split_bytes(&node.placement);
    node.placement.spread_leaders.get_or_insert(false);
    node.admin_listen_may_move = !given.contains_key("admin-listen");
    node.listen_may_move = state.address.is_none() && !given.contains_key("listen");
    if let Some(address) = state.address.as_ref().filter(|_| !given.contains_key("advertise")) {
        node.advertise = with_port(address, node.listen.port());
    }
    if let Some(router) = &mut loaded.router {
        // The map says so only once the cluster is guarded, and a stored map may be older than that.
        router.tokens_required = state.address.is_some();
        if args.prepare {
            router.drain_delay = Some(Duration::ZERO);
        }
    }
    // The bound IP address would not match a certificate for a DNS name.
    if let Some(url) = url(state, &loaded).filter(|_| loaded.advertise == Advertise::Auto) {
        loaded.advertise = Advertise::Url(url);
    }
    Ok(loaded)
}

/// An operator who lowers `split-bytes` wants smaller shards. One who raises it must not get an earlier first split.
fn first_split_bytes(placement: &PlacementConfig) -> Option<u64> {
    let is_lowered = placement.split_bytes < PlacementConfig::default().split_bytes;
    let own_choice = (!is_lowered).then_some(FIRST_SPLIT_BYTES.max(placement.split_bytes));
    placement.first_split_bytes.or(own_choice)
}

/// The URL of the API, if the machine has an address.
pub(super) fn url(state: &State, loaded: &NodeSettings) -> Option<String> {
    let (address, router) = (state.address.as_ref()?, loaded.router.as_ref()?);
    let own = format!("https://{}", with_port(address, router.listen.port()));
    Some(match &loaded.advertise {
        Advertise::Url(url) => url.clone(),
        // The machine's own certificate may have yet to be issued for this address.
        Advertise::Auto | Advertise::Never if router.tls.cert == loaded.node.cluster_tls.cert => own,
        Advertise::Auto | Advertise::Never => {
            // If it is unusable, the router says why.
            let chain = ca::read_certificates(&router.tls.cert).unwrap_or_default();
            let mut names = chain.first().map(|leaf| leaf.names.clone()).unwrap_or_default();
            // On another machine, a local name would mean another router.
            names.retain(|name| name == address || !ca::LOCAL_NAMES.contains(&name.as_str()));
            verifiable_url(&own, address, &names)
        }
    })
}

fn cluster_tls(dir: &Directory, state: &State) -> Option<ClusterTlsConfig> {
    state.address.as_ref().map(|_| ClusterTlsConfig::in_dir(&dir.certs().0, Role::Node))
}

fn choices(dir: &Directory, state: &State) -> Vec<Flag> {
    let host = state.address.as_deref().unwrap_or(LOOPBACK);
    let mut choices = vec![
        ("data-dir", dir.node().display().to_string()),
        ("listen", with_port(host, NODE_PORT)),
        ("router.listen", with_port(host, state.port)),
    ];
    // Later the directory decides, and for a new member the cluster.
    if state.stage == Stage::Creating
        && borough_node_storage::store::kind_in(&dir.node().join(ENGINE_DIR)).is_none()
    {
        choices.push(("engine", "fjall".to_owned()));
    }
    if let Some(ClusterTlsConfig { ca, cert, key, .. }) = cluster_tls(dir, state) {
        let [ca, cert, key] = [ca, cert, key].map(|path| path.display().to_string());
        choices.extend([
            ("cluster-tls.mode", "require".to_owned()),
            ("cluster-tls.ca", ca),
            ("cluster-tls.cert", cert.clone()),
            ("cluster-tls.key", key.clone()),
            ("router.tls.cert", cert),
            ("router.tls.key", key),
        ]);
    }
    let texts = choices.into_iter().map(|(key, text)| (key, FlagValue::Text(text)));
    let all = texts.chain([("join", FlagValue::List(state.seeds.clone()))]);
    all.map(|(key, value)| Flag { name: "--address".to_owned(), key: key.to_owned(), value }).collect()
}

fn faults(
    args: &ServeArgs,
    dir: &Directory,
    state: &State,
    loaded: &NodeSettings,
    given: &Origins,
) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut refuse = |is_wrong: bool, key: &str, what: &str| {
        if is_wrong {
            // A source may have set the whole section, or one key of it.
            let source = given.iter().find(|(set, _)| set.starts_with(key) || key.starts_with(set.as_str()));
            let (key, origin) = match source {
                Some((set, origin)) if set.starts_with(key) => (set.as_str(), origin.as_str()),
                Some((_, origin)) => (key, origin.as_str()),
                None => (key, "--address and --port"),
            };
            faults.push(Fault { key: key.to_owned(), what: what.to_owned(), origin: origin.to_owned() });
        }
    };
    let (node, Some(router)) = (&loaded.node, &loaded.router) else { return Vec::new() };
    refuse(given.contains_key("data-dir"), "data-dir", "pass --data-dir instead");
    refuse(
        node.cluster_tls != cluster_tls(dir, state).unwrap_or_default(),
        "cluster-tls",
        "`serve` manages TLS between nodes, and requires it with --address; remove the setting",
    );
    refuse(
        router.tls.behind_proxy,
        "router.tls.behind-proxy",
        "other machines reach `serve` only with TLS and tokens; use --address, and let the proxy connect with HTTPS",
    );
    refuse(
        given.contains_key("join") && (state.address.is_none() || state.stage.is_founding()),
        "join",
        "to join a cluster, pass a file from `borough invite` to --join",
    );
    refuse(
        args.port.is_some_and(|port| port != router.listen.port()),
        "router.listen",
        "has another port than --port; leave one of them out",
    );
    let listens = [("listen", node.listen), ("router.listen", router.listen)];
    let Some(address) = &state.address else {
        for (key, listen) in listens {
            let what =
                "other machines could connect without TLS and tokens; pass --address, which turns both on";
            refuse(is_reachable(listen), key, what);
        }
        return faults;
    };
    refuse(!router.tls.is_on(), "router.tls.cert", "TLS cannot be turned off on a machine with an address");
    refuse(
        !router.auth.anonymous.is_empty(),
        "router.auth.anonymous",
        "`serve` requires a token for every request; serve public collections from a separate `borough router`",
    );
    let is_name = address.parse::<IpAddr>().is_err() && address.rsplit('.').next() != Some("localhost");
    for (key, listen) in listens {
        refuse(listen.port() == 0, key, "a machine with an address needs a fixed port");
        // Many systems resolve their own host name to 127.0.1.1.
        let what = format!(
            "{address} resolves to {} here, where no other machine can connect; correct /etc/hosts, use the IP \
             address, or set this to 0.0.0.0:{}",
            listen.ip(),
            listen.port()
        );
        refuse(is_name && !is_reachable(listen) && !given.contains_key(key), key, &what);
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_higher_limit_for_shards_never_brings_the_first_split_forward() {
        let first_gib = |split_gib: u64, chosen| {
            let placement = PlacementConfig {
                split_bytes: split_gib << 30,
                first_split_bytes: chosen,
                ..Default::default()
            };
            first_split_bytes(&placement).map(|bytes| bytes >> 30)
        };
        assert_eq!([1, 4, 8, 32].map(|gib| first_gib(gib, None)), [None, Some(16), Some(16), Some(32)]);
        assert_eq!(first_gib(8, Some(2 << 30)), Some(2));
    }
}
