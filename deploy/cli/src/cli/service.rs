//! Options of the commands that run services.

use std::path::PathBuf;
use std::time::Duration;

use borough_launch::local_cluster::Zones;
use clap::Args;

use crate::settings::{Flag, FlagValue};

#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  borough dev --nodes 3 --port 8080 --fresh")]
pub struct DevArgs {
    /// Number of nodes; nodes already in the directory always start
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: u16,
    /// Directory for data and logs
    #[arg(long, default_value = "./borough-dev", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Router port on 127.0.0.1; 0 picks a free one
    #[arg(long, default_value_t = 8080)]
    pub port: u16,
    /// Delete the data of earlier runs
    #[arg(long)]
    pub fresh: bool,
    /// Restart a node or router that exits
    #[arg(long)]
    pub restart: bool,
    /// Use TLS and require tokens; creates certificates and an admin token in the data directory
    #[arg(long)]
    pub secure: bool,
    /// Storage engine, `sled` or `fjall`
    #[arg(long, env = "BOROUGH_ENGINE", value_parser = ["sled", "fjall"])]
    pub engine: Option<String>,
    /// Number of shards in a new cluster; giving it turns automatic splits off [default: 8]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(borough_proto::limits::SHARDS_MAX)))]
    pub shards: Option<u32>,
    /// Start a new cluster with one shard, which splits when it must. Transactions and queries cost less until then
    #[arg(long, conflicts_with = "shards")]
    pub start_small: bool,
    /// Run a router inside each node, and no separate one; the first node serves --port
    #[arg(long)]
    pub embedded_router: bool,
    /// Spread the nodes over this many zones, named a, b, c and so on, with a router in each
    #[arg(long, value_parser = clap::value_parser!(u8).range(2..=i64::from(Zones::COUNT_MAX)))]
    pub zones: Option<u8>,
    /// One-way delay on every link between zones, such as 35ms; not on macOS
    #[arg(long, requires = "zones", value_name = "DURATION", value_parser = delay)]
    pub delay: Option<Duration>,
}

fn delay(text: &str) -> Result<Duration, &'static str> {
    let delay = super::time::duration(text).ok().filter(|delay| *delay <= Duration::from_millis(250));
    delay.ok_or("expected a positive duration with a unit, such as 35ms, and at most 250ms")
}

#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example:\n  borough node --data-dir /var/lib/borough --join 10.0.0.1:7070,10.0.0.2:7070"
)]
pub struct NodeArgs {
    /// Data directory; each node needs its own
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// HOST:PORT for gRPC from routers and other nodes [default: 127.0.0.1:7070]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// HOST:PORT for /livez, /readyz and /metrics [default: 127.0.0.1:7071]
    #[arg(long, value_name = "ADDR")]
    pub admin_listen: Option<String>,
    /// HOST:PORT for the API: also run a router in this process. Its other settings are in the section `router`
    #[arg(long, value_name = "ADDR")]
    pub router_listen: Option<String>,
    /// gRPC address that routers and other nodes connect to (default: the bound address)
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// Failure zone of this node; a shard's replicas are spread over zones
    #[arg(long)]
    pub zone: Option<String>,
    /// gRPC addresses of cluster nodes, comma-separated. Without it, the node waits for `cluster init`
    #[arg(long, value_name = "ADDR", value_delimiter = ',')]
    pub join: Vec<String>,
    /// Storage engine, `sled` or `fjall` [default: that of the data directory, or else of the cluster]
    #[arg(long)]
    pub engine: Option<String>,
    /// Accept an outdated data directory, for one start. Only for restoring a whole cluster from disk snapshots: later writes may be lost
    #[arg(long)]
    pub take_identity: bool,
    #[command(flatten)]
    pub common: ServiceArgs,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  borough router --config router.toml --nodes 10.0.0.1:7070,10.0.0.2:7070")]
pub struct RouterArgs {
    /// HOST:PORT for the API, /livez, /readyz and /metrics [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// gRPC addresses of one or more nodes, comma-separated; the rest are discovered
    #[arg(long, value_name = "ADDR", value_delimiter = ',')]
    pub nodes: Vec<String>,
    #[command(flatten)]
    pub common: ServiceArgs,
}

/// What a node and a router share.
#[derive(Debug, Clone, Args)]
pub struct ServiceArgs {
    /// TOML configuration file
    #[arg(long, env = "BOROUGH_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Override any setting, for example `limits.requests-max=5000`
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Exit when this parent process exits
    #[arg(long, hide = true, value_name = "PID")]
    pub die_with_parent: Option<u32>,
}

impl NodeArgs {
    /// Those that were given, as settings.
    pub fn flags(&self) -> Vec<Flag> {
        let mut flags = self.common.flags();
        push(&mut flags, "data-dir", self.data_dir.as_ref());
        push(&mut flags, "listen", self.listen.as_ref());
        push(&mut flags, "admin-listen", self.admin_listen.as_ref());
        push(&mut flags, "advertise", self.advertise.as_ref());
        push(&mut flags, "zone", self.zone.as_ref());
        push_list(&mut flags, "join", &self.join);
        push(&mut flags, "engine", self.engine.as_ref());
        flags.extend(self.router_listen.iter().map(|addr| Flag {
            name: "--router-listen".to_owned(),
            key: "router.listen".to_owned(),
            value: FlagValue::Text(addr.clone()),
        }));
        flags
    }
}

impl RouterArgs {
    /// Those that were given, as settings.
    pub fn flags(&self) -> Vec<Flag> {
        let mut flags = self.common.flags();
        push(&mut flags, "listen", self.listen.as_ref());
        push_list(&mut flags, "nodes", &self.nodes);
        flags
    }
}

impl ServiceArgs {
    pub(crate) fn flags(&self) -> Vec<Flag> {
        let flag = |pair: &String| {
            let (key, text) = pair.split_once('=').unwrap_or((pair, ""));
            Flag {
                name: "--set".to_owned(),
                key: key.trim().to_owned(),
                value: FlagValue::Text(text.to_owned()),
            }
        };
        self.set.iter().map(flag).collect()
    }
}

fn push(flags: &mut Vec<Flag>, key: &str, text: Option<&String>) {
    if let Some(text) = text {
        let value = FlagValue::Text(text.clone());
        flags.push(Flag { name: format!("--{key}"), key: key.to_owned(), value });
    }
}

fn push_list(flags: &mut Vec<Flag>, key: &str, items: &[String]) {
    if !items.is_empty() {
        let value = FlagValue::List(items.to_vec());
        flags.push(Flag { name: format!("--{key}"), key: key.to_owned(), value });
    }
}
