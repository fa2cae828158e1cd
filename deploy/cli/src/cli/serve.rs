//! Options of `borough serve` and `borough invite`.

use std::net::IpAddr;
use std::path::PathBuf;

use borough_launch::ca::is_label;
use borough_net::tls::Role;
use clap::Args;

use super::ServiceArgs;

pub(crate) const DATA_DIR: &str = "./borough-data";
/// How long a machine's certificate is valid.
pub(crate) const CERTIFICATE_DAYS: u32 = 365;

/// Run a database on this machine, alone or as part of a cluster
///
/// The first start creates a cluster, unless it has --join. Later starts need only the data directory.
///
/// Without --address, only this machine can connect. With it, TLS and tokens are required: the command makes the
/// certificates, and writes the admin token and the other variables for clients to admin.env in the data directory.
/// Add machines with `borough invite`. From the third on, the cluster keeps three copies of all data.
///
/// It runs a node with an embedded router, so it takes the settings that `borough settings node` lists, except
/// those that would turn TLS or tokens off.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  borough serve --address 10.0.0.1")]
pub struct ServeArgs {
    /// Directory for data and certificates
    #[arg(long, env = "BOROUGH_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// IP address or DNS name at which others reach this machine. Turns TLS and tokens on, permanently
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub address: Option<String>,
    /// Another name or address for the certificate, such as a load balancer's; repeatable. Needs the CA's key here
    #[arg(long = "name", value_name = "HOST", value_parser = host, requires = "address", conflicts_with_all = ["join", "install"])]
    pub names: Vec<String>,
    /// Port of the API [default: that of the last start, or of the inviting machine, or 8080]
    #[arg(long)]
    pub port: Option<u16>,
    /// Join a cluster with this file from `borough invite`
    #[arg(long, value_name = "FILE", conflicts_with = "address")]
    pub join: Option<PathBuf>,
    /// Never create a cluster: exit with 74 if the directory has none
    #[arg(long)]
    pub existing: bool,
    /// Create the cluster or install the invitation, then exit. For starting a service afterwards
    #[arg(long, conflicts_with = "existing")]
    pub prepare: bool,
    /// Install this file from `borough invite --renew`, then exit. A running server needs no restart
    #[arg(long, value_name = "FILE", conflicts_with_all = ["join", "port", "prepare"])]
    pub install: Option<PathBuf>,
    /// Accept an outdated data directory, for one start. Only for restoring a whole cluster from disk snapshots: later writes may be lost
    #[arg(long)]
    pub take_identity: bool,
    #[command(flatten)]
    pub common: ServiceArgs,
}

/// Write the file with which a machine joins the cluster, or renews its certificate
///
/// Run it on the first machine, or wherever you have moved the folder `certs` with the CA's key. It asks the cluster
/// for its members, but also works offline. Pass the file to `borough serve --join` on the new machine. It admits one
/// data directory, once.
///
/// The file holds a node's key, so it is as secret as an admin token. If it leaks, revoke the certificate whose path
/// this command prints, with `borough cert revoke`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Example:\n  borough invite 10.0.0.2 --out node-2.invite")]
pub struct InviteArgs {
    /// IP address or DNS name at which others reach that machine
    #[arg(value_name = "HOST", value_parser = host)]
    pub address: String,
    /// Another name or address for the certificate, such as a load balancer's; repeatable [default with --renew: those it has]
    #[arg(long = "name", value_name = "HOST", value_parser = host)]
    pub names: Vec<String>,
    /// The file to write; it must not exist
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
    /// Write a new key and certificate for a member, for `borough serve --install`. Also renews admin.crt and backup.crt
    #[arg(long)]
    pub renew: bool,
    /// Days until the certificate expires
    #[arg(long, default_value_t = CERTIFICATE_DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: u32,
    /// Data directory of the first machine [default: BOROUGH_DATA_DIR, or ./borough-data]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Its folder `certs`, or a copy of that [default without --data-dir: BOROUGH_CERT_DIR]
    #[arg(long, value_name = "DIR", conflicts_with = "data_dir")]
    pub cert_dir: Option<PathBuf>,
}

/// One spelling for each address, so that they can be compared.
fn host(text: &str) -> Result<String, &'static str> {
    let text = text.trim().to_ascii_lowercase();
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(&text);
    if let Ok(ip) = bare.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        if ip.is_unspecified() || ip.is_multicast() || ip == IpAddr::from([255; 4]) {
            return Err("others cannot connect to that; give one machine's own address, such as 10.0.0.1");
        }
        return Ok(ip.to_string());
    }
    if text.contains([':', '/']) {
        return Err("expected only an IP address or DNS name, without a scheme, port or path");
    }
    let name = text.strip_suffix('.').unwrap_or(&text);
    let is_number =
        name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    if is_number || name.len() > 253 || !name.split('.').all(is_label) {
        return Err("expected an IP address such as 10.0.0.1, or a DNS name such as db1.example.com");
    }
    if name.ends_with(Role::DOMAIN) {
        return Err("names in .borough.internal are reserved for the roles of certificates");
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::host;

    #[test]
    fn an_address_has_one_spelling_and_names_one_machine() {
        for (text, expected) in [
            ("DB1.Example.com.", "db1.example.com"),
            ("[FD00:0::2]", "fd00::2"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
        ] {
            assert_eq!(host(text).unwrap(), expected);
        }
        for text in [
            "",
            "0.0.0.0",
            "::",
            "224.0.0.1",
            "10.0.0",
            "10.0.0.256",
            "a:1",
            "https://a",
            "*.a",
            "admin.borough.internal",
        ] {
            assert!(host(text).is_err(), "{text}");
        }
    }
}
