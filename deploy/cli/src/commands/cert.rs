//! `borough cert`: creates, renews, shows and revokes the certificates of a cluster.

use anyhow::{Context as _, Result, ensure};
use borough_launch::ca::{self, is_label};
use borough_launch::git;
use borough_net::tls::Role;

use crate::cli::{CertCommand, IssueArgs};
use crate::exit::{print_data, warn};

mod renew;
mod revoke;
mod show;

/// The keys that these commands write. Their folder may have the user's files too.
pub(super) const KEYS: [&str; 6] =
    ["/ca.key", "/node.key", "/router.key", "/admin.key", "/backup.key", "/client-*.key"];

/// Prints the paths that it has written.
pub async fn run(command: CertCommand) -> Result<()> {
    let issue = |args: &IssueArgs, role, name: &str, hosts: &[String]| {
        ca::issue(&args.files.dir, role, name, hosts, args.days, args.files.force)
    };
    let written = match command {
        CertCommand::Ca { files, days, renew: false } => {
            let existed = files.dir.join("ca.key").exists();
            git::create_ignored(&files.dir)
                .with_context(|| format!("cannot create {}", files.dir.display()))?;
            ca::create(&files.dir, days, files.force).inspect(|_| {
                if existed {
                    warn("the old CA's key is overwritten; processes that load the new CA refuse every certificate of the old one");
                }
            })
        }
        CertCommand::Ca { files, days, renew: true } => ca::renew(&files.dir, days),
        CertCommand::Node(args) => issue(&args.issue, Role::Node, "node", &args.hosts),
        CertCommand::Router(args) => issue(&args.issue, Role::Router, "router", &args.hosts),
        CertCommand::Admin(args) => issue(&args, Role::Admin, "admin", &[]),
        CertCommand::Backup(args) => {
            ca::issue(&args.files.dir, Role::Backup, "backup", &[], args.days, args.files.force)
        }
        CertCommand::Client { name, issue: args } => {
            ensure!(
                is_label(&name) && name.len() <= 48,
                "a client's name has 1 to 48 letters, digits, - and _"
            );
            issue(&args, Role::Client, &format!("client-{name}"), &[])
        }
        CertCommand::Show { files } => return show::run(&files),
        CertCommand::Revoke { file, more_files, force, node } => {
            let files = [vec![file], more_files].concat();
            return Box::pin(revoke::run(&files, force, &node.node, node.certs.path())).await;
        }
        CertCommand::Revoked(node) => return Box::pin(revoke::list(&node.node, node.certs.path())).await,
        CertCommand::Renew { node, certs } => return Box::pin(renew::run(node, certs.path())).await,
    }?;
    if let Some(folder) = written.first().and_then(|path| path.parent()) {
        git::ignore(folder, &KEYS);
    }
    written.iter().try_for_each(|path| print_data(&format!("{}\n", path.display())))
}
