//! Options of `borough cert`, `borough token` and `borough auth`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use borough_proto::cluster::token::ALL_RIGHTS;
use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};

use super::Target;

#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create the cluster's certificate authority: ca.crt and ca.key
    #[command(after_help = "Example:\n  borough cert ca --dir certs")]
    Ca {
        #[command(flatten)]
        files: CertFiles,
        /// Days until it expires
        #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
        /// Keep the key and set new dates; certificates that it has issued stay valid
        #[arg(long, conflicts_with = "force")]
        renew: bool,
    },
    /// Create node.crt and node.key. One pair works for all nodes, at any address
    #[command(after_help = "Example:\n  borough cert node")]
    Node(ServerCertArgs),
    /// Create router.crt and router.key, for calls to nodes and for HTTPS at the given hosts
    #[command(after_help = "Example:\n  borough cert router db.example.com 10.0.0.10")]
    Router(ServerCertArgs),
    /// Create admin.crt and admin.key, for commands that call a node
    #[command(after_help = "Example:\n  borough cert admin --days 90")]
    Admin(IssueArgs),
    /// Create backup.crt and backup.key, which allow `borough backup run` and nothing else
    #[command(after_help = "Example:\n  borough cert backup")]
    Backup(IssueArgs),
    /// Create client-NAME.crt and client-NAME.key, for a Rust client in direct mode
    #[command(after_help = "Example:\n  borough cert client billing")]
    Client {
        /// The application's name
        name: String,
        #[command(flatten)]
        issue: IssueArgs,
    },
    /// Show role, names, issuer and expiry. Exits with 1 if a certificate has a problem
    #[command(after_help = "Example:\n  borough cert show certs/node.crt")]
    Show {
        /// PEM files; each is checked against its .key file and the ca.crt beside it
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Make the whole cluster refuse a certificate, and every other one with its key
    ///
    /// Open connections are closed. This cannot be undone, so install a replacement first.
    #[command(
        after_help = "Example:\n  borough cert revoke leaked.crt --node 10.0.0.1:7070 --cert-dir certs"
    )]
    Revoke {
        /// PEM file of the certificate
        file: PathBuf,
        /// More certificates. Of several, those that are in use or have expired are skipped
        #[arg(value_name = "FILE")]
        more_files: Vec<PathBuf>,
        /// Revoke it even if it seems to be in use, or ca.crt does not accept it
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        node: AnyNode,
    },
    /// List the revoked certificates as JSON, one per line
    #[command(after_help = "Example:\n  borough cert revoked --node 10.0.0.1:7070 --cert-dir certs")]
    Revoked(AnyNode),
    /// Renew the certificates of all machines of `borough serve`, and of admins and backup jobs
    ///
    /// Run it where the CA's key is. The certificates keep their keys and names, and the cluster delivers them, also
    /// the CA's after `borough cert ca --renew`.
    #[command(after_help = "Example:\n  borough cert renew --cert-dir certs")]
    Renew {
        /// The gRPC addresses of some nodes [default: the machines that the folder knows]
        #[arg(long, value_name = "ADDR", value_delimiter = ',')]
        node: Vec<String>,
        #[command(flatten)]
        certs: CertDir,
    },
}

#[derive(Debug, Args)]
pub struct AnyNode {
    /// The gRPC address of any node
    #[arg(long, value_name = "ADDR")]
    pub node: String,
    #[command(flatten)]
    pub certs: CertDir,
}

#[derive(Debug, Args)]
pub struct CertFiles {
    /// Directory of the CA and the certificates
    #[arg(long, env = "BOROUGH_CERT_DIR", default_value = "certs", value_name = "DIR")]
    pub dir: PathBuf,
    /// Replace existing files
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct IssueArgs {
    #[command(flatten)]
    pub files: CertFiles,
    /// Days until it expires
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: u32,
}

#[derive(Debug, Args)]
pub struct ServerCertArgs {
    /// DNS names and IP addresses to include, besides localhost [default: those of the certificate it replaces]
    #[arg(value_name = "HOST")]
    pub hosts: Vec<String>,
    #[command(flatten)]
    pub issue: IssueArgs,
}

#[derive(Debug, Args)]
pub struct CertDir {
    /// Directory with ca.crt, admin.crt and admin.key, if the node uses TLS. For a backup, backup.crt and backup.key do
    #[arg(long, env = "BOROUGH_CERT_DIR", value_name = "DIR")]
    cert_dir: Option<OsString>,
}

impl CertDir {
    /// An empty variable counts as unset.
    pub fn path(&self) -> Option<&Path> {
        self.cert_dir.as_ref().filter(|dir| !dir.is_empty()).map(Path::new)
    }
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it, this once
    #[command(
        after_help = "Example:\n  borough token create shop --right read,write --collection orders --ttl 90d"
    )]
    Create(CreateTokenArgs),
    /// List tokens as JSON, one per line, without their secrets
    #[command(after_help = "Example:\n  borough token list")]
    List(Target),
    /// Revoke a token on all routers
    #[command(after_help = "Example:\n  borough token revoke shop")]
    Revoke {
        /// The token's name
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
pub struct CreateTokenArgs {
    /// Name for listings and the audit log
    pub name: String,
    /// What it may do; repeat or separate with commas. monitor, backup and schema are parts of admin
    #[arg(long, required = true, value_delimiter = ',', value_parser = PossibleValuesParser::new(ALL_RIGHTS.iter().copied()))]
    pub right: Vec<String>,
    /// Restrict it to these collections; repeat or separate with commas
    #[arg(long, value_delimiter = ',')]
    pub collection: Option<Vec<String>>,
    /// Restrict it to documents with this id
    #[arg(long, value_name = "ID")]
    pub partition: Option<String>,
    /// Lifetime, such as 90d or 12h (default: unlimited)
    #[arg(long)]
    pub ttl: Option<String>,
    /// Call this node's gRPC address instead of a router. Needs no token: use it when all admin tokens are lost
    #[arg(long, value_name = "ADDR")]
    pub node: Option<String>,
    #[command(flatten)]
    pub certs: CertDir,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Require tokens on every router, permanently. Run it with an admin token from `borough token create`
    #[command(after_help = "Example:\n  borough auth require")]
    Require(Target),
    /// Show whether tokens are required, and what your token may do
    #[command(after_help = "Example:\n  borough auth status")]
    Status(Target),
}
