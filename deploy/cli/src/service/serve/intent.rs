//! Decides from the flags and the recorded state what a start is to do. It changes nothing.

use borough_node_storage::identity::{self, DataDir};
use borough_proto::wire::NodeState;

use super::directory::{Directory, Stage, State};
use super::invitation::Invitation;
use crate::cli::ServeArgs;
use crate::exit::Failure;

const PORT: u16 = 8080;

/// The state to run in, and the invitation if it has yet to be installed.
pub(super) fn decide(
    args: &ServeArgs,
    dir: &Directory,
    recorded: Option<State>,
    invitation: Option<Invitation>,
) -> Result<(State, Option<Invitation>), Failure> {
    let installed = recorded.as_ref().and_then(|state| state.invitation.as_ref());
    // Repeating a join must not undo a renewal, nor fail because the invitation has expired since.
    if let Some(mut invitation) = invitation.filter(|invitation| installed != Some(&invitation.id)) {
        if let Some(recorded) = &recorded {
            check_may_join(dir, recorded, &invitation)?;
        }
        invitation.check_dates()?;
        invitation.port = args.port.unwrap_or(invitation.port);
        return Ok((invitation.joining(), Some(invitation)));
    }
    let new =
        State { stage: Stage::Creating, address: None, port: PORT, seeds: Vec::new(), invitation: None };
    let mut state = recorded.unwrap_or(new);
    match state.stage {
        Stage::Creating if args.existing => {
            return Err(dir.error(
                "it has no cluster, and --existing creates none. If its volume is not mounted, mount it. Otherwise \
                 run `borough serve --prepare` on this directory first: with --address HOST to create a cluster, or \
                 with --join FILE to join one",
            ));
        }
        Stage::Securing | Stage::Member if !identity::exists(&dir.node()) => {
            return Err(dir.error(
                "it has had a cluster, but the data in node/ is gone. Mount it or put it back. If other machines \
                 have the data, join them with a new invitation; if not, restore a backup into a new directory",
            ));
        }
        Stage::Creating | Stage::Securing | Stage::Joining | Stage::Member => {}
    }
    state.port = args.port.unwrap_or(state.port);
    if let Some(address) = args.address.as_ref().filter(|&address| state.address.as_ref() != Some(address)) {
        if state.address.is_none() && state.stage == Stage::Member {
            check_alone(dir)?;
            state.stage = Stage::Securing;
        } else if !state.stage.is_founding()
            && !dir.certs().has_ca_key()
            && dir.certs().own(address).is_none()
        {
            return Err(Failure::Security(format!(
                "this machine's certificate is not for {address}. To move it there, {}",
                dir.renewal_advice(address)
            )));
        }
        state.address = Some(address.clone());
    }
    Ok((state, None))
}

/// A new invitation may replace one that has not worked, or bring back a machine that has lost its data.
fn check_may_join(dir: &Directory, recorded: &State, invitation: &Invitation) -> Result<(), Failure> {
    let has_data = identity::exists(&dir.node());
    if recorded.stage == Stage::Joining && !has_data && !dir.certs().has_ca_key() {
        return Ok(());
    }
    if recorded.stage.is_founding() || recorded.address.is_none() || !dir.certs().trusts(invitation)? {
        return Err(
            dir.error("it belongs to another cluster than the invitation; join with an empty --data-dir")
        );
    }
    if has_data {
        return Err(dir.error(
            "it has already joined this cluster, so start it without --join. To join as a new node, for example \
             after `borough cluster remove`, use an empty --data-dir",
        ));
    }
    Ok(())
}

/// Nodes that were added by hand have no certificates, so TLS would cut them off.
fn check_alone(dir: &Directory) -> Result<(), Failure> {
    let node = DataDir::open(&dir.node()).map_err(|error| Failure::DataDir(error.to_string()))?;
    let map = borough_node::cluster::map::load(&node).unwrap_or_default();
    if map.nodes().iter().filter(|node| node.state() != NodeState::Removed).count() > 1 {
        return Err(dir.error(
            "its cluster has other nodes without TLS; remove them with `borough cluster remove` before giving it an address",
        ));
    }
    Ok(())
}
