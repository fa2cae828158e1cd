//! Arguments of `borough backup`, `borough restore`, `borough recover` and `borough standby`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use borough_backup::{Part, Side};
use borough_proto::limits::COLLECTION_NAME_BYTES_MAX;
use borough_proto::rest::http_api::valid_collection_name;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::time::{duration, instant};
use super::{CertDir, Target};

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up the cluster while it serves requests
    ///
    /// The first run copies everything, and later runs copy only the changes. Each backup has a number, and holds
    /// one moment across all shards. An interrupted run resumes. The nodes' gRPC addresses must be reachable from
    /// this machine.
    #[command(after_help = "Example:\n  borough backup run --to /var/backups/borough --every 1h --keep 30d")]
    Run(Box<BackupArgs>),
    /// List the backups and the times that can be restored
    #[command(after_help = "Example:\n  borough backup list --from /var/backups/borough")]
    List {
        #[command(flatten)]
        source: BackupSource,
        /// List every backup, not only the first and the last 20 of each chain (--json always does)
        #[arg(long)]
        all: bool,
    },
    /// Check every file against its checksum
    ///
    /// Names each missing, truncated or damaged file, and exits with 1 if there is one. Needs no cluster.
    #[command(after_help = "Example:\n  borough backup verify --from /var/backups/borough --deep")]
    Verify {
        #[command(flatten)]
        source: BackupSource,
        /// Also decompress and decode every record
        #[arg(long)]
        deep: bool,
    },
    /// Create a key pair for encrypted backups
    ///
    /// Taking backups needs only the public key. Restoring needs the private key, so keep a copy of it away from the
    /// cluster and the backups. Never overwrites a file.
    #[command(after_help = "Example:\n  borough backup keygen --out backup.key")]
    Keygen {
        /// The file for the private key. The public key goes to FILE.pub
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// A directory, file:///PATH or s3://BUCKET/PREFIX
    #[arg(long, value_name = "URL")]
    pub to: String,
    /// Keep running, and take a backup at this interval, such as 15m or 1h, or earlier to avoid a gap
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub every: Option<Duration>,
    /// Keep running, and take a backup every 10 seconds
    #[arg(long, conflicts_with = "every")]
    pub continuous: bool,
    /// Stop recording changes afterwards. The next backup to this location is a full one
    #[arg(long, conflicts_with_all = ["every", "continuous"])]
    pub one_off: bool,
    /// Start with a full backup, even if an incremental one is possible or the location's backups have vanished
    #[arg(long)]
    pub full: bool,
    /// Take a full backup when the last one is this old
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "7d")]
    pub full_every: Duration,
    /// Keep every moment of this period, such as 30d, and delete older chains except the newest [default: delete none]
    #[arg(long, value_name = "DURATION", value_parser = keep)]
    pub keep: Option<Duration>,
    /// Share full backups among N workers. Worker 1 finishes them, and takes the incremental ones
    #[arg(long, value_name = "K/N", default_value = "1/1")]
    pub part: Part,
    /// Serve /metrics at this address
    #[arg(long, value_name = "ADDR")]
    pub metrics_listen: Option<SocketAddr>,
    /// Print JSON, one object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub bucket: BucketArgs,
    #[command(flatten)]
    pub cluster: NodeAccess,
}

/// Restore collections from a backup
///
/// Verifies the files first, and changes nothing if one is damaged. The cluster may have any number of nodes and
/// shards. A collection is unavailable until it is restored. If interrupted, run the same command again.
/// Exits with 1 and lists what is not back, unless everything is.
///
/// With --until or --partition, it instead restores in place by ordinary writes, while the cluster keeps serving. It
/// shows what would change, and asks first.
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  borough restore --from /var/backups/borough --partition acme --at '10m ago'",
    group = ArgGroup::new("in_place").args(["partition", "until"]).multiple(true),
    group = ArgGroup::new("start").args(["at", "cut"]).multiple(true)
)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub source: BackupSource,
    /// The number of the backup to restore, as shown by `backup list` [default: the latest]
    #[arg(long, value_name = "N")]
    pub cut: Option<u64>,
    /// Restore the state at this moment: '2026-03-01 14:30:05' (UTC), '2026-03-01 14:30 Europe/Paris', RFC 3339,
    /// Unix time or '10m ago'. If it is after the last backup, an incremental one is taken first
    #[arg(long, value_name = "TIME", value_parser = typed_time, conflicts_with = "cut")]
    pub at: Option<TypedTime>,
    /// Undo only the changes between --at and this time, in place, and keep later ones
    #[arg(long, value_name = "TIME", value_parser = typed_time, requires = "start")]
    #[arg(conflicts_with_all = ["rename", "replace", "no_subscriptions"])]
    pub until: Option<TypedTime>,
    /// With --until, undo only these fields, separated by commas. No document is created or deleted
    #[arg(long, requires = "until", conflicts_with_all = ["rename", "replace", "no_subscriptions"])]
    pub fields: Vec<String>,
    /// Give up the unfinished restores in place, and leave their documents as they are
    #[arg(long, conflicts_with_all = ["partition", "until", "fields", "at", "cut", "collection", "replace", "dry_run"])]
    pub abandon: bool,
    /// Always refused, with the flags to use instead
    #[arg(long, hide = true, value_parser = removed_time)]
    pub time: Option<u64>,
    /// Refuse unless the backup has this pin, which `backup run` printed
    #[arg(long, value_name = "SHA256", value_parser = pin)]
    pub pin: Option<String>,
    /// Put this id's documents back in place, and change nothing else
    #[arg(long, value_name = "ID", conflicts_with_all = ["rename", "replace", "no_subscriptions"])]
    pub partition: Option<String>,
    /// Only show what a restore in place would change
    #[arg(long, requires = "in_place", conflicts_with_all = ["rename", "replace", "no_subscriptions"])]
    pub dry_run: bool,
    /// In a dry run, print each document as it is and as it would be, as JSON lines
    #[arg(long, requires = "dry_run", conflicts_with_all = ["rename", "replace", "no_subscriptions"])]
    pub documents: bool,
    /// Also send the events of a restore in place to subscriptions that are limited by type, so that their jobs run again
    #[arg(long, requires = "in_place", conflicts_with_all = ["rename", "replace", "no_subscriptions"])]
    pub all_subscriptions: bool,
    /// Restore in place without asking
    #[arg(long, short)]
    pub yes: bool,
    /// Also restore the data that was erased after that point, which is otherwise left out
    #[arg(long)]
    pub even_if_erased: bool,
    /// If the backups cannot tell which definitions held at the time of --at, use those of the backup before or after it
    #[arg(long, value_enum, value_name = "WHICH")]
    pub definitions: Option<Definitions>,
    /// Restore only this collection. With --partition or --until, separate several by commas
    #[arg(long, value_name = "NAME")]
    pub collection: Option<String>,
    /// Restore the collection under this name
    #[arg(long = "as", value_name = "NAME", requires = "collection", value_parser = collection_name)]
    pub rename: Option<String>,
    /// Enforce the copy's references to live collections, and its requirePreconditions. It can then block deletions
    #[arg(long, requires = "rename")]
    pub enforce_references: bool,
    /// When restored documents expire
    #[arg(long, default_value = "absolute", ignore_case = true)]
    pub expiry: Expiry,
    /// Delete collections of the same name even if they hold documents
    #[arg(long)]
    pub replace: bool,
    /// Leave out the subscriptions and their unacknowledged events
    #[arg(long)]
    pub no_subscriptions: bool,
    #[command(flatten)]
    pub cluster: NodeAccess,
}

/// Write a backup from the data directories of stopped nodes
///
/// For a cluster that has lost its quorum for good. Takes the best replica of each shard, reports what may be lost,
/// and changes nothing in the directories. Afterwards, restore the backup into a new cluster.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough recover --data-dir /var/lib/borough --to /var/backups/recovered")]
pub struct RecoverArgs {
    /// Data directories of stopped nodes. Give all that are left, even damaged ones
    #[arg(long, value_name = "DIR", required = true, num_args = 1..)]
    pub data_dir: Vec<PathBuf>,
    /// A directory, file:///PATH or s3://BUCKET/PREFIX that holds no backup yet
    #[arg(long, value_name = "URL")]
    pub to: String,
    /// Where to keep a temporary copy of the data [default: TMPDIR, or else /var/tmp]
    #[arg(long, value_name = "DIR")]
    pub work_dir: Option<PathBuf>,
    /// Print JSON, one object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub bucket: BucketArgs,
}

#[derive(Debug, Subcommand)]
pub enum StandbyCommand {
    /// Install each new backup of the primary in this cluster
    ///
    /// The cluster must be empty at first. It serves no documents until it is promoted. Runs until it is stopped or
    /// the standby is promoted, and retries after failures. A new run resumes.
    #[command(after_help = "Example:\n  borough standby run --from s3://backups/production")]
    Run {
        #[command(flatten)]
        source: BackupSource,
        /// Serve /metrics at this address
        #[arg(long, value_name = "ADDR")]
        metrics_listen: Option<SocketAddr>,
        #[command(flatten)]
        cluster: NodeAccess,
    },
    /// Show which backup the standby has installed, its age, and the location's newest backup
    #[command(after_help = "Example:\n  borough standby status --from s3://backups/production")]
    Status {
        #[command(flatten)]
        source: BackupSource,
        #[command(flatten)]
        cluster: NodeAccess,
    },
    /// Install the newest backup and start serving it
    ///
    /// Stop the primary first: nothing else keeps both clusters from accepting writes. Writes after that backup are
    /// lost. This cannot be undone. The command can be repeated, for example after an interruption.
    #[command(after_help = "Example:\n  borough standby promote --from s3://backups/production")]
    Promote {
        /// A directory, file:///PATH or s3://BUCKET/PREFIX
        #[arg(long, value_name = "URL", required_unless_present_any = ["installed", "force"])]
        from: Option<String>,
        /// Promote with the backup that is installed, if the backup storage is damaged or out of reach
        #[arg(long, conflicts_with = "from")]
        installed: bool,
        /// Promote even if a backup is only partly installed or --from fails, and report what may be partial
        #[arg(long)]
        force: bool,
        /// Print JSON, one object per line
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        bucket: BucketArgs,
        #[command(flatten)]
        cluster: NodeAccess,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Expiry {
    /// At their original time
    Absolute,
    /// After the time they had left at the restored moment
    Remaining,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Definitions {
    /// The backup before that time
    Earlier,
    /// The backup after that time
    Later,
}

impl From<Definitions> for Side {
    fn from(definitions: Definitions) -> Self {
        match definitions {
            Definitions::Earlier => Self::Earlier,
            Definitions::Later => Self::Later,
        }
    }
}

#[derive(Debug, Args)]
pub struct BackupSource {
    /// A directory, file:///PATH or s3://BUCKET/PREFIX
    #[arg(long, value_name = "URL")]
    pub from: String,
    /// Print JSON, one object per line
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub bucket: BucketArgs,
}

#[derive(Debug, Args)]
pub struct BucketArgs {
    /// URL of an S3-compatible server [default: AWS_ENDPOINT_URL, or else Amazon S3]
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// Get S3 credentials from the cloud's metadata service if the AWS_* variables have none
    #[arg(long)]
    pub instance_role: bool,
    /// Keys of an encrypted backup: public ones suffice to write it, and a private one reads it. Repeatable
    #[arg(long, env = "BOROUGH_KEY_FILE", value_name = "FILE")]
    pub key_file: Vec<PathBuf>,
}

/// How to reach the nodes.
#[derive(Debug, Args)]
pub struct NodeAccess {
    /// gRPC addresses of some nodes [default without --router: BOROUGH_NODES; or else ask the router]
    #[arg(long, value_name = "ADDR,...", value_delimiter = ',')]
    pub nodes: Vec<String>,
    #[command(flatten)]
    pub target: Target,
    #[command(flatten)]
    pub certs: CertDir,
}

impl NodeAccess {
    /// Empty if the router is to be asked.
    pub(crate) fn addresses(&self) -> Vec<String> {
        // A flag overrides a variable. Otherwise `restore --router NEW` could write to the variable's cluster.
        if !self.nodes.is_empty() || Target::has_router_flag() {
            return self.nodes.clone();
        }
        // A router reads the same variable, which may also be a list in brackets.
        let list = std::env::var("BOROUGH_NODES").unwrap_or_default();
        serde_json::from_str(&list).unwrap_or_else(|_| {
            list.split(',').map(str::trim).filter(|addr| !addr.is_empty()).map(str::to_owned).collect()
        })
    }
}

/// A time with the words that named it. Words such as `10m ago` name a later time when a command is repeated.
#[derive(Debug, Clone)]
pub struct TypedTime {
    pub time_ms: u64,
    pub text: String,
}

fn typed_time(text: &str) -> Result<TypedTime, String> {
    Ok(TypedTime { time_ms: instant(text)?, text: text.to_owned() })
}

fn removed_time(_: &str) -> Result<u64, &'static str> {
    Err(
        "--time was removed; use --at TIME for the state at that time, or --cut N for a backup that `borough backup list` shows",
    )
}

/// Someone who means six months by `6m` would lose all older backups.
fn keep(text: &str) -> Result<Duration, &'static str> {
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit.eq_ignore_ascii_case("m")) {
        return Err("m may mean minutes or months; write minutes as in 6min, and months in days, as in 180d");
    }
    duration(text)
}

fn pin(text: &str) -> Result<String, &'static str> {
    let is_sha256 = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_sha256.then(|| text.to_owned()).ok_or("expected 64 hexadecimal digits")
}

fn collection_name(text: &str) -> Result<String, String> {
    let name = valid_collection_name(text).then(|| text.to_owned());
    name.ok_or_else(|| {
        format!(
            "expected a collection name: a lowercase letter, then lowercase letters, digits, - and _, at most \
             {COLLECTION_NAME_BYTES_MAX} characters, and not the reserved name \"partitions\""
        )
    })
}
