//! The sum, minimum or maximum of some of a group's documents.

use borough_proto::wire::{MeasureKind, PartialValue};

use super::sum::Sum;

#[derive(Debug, Clone)]
pub(super) enum Partial {
    Sum(Sum),
    Extreme(Extreme),
}

#[derive(Debug, Clone, Default)]
pub(super) struct Extreme {
    is_max: bool,
    /// Sorts like the value. Empty if there is none.
    pub key: Box<[u8]>,
    pub json: Box<str>,
}

impl Extreme {
    /// Keeps the least or the greatest key, in its least spelling.
    pub fn offer(&mut self, key: &[u8], json: &str) {
        let order = if self.is_max { self.key[..].cmp(key) } else { key.cmp(&self.key[..]) };
        if !key.is_empty() && (self.key.is_empty() || order.then_with(|| json.cmp(&*self.json)).is_lt()) {
            (self.key, self.json) = (key.into(), json.into());
        }
    }
}

impl Partial {
    /// Without any value.
    pub fn new(kind: MeasureKind) -> Self {
        match kind {
            MeasureKind::Sum => Self::Sum(Sum::default()),
            MeasureKind::Min | MeasureKind::Max => {
                Self::Extreme(Extreme { is_max: kind == MeasureKind::Max, ..Extreme::default() })
            }
        }
    }

    pub fn as_sum(&self) -> Option<&Sum> {
        if let Self::Sum(sum) = self { Some(sum) } else { None }
    }

    /// `None` also if it has no value.
    pub fn as_extreme(&self) -> Option<&Extreme> {
        match self {
            Self::Extreme(extreme) if !extreme.key.is_empty() => Some(extreme),
            Self::Extreme(_) | Self::Sum(_) => None,
        }
    }

    pub fn allocated_bytes(&self) -> usize {
        match self {
            Self::Sum(sum) => sum.allocated_bytes(),
            Self::Extreme(extreme) => extreme.key.len() + extreme.json.len(),
        }
    }

    /// `other` is of the same kind.
    pub fn merge(&mut self, other: &Self) {
        match (self, other) {
            (Self::Sum(sum), Self::Sum(other)) => sum.merge(other),
            (Self::Extreme(extreme), Self::Extreme(other)) => extreme.offer(&other.key, &other.json),
            (Self::Sum(_), Self::Extreme(_)) | (Self::Extreme(_), Self::Sum(_)) => {}
        }
    }

    /// Adds a value of a node's reply.
    pub fn merge_reply(&mut self, other: &PartialValue) {
        match self {
            Self::Sum(sum) => sum.merge(&Sum::from(other)),
            Self::Extreme(extreme) => extreme.offer(&other.key, &other.json),
        }
    }

    pub fn to_reply(&self) -> PartialValue {
        match self {
            Self::Sum(sum) => sum.into(),
            Self::Extreme(Extreme { key, json, .. }) => {
                PartialValue { key: key.to_vec().into(), json: String::from(&**json), ..Default::default() }
            }
        }
    }
}
