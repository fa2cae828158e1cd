//! Keeps the units of a write for its attempts. A value in an update's list has two bytes when it is encoded, and
//! dozens in every decoded copy, so a write with millions of them must have few copies (I8).

use borough_proto::wire;
use bytes::Bytes;
use prost::Message as _;

use crate::load::memory::listed_values;

/// From this many values on, a write is kept encoded, and each multiple adds the time of an attempt.
pub(super) const MANY_VALUES: usize = 100_000;
/// The time, in attempts, of a deletion that first reads its cascade. Each resent copy would start that again.
const SURVEY_ATTEMPTS: u32 = 10;

pub(super) enum Kept {
    Decoded(Vec<wire::Unit>),
    Encoded { command: Bytes, values: usize },
}

impl Kept {
    pub fn new(units: Vec<wire::Unit>) -> Self {
        let values = listed_values(&units);
        if values < MANY_VALUES {
            return Self::Decoded(units);
        }
        Self::Encoded {
            command: wire::Command { units, ..Default::default() }.encode_to_vec().into(),
            values,
        }
    }

    /// How many times the usual wait for a node it gets. A node that is still at work would hold each resent copy too.
    pub fn patience_factor(&self) -> u32 {
        let surveys = |unit: &wire::Unit| {
            unit.ops.first().and_then(wire::Op::in_steps).is_some_and(|steps| steps.check)
        };
        match self {
            Self::Decoded(units) if units.first().is_some_and(surveys) => SURVEY_ATTEMPTS,
            Self::Decoded(_) => 1,
            Self::Encoded { values, .. } => u32::try_from(1 + values / MANY_VALUES).unwrap_or(u32::MAX),
        }
    }

    pub fn units(&self) -> Vec<wire::Unit> {
        match self {
            Self::Decoded(units) => units.clone(),
            Self::Encoded { command, .. } => match wire::Command::decode(command.clone()) {
                Ok(command) => command.units,
                Err(error) => unreachable!("failed to decode a write that this process has encoded: {error}"),
            },
        }
    }
}
