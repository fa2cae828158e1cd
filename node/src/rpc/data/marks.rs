//! Keeps routers and clients from passing a write off as a restore's, which would hide it from job queues.
//!
//! The backup service serves its writes within the node. They reach a data stream only as the steps of a transaction, or
//! when a replaced shard forwards them, so their sender is always a node.

use borough_proto::wire::{self, data_request::Op};

/// Removes the marks from the writes of a sender that is no node.
pub(super) fn discard(mut message: wire::DataRequests) -> wire::DataRequests {
    for request in &mut message.requests {
        let units = match &mut request.op {
            Some(Op::Write(wire::Write { command: Some(command) })) => &mut command.units,
            Some(Op::Steps(steps)) => &mut steps.units,
            _ => continue,
        };
        for options in units.iter_mut().flat_map(|unit| &mut unit.ops).flat_map(|op| &mut op.options) {
            options.restored = None;
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use borough_state::tests::{command, put, unit};

    use super::*;

    #[test]
    fn a_write_or_a_step_loses_only_its_mark() {
        let message = |restored: Option<Box<wire::Restored>>| {
            let options = Some(Box::new(wire::OpOptions { restored, returns: true, ..Default::default() }));
            let units = vec![unit(vec![put("a", "{}"), wire::Op { options, ..put("b", "{}") }])];
            let write = Op::Write(wire::Write { command: Some(command(0, units.clone())) });
            let steps = Op::Steps(wire::Steps { units, ..Default::default() });
            let request = |op| wire::DataRequest { op: Some(op), ..Default::default() };
            wire::DataRequests { requests: vec![request(write), request(steps)] }
        };
        assert_eq!(discard(message(Some(Box::default()))), message(None));
    }
}
