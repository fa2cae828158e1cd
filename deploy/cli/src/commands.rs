//! Every command but `node`, `router` and `serve`, and what runs around them: [`pid1`].

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use borough_client::Client;
use borough_launch::git;

use crate::cli::Target;
use crate::service::serve::owner;

pub mod backup;
pub mod bench;
pub mod cert;
pub mod cluster;
pub mod data;
pub mod dev;
pub mod doctor;
pub mod generate;
pub mod invite;
#[cfg(feature = "postgres")]
pub mod migrate;
pub mod pid1;
pub mod schema;
pub mod sink;
pub mod tokens;

/// Of one call, its retries included: longer than an election, short for a person.
const DEADLINE: Duration = Duration::from_secs(5);

/// A client of the routers that the command line names.
///
/// # Errors
/// When one is no URL.
fn client(target: &Target) -> Result<Client> {
    Ok(target.builder().deadline(DEADLINE).build()?)
}

/// Makes Git ignore the secret `file`. Under sudo, the `.gitignore` must still belong to its folder's owner.
fn keep_out_of_git(file: &Path) {
    let folder = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let ignored = owner::act_as(folder, || {
        git::ignore_file(file);
        Ok(())
    });
    if let Err(error) = ignored {
        tracing::warn!("cannot make Git ignore {}: {error:#}", file.display());
    }
}
