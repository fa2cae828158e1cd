//! The starts of a node, by which fencing tells copies of a data directory apart (I11).

use std::fmt;
use std::str::FromStr;

use crate::{ClusterMap, NodeId};

/// Runs that a lineage keeps.
const RUNS_MAX: usize = 100;

/// One start of a node, written `NUMBER-NONCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// Grows with each start from a directory.
    number: u64,
    /// Random: tells apart starts from two copies of the directory.
    nonce: u64,
}

/// Text that is not a run or a list of runs.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed run id")]
pub struct BadRun;

impl Run {
    /// Splits `VERSION+fFORMAT.RUN`. The catalog keeps the run in a node's version, which every release copies
    /// verbatim; a field of its own would make old and new catalog replicas differ (I5).
    pub fn split_version(text: &str) -> (&str, Option<Self>) {
        let Some((version, build)) = text.rsplit_once('+') else { return (text, None) };
        (version, build.rsplit('.').next().and_then(|run| run.parse().ok()))
    }

    /// The run that `map` records for `node`.
    pub fn recorded(map: &ClusterMap, node: NodeId) -> Option<Self> {
        Self::split_version(&map.node(node)?.version).1
    }

    /// The random part, which differs between any two processes.
    pub fn nonce(self) -> u64 {
        self.nonce
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.number, self.nonce)
    }
}

impl FromStr for Run {
    type Err = BadRun;

    fn from_str(text: &str) -> Result<Self, BadRun> {
        let (number, nonce) = text.split_once('-').ok_or(BadRun)?;
        let nonce = u64::from_str_radix(nonce, 16).map_err(|_| BadRun)?;
        Ok(Self { number: number.parse().map_err(|_| BadRun)?, nonce })
    }
}

/// The runs of a data directory, oldest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage {
    earlier: Vec<Run>,
    current: Run,
}

impl Lineage {
    /// A lineage whose first run has `number`. It descends from every run with a lower number.
    pub fn starting_at(number: u64) -> Self {
        Self { earlier: Vec::new(), current: Run { number, nonce: rand::random() } }
    }

    /// The lineage of the next start. `admitted`, the last run known to be recorded, is never evicted: a copy
    /// that restarts in a loop must not forget where it diverged.
    #[must_use]
    pub fn next(mut self, admitted: Option<Run>) -> Self {
        self.earlier.push(self.current);
        if self.earlier.len() >= RUNS_MAX {
            let older_than_admitted = self.earlier.iter().skip(1).any(|&run| Some(run) == admitted);
            self.earlier.remove(if older_than_admitted { 0 } else { RUNS_MAX / 2 });
        }
        self.current = Run { number: self.current.number.saturating_add(1), nonce: rand::random() };
        self
    }

    pub fn current(&self) -> Run {
        self.current
    }

    /// Whether `recorded` is an ancestor or the current run. No record passes, and so does one older than the
    /// whole list: it comes from a peer that was away for many restarts.
    pub fn descends_from(&self, recorded: Option<Run>) -> bool {
        let oldest = self.earlier.first().unwrap_or(&self.current);
        recorded.is_none_or(|run| {
            run == self.current || run.number < oldest.number || self.earlier.contains(&run)
        })
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.earlier.iter().try_for_each(|run| write!(f, "{run},"))?;
        self.current.fmt(f)
    }
}

impl FromStr for Lineage {
    type Err = BadRun;

    fn from_str(text: &str) -> Result<Self, BadRun> {
        let mut earlier = text.split(',').map(str::parse).collect::<Result<Vec<Run>, _>>()?;
        let current = earlier.pop().ok_or(BadRun)?;
        Ok(Self { earlier, current })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_stays_refused_however_often_it_restarts() {
        let base = Lineage::starting_at(1).next(None);
        let shared = Some(base.current());
        let original = base.clone().next(shared);
        let copy = (0..300).fold(base, |copy, _| copy.next(shared));
        assert!(copy.earlier.len() < RUNS_MAX);
        assert!(copy.descends_from(shared));
        assert!(!copy.descends_from(Some(original.current())));
        assert_eq!(copy.to_string().parse(), Ok(copy));
    }

    #[test]
    fn a_peer_with_a_very_old_map_accepts_the_real_node() {
        let mut lineage = Lineage::starting_at(1);
        let mut recorded = Vec::new();
        for _ in 0..300 {
            recorded.push(lineage.current());
            lineage = lineage.next(recorded.last().copied());
        }
        assert!(lineage.earlier.len() < RUNS_MAX);
        assert!(recorded.into_iter().all(|run| lineage.descends_from(Some(run))));
    }
}
