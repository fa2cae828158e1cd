//! What a local cluster's directory holds besides the nodes' own data: the ports and the engine,
//! and the small files that each node writes about itself.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use borough_proto::wire;
use prost::Message as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Options;

/// `layout.json`: what a later start needs to bring up the same cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Layout {
    pub engine: Option<String>,
    /// 0 until one is picked.
    pub router_port: u16,
    /// Of the routers in the second and later zones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub more_router_ports: Vec<u16>,
    /// By number, from 1.
    pub nodes: Vec<Ports>,
}

/// The ports of one node on 127.0.0.1; 0 until they are picked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    pub grpc: u16,
    pub admin: u16,
    /// Of its embedded router, unless that has the port of the cluster's or a zone's router.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub router: Option<u16>,
    /// The cluster has removed the node for good: it would not start, and its directory may be gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

/// `identity.json` in a node's directory: it belongs to this node of this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    pub cluster_id: String,
    pub node: u64,
}

/// `runtime.json` in a node's directory, from the moment it is bound until it ends gracefully.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Runtime {
    pub pid: u32,
    /// gRPC, as others use it.
    pub addr: String,
    pub admin: String,
}

impl Layout {
    const FILE: &str = "layout.json";

    /// The layout of `dir`, empty when there is none.
    ///
    /// # Errors
    /// When the file is there and cannot be read.
    pub fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(Self::FILE);
        match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| format!("read {}", path.display())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    /// # Errors
    /// When the file cannot be replaced.
    pub fn save(&self, dir: &Path) -> Result<()> {
        replace_json(&dir.join(Self::FILE), self)
    }

    /// Merges the options into the saved layout.
    pub(super) fn complete(&mut self, options: &Options) {
        if options.engine.is_some() {
            self.engine = options.engine.clone();
        }
        if options.router_port != 0 {
            self.router_port = options.router_port;
        }
        // Directories that somebody added by hand are nodes of this cluster too.
        let found =
            (1..).take_while(|number| read_identity(&node_dir(&options.data_dir, *number)).is_some()).count();
        self.note_removed(&options.data_dir);
        while self.nodes.len() < found || self.members().count() < options.nodes {
            self.add_node();
        }
    }

    pub(super) fn add_node(&mut self) {
        self.nodes.push(Ports { grpc: 0, admin: 0, router: None, removed: false });
    }

    /// Takes up which nodes the cluster has removed.
    pub(super) fn note_removed(&mut self, dir: &Path) {
        for (number, ports) in (1..).zip(&mut self.nodes) {
            let dir = node_dir(dir, number);
            // It stays removed without its directory, until that is another node's.
            ports.removed = was_removed(&dir) || (ports.removed && read_identity(&dir).is_none());
        }
    }

    /// The nodes that are part of the cluster, with their numbers.
    pub(super) fn members(&self) -> impl Iterator<Item = (usize, Ports)> {
        (1..).zip(self.nodes.iter().copied()).filter(|(_, ports)| !ports.removed)
    }
}

/// Where node `number` lives.
pub fn node_dir(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("node-{number}"))
}

/// The node's identity, once it has one.
pub fn read_identity(dir: &Path) -> Option<Identity> {
    read_json(&dir.join("identity.json"))
}

/// The last cluster map that the node has stored.
pub fn read_map(dir: &Path) -> Option<wire::ClusterMap> {
    wire::ClusterMap::decode(std::fs::read(dir.join("map.bin")).ok()?.as_slice()).ok()
}

/// Whether the node has heard that it was removed from its cluster, after which it starts no more.
pub fn was_removed(dir: &Path) -> bool {
    let Some((own, map)) = read_identity(dir).zip(read_map(dir)) else { return false };
    map.nodes.iter().any(|node| node.id == own.node && node.state() == wire::NodeState::Removed)
}

/// What the node last wrote about its process; stale after a kill.
pub fn read_runtime(dir: &Path) -> Option<Runtime> {
    read_json(&dir.join("runtime.json"))
}

/// `None` when the file is absent, or only half there: whoever asks asks again.
fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

/// Replaces a JSON file in one step, so that a reader sees the old or the new one, whole.
///
/// # Errors
/// When it cannot be written or renamed.
pub fn replace_json<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let context = || format!("write {}", path.display());
    let mut bytes = serde_json::to_vec(value).with_context(context)?;
    bytes.push(b'\n');
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.tmp", std::process::id()));
    let temporary = path.with_file_name(name);
    let mut file = std::fs::File::create(&temporary).with_context(context)?;
    file.write_all(&bytes).with_context(context)?;
    drop(file);
    std::fs::rename(&temporary, path).with_context(context)
}
